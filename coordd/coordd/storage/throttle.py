"""Limits how fast whole files are read or written in the background, so that the syncs of the log
are not delayed (rule 100).

    work = pace.begin()
    while piece := file.read(size):
        done += len(piece)
        if not work.reached(done):  # waits if the work is ahead of the rate
            break                   # the process is to end

Work that is slower than the rate is never held up. `reached` blocks, so it belongs on helper
threads and never on the event loop.
"""

import threading
import time
from collections.abc import Callable

UNLIMITED = 1e15
"""Bytes per second. The number is finite, so that durations can be calculated from it."""

_LONGEST_WAIT = 1.0
"""The longest wait of one call, in seconds. A clock that jumps must not stop the work."""


class Pace:
    """The rate of a server's background work. All of that work shares one instance."""

    def __init__(
        self,
        bytes_per_second: float = UNLIMITED,
        *,
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], object] | None = None,
    ) -> None:
        """Set the rate. `clock` and `wait` are for tests. `wait` gets a number of seconds."""
        self.bytes_per_second = bytes_per_second
        self.clock = clock
        self._stopped = threading.Event()
        self.wait = wait or self._stopped.wait

    def stop(self) -> None:
        """End all present and future work. May be called from any thread."""
        self._stopped.set()

    @property
    def stopped(self) -> bool:
        return self._stopped.is_set()

    def begin(self) -> "Work":
        """Start measuring one piece of work."""
        return Work(self)


class Work:
    """One pass through one file."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._began = pace.clock()

    def reached(self, size: int) -> bool:
        """Wait if the rate does not allow `size` bytes yet. Returns False if the work must end."""
        ahead = size / self._pace.bytes_per_second - (self._pace.clock() - self._began)
        if ahead > 0:
            self._pace.wait(min(ahead, _LONGEST_WAIT))
        return not self._pace.stopped


_BURST_SECONDS = 0.05
"""For how long an unused part of the rate is kept."""


class Budget:
    """Allows `bytes_per_second` on average, and always a piece of `minimum` bytes at a time."""

    def __init__(self, bytes_per_second: float, minimum: int) -> None:
        self._rate = bytes_per_second
        self._maximum = max(minimum, bytes_per_second * _BURST_SECONDS)
        self._left = self._maximum
        self._at = 0.0

    def spent(self, size: int) -> None:
        """Note that so many bytes were sent. The last piece may exceed what was left."""
        self._left -= size

    def pause(self, now: float) -> float:
        """Return the seconds until something may be sent again, or 0. `now` is monotonic."""
        self._left = min(self._maximum, self._left + max(0.0, now - self._at) * self._rate)
        self._at = max(self._at, now)
        return max(0.0, -self._left / self._rate)
