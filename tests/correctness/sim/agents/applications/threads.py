"""Threads on virtual time, so that blocking code runs in the simulator unchanged.

Each is a real thread, but only one runs at a time: the event loop resumes it in a callback, and
waits until it blocks again. So the schedule decides the order, and a run stays deterministic. A
thread is never preempted, so races between two blocking calls are not explored.

A thread may block in `time.sleep`, in `Thread.join`, in `wait_until`, and in whatever is built on
`threading.Condition`: events, semaphores, queues and futures.
"""

import _thread
import contextlib
import ctypes
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from tests.correctness.sim.agents.loop import VirtualLoop
from tests.support.waiting import TIMEOUT_S

_REAL_START, _REAL_JOIN, _REAL_SLEEP = threading.Thread.start, threading.Thread.join, time.sleep
_REAL_IS_ALIVE = threading.Thread.is_alive
_running: VirtualThread | None = None


class Killed(BaseException):
    """Unwinds a thread whose process has exited."""


class ThreadGroup:
    """The threads of one process. Threads that they start belong to the group too."""

    def __init__(self, loop: VirtualLoop, on_error: Callable[[BaseException], None]) -> None:
        self.loop = loop
        self.on_error = on_error
        self.threads: dict[threading.Thread, VirtualThread] = {}

    def start(self, thread: threading.Thread) -> None:
        self.threads[thread] = VirtualThread(self, thread)

    def kill(self) -> None:
        """End all threads. Call this from the event loop."""
        while self.threads:
            next(iter(self.threads.values())).kill()

    def enter(self) -> contextlib.AbstractContextManager[object]:
        """Return the context in which the threads run."""
        return contextlib.nullcontext()


class VirtualThread:
    def __init__(self, group: ThreadGroup, thread: threading.Thread) -> None:
        self.group = group
        self.exited = Waiters()
        self._thread, self._target = thread, thread.run
        self._resumed, self._blocked = _thread.allocate_lock(), _thread.allocate_lock()
        self._resumed.acquire()
        self._blocked.acquire()
        self._is_started = self._is_killed = self.is_done = False
        thread.run, thread.daemon = self._run, True
        self.wake()

    def wake(self) -> None:
        self.group.loop.call_soon(self._resume)

    def kill(self) -> None:
        self._is_killed = True
        self._resume()

    def block(self) -> None:
        """Let the event loop run until `wake`. Raises: Killed."""
        if not self._is_killed:
            self._blocked.release()
            self._resumed.acquire()
        if self._is_killed:
            raise Killed

    def _resume(self) -> None:
        global _running
        if self.is_done:
            return
        if not self._is_started:
            self._is_started = True
            _REAL_START(self._thread)
        with self.group.enter():
            _running = self
            self._resumed.release()
            has_blocked = self._blocked.acquire(timeout=TIMEOUT_S)
            _running = None
        if not has_blocked:
            self._finish()
            stack = traceback.format_stack(sys._current_frames()[ident := self._thread.ident or 0])
            # Otherwise the thread would continue after the simulation, with real sockets.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(Killed))
            raise AssertionError(f"a thread blocks in a call that is not simulated:\n{''.join(stack)}")
        if self.is_done:
            _REAL_JOIN(self._thread)

    def _run(self) -> None:
        self._resumed.acquire()
        try:
            if not self._is_killed:
                self._target()
        except Killed:
            pass
        except BaseException as error:
            self.group.on_error(error)
        finally:
            self._finish()
            self._blocked.release()

    def _finish(self) -> None:
        self.is_done = True
        self.group.threads.pop(self._thread, None)
        self.exited.wake()


class Waiters:
    """The threads that wait for changes of one object."""

    def __init__(self) -> None:
        self._threads: list[VirtualThread] = []

    def wait_until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Block the calling thread until the condition holds. Return False after the timeout."""
        thread = current_thread()
        assert thread is not None, "the event loop must not block"
        if condition() or (timeout is not None and timeout <= 0):
            return bool(condition())
        expired: list[bool] = []

        def expire() -> None:
            expired.append(True)
            thread.wake()

        timer = None if timeout is None else thread.group.loop.call_later(timeout, expire)
        self._threads.append(thread)
        try:
            while not (expired or condition()):
                thread.block()
        finally:
            self._threads.remove(thread)
            if timer is not None:
                timer.cancel()
        return bool(condition())

    def wake(self) -> None:
        for thread in self._threads:
            thread.wake()


class _WaiterLock(Waiters):
    """The lock on which `Condition.wait` blocks."""

    _is_locked = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not self.wait_until(lambda: not self._is_locked, 0 if not blocking else None if timeout < 0 else timeout):
            return False
        self._is_locked = True
        return True

    def release(self) -> None:
        self._is_locked = False
        self.wake()


def current_thread() -> VirtualThread | None:
    """Return the virtual thread that calls this, or None for any other thread."""
    return _running if _running is not None and _running._thread is threading.current_thread() else None


def _start(thread: threading.Thread) -> None:
    if (caller := current_thread()) is None:
        _REAL_START(thread)
    else:
        caller.group.start(thread)


def _join(thread: threading.Thread, timeout: float | None = None) -> None:
    if (caller := current_thread()) is None:
        _REAL_JOIN(thread, timeout)
    elif (other := caller.group.threads.get(thread)) is not None:
        other.exited.wait_until(lambda: other.is_done, timeout)


def _is_alive(thread: threading.Thread) -> bool:
    caller = current_thread()
    return _REAL_IS_ALIVE(thread) if caller is None else thread in caller.group.threads


def _sleep(seconds: float) -> None:
    if current_thread() is None:
        _REAL_SLEEP(seconds)
    else:
        Waiters().wait_until(lambda: False, seconds)


def _allocate_lock() -> Any:
    return _thread.allocate_lock() if current_thread() is None else _WaiterLock()


@contextlib.contextmanager
def virtual_threading(loop: VirtualLoop) -> Iterator[None]:
    """Make the standard library's blocking calls virtual for the threads of each `ThreadGroup`."""
    # The C implementation of SimpleQueue has a lock of its own, and modules bind the class at import.
    importers = [
        module
        for name, module in sys.modules.items()
        if name.startswith(("coordd", "queue")) and vars(module).get("SimpleQueue") is queue.SimpleQueue
    ]
    with (
        contextlib.ExitStack() as stack,
        mock.patch.multiple(threading.Thread, start=_start, join=_join, is_alive=_is_alive),
        mock.patch.multiple(threading, _allocate_lock=_allocate_lock, _time=loop.time),
        mock.patch.object(queue, "time", loop.time),
        mock.patch.object(time, "sleep", _sleep),
    ):
        for module in importers:
            stack.enter_context(mock.patch.object(module, "SimpleQueue", queue._PySimpleQueue))
        yield
