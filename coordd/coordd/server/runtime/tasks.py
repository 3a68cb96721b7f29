"""Runs long work in slices, as a coroutine that can pause inside any call, also one into SQLite.

A task has a thread for its stack, but runs in lockstep with the loop: `resume` blocks until the work
pauses again. So the two don't compete for the interpreter's lock, and a simulation is deterministic.

A slice can't end inside a commit or a read from a slow disk. The daemon therefore waits only for
`Budget.max_wait`, and the slice then ends concurrently. The work must share no mutable object with
the loop, and hold no lock while it pauses. If a slice hangs, the loop eventually blocks too, so that
the server is replaced as leader and restarted by its watchdog.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

HUNG_S = 10.0


@dataclass(kw_only=True)
class Budget:
    """Limits on the work of one step of the loop, in the units of `state/file/meter.py`. With the
    defaults, nothing depends on time."""

    query: int = 12_000
    """A query that needs more continues as a task. A full page of a list must fit."""
    entry: int = 15_000
    """A log entry that needs more is applied as a task."""
    slice: int = 5_000
    cpu_clock: Callable[[], float] | None = None
    """Returns the calling thread's CPU time."""
    max_wait: float | None = None
    """Seconds for which the loop waits for a slice, or None for no limit."""
    waited: float = 0.0
    """CPU seconds of all slices so far, as far as the loop has waited for them."""


class Task[T]:
    """Work that is given a `pause` function. If that returns False, the work must end at once."""

    def __init__(self, work: Callable[[Callable[[], bool]], T], budget: Budget) -> None:
        self._work = work
        self._budget = budget
        self._outcome: Future[T] = Future()
        self._thread: threading.Thread | None = None
        self._resumed, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self._in_slice = self._cancelled = self._done = False
        self._cpu = self._cpu_seen = self._slice_began = 0.0

    def resume(self) -> bool:
        """Run the next slice. Return whether the work has ended."""
        began = time.monotonic()
        if not self._in_slice:
            self._in_slice, self._slice_began = True, began
            self._begin_slice()
        hangs = began - self._slice_began >= HUNG_S
        if self._paused.acquire(timeout=None if hangs else self._budget.max_wait):
            self._in_slice, self._done = False, self._outcome.done()
            self._budget.waited += min(self._cpu - self._cpu_seen, time.monotonic() - began)
            self._cpu_seen = self._cpu
        return self._done

    def result(self) -> T:
        """Return the result of the ended work, or raise its exception."""
        return self._outcome.result()

    def cancel(self) -> None:
        """Make `pause` return False, and wait until the work has ended."""
        self._cancelled = True
        self._resumed.release()
        if self._thread is not None:
            self._thread.join()

    def _begin_slice(self) -> None:
        if self._thread is not None:
            self._resumed.release()
            return
        thread = threading.Thread(target=self._run, args=(self._pause,), name="task", daemon=True)
        try:
            thread.start()
            self._thread = thread
        except RuntimeError:  # the process may have no more threads
            self._run(lambda: True)

    def _run(self, pause: Callable[[], bool]) -> None:
        try:
            self._outcome.set_result(self._work(pause))
        except BaseException as error:
            self._outcome.set_exception(error)
        self._end_slice()

    def _pause(self) -> bool:
        if not self._cancelled:
            self._end_slice()
            self._resumed.acquire()
        return not self._cancelled

    def _end_slice(self) -> None:
        self._cpu = time.thread_time()
        self._paused.release()
