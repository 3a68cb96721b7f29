"""Asyncio event loops on virtual time.

Each simulated process has its own loop, so that it can be paused or killed alone. All loops and
servers share one `Schedule`, which the test's loop runs:

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(asyncio.sleep(3600))  # returns at once
"""

import asyncio
import contextvars
import itertools
import math
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from tests.correctness.sim.virtual.clock import Schedule

START = 1000.0
"""The monotonic time at which the schedule begins."""
ITERATION_S = 20e-6
"""Duration of a loop iteration. If it were 0, a task that keeps yielding would stop the time."""
THREAD_S = 0.001
"""Duration of a call in a thread."""


class DeadlockError(Exception):
    """The test waits, and nothing else will happen."""


class _Numbered:
    """Has a hash that does not depend on its address, so sets have the same order in each run."""

    def __init__(self, number: int, *args: Any, **options: Any) -> None:
        self._number = number
        super().__init__(*args, **options)

    def __hash__(self) -> int:
        return self._number


class _Future(_Numbered, asyncio.Future[Any]):
    pass


class _Task(_Numbered, asyncio.Task[Any]):
    pass


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose iterations are events of a `Schedule`. Its file descriptors are numbers
    from `new_descriptor`, which `notify` makes readable."""

    def __init__(self, schedule: Schedule | None = None) -> None:
        super().__init__()
        self.schedule = schedule or Schedule()
        self.is_paused = False
        self._callbacks: deque[asyncio.Handle] = deque()
        self._is_scheduled = self._is_stopped = False
        self._numbers = itertools.count(3)
        self._readers: dict[int, tuple[Callable[..., object], tuple[Any, ...]]] = {}
        self._readable: set[int] = set()

    def time(self) -> float:
        return START + self.schedule.now

    def pause(self) -> None:
        """Run nothing until `resume`, like a process after SIGSTOP."""
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self._wake()

    # --- callbacks and timers -----------------------------------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(next(self._numbers), loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        return _Task(next(self._numbers), coro, loop=self, **options)

    def call_soon(self, callback: Any, *args: Any, context: contextvars.Context | None = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._enqueue(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self, when: float, callback: Any, *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if when < math.inf:
            self.schedule.at(when - START, self._enqueue, handle)
        return handle

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Call `func` a little later, in this thread. So it must not wait for the loop."""
        future = self.create_future()

        def call() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.call_later(THREAD_S, call)
        return future

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            self._callbacks.append(handle)
            self._wake()

    # --- descriptors --------------------------------------------------------------------------------------------------

    def new_descriptor(self) -> int:
        return next(self._numbers)

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        self._readers[fd] = callback, args
        if fd in self._readable:
            self.call_soon(self._read, fd)

    def remove_reader(self, fd: Any) -> bool:
        self._readable.discard(fd)
        return self._readers.pop(fd, None) is not None

    def notify(self, fd: int) -> None:
        """Call the descriptor's reader once, as soon as it has one."""
        if fd not in self._readable:
            self._readable.add(fd)
            self.call_soon(self._read, fd)

    def _read(self, fd: int) -> None:
        if fd in self._readable and fd in self._readers:
            self._readable.remove(fd)
            callback, args = self._readers[fd]
            callback(*args)

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **options: Any) -> Any:
        """Attach a protocol to a `sockets.Stream`."""
        protocol = protocol_factory()
        sock.attach(protocol)
        return sock, protocol

    async def create_server(self, protocol_factory: Any, *address: Any, sock: Any = None, **options: Any) -> Any:
        """Serve a `sockets.Listener`."""
        sock.serve(protocol_factory)
        return sock

    # --- running ------------------------------------------------------------------------------------------------------

    def run_forever(self) -> None:
        """Run the schedule, and so all loops and servers, until `stop`. Raises: DeadlockError, and
        whatever a server raises."""
        self._is_stopped = False
        if not self.schedule.run_until(lambda: self._is_stopped):
            raise DeadlockError

    def stop(self) -> None:
        self._is_stopped = True

    def _wake(self) -> None:
        if not self._is_scheduled and not self.is_paused:
            self._is_scheduled = True
            self.schedule.after(ITERATION_S, self._iterate)

    def _iterate(self) -> None:
        self._is_scheduled = False
        if self.is_paused or self.is_closed():
            return
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        asyncio._set_running_loop(self)
        self._thread_id: int | None = threading.get_ident()
        try:
            for _ in range(len(self._callbacks)):
                handle = self._callbacks.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            self._thread_id = None
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)


def running_loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop), "this needs a VirtualLoop: use the fixture `cluster` or `virtual_time`"
    return loop
