"""Throttles background file I/O, so that it does not delay log syncs (rule 100).

    work = pace.begin()
    while chunk := file.read(size):
        done += len(chunk)
        if not work.reached(done):  # waits if the work is ahead of the rate
            break                   # the process is shutting down

Work below the rate limit is never delayed. `reached` blocks, so call it on worker threads, never on
the event loop.
"""

import threading
import time
from collections.abc import Callable

UNLIMITED = 1e15
"""Bytes per second. The number is finite, so that durations can be calculated from it."""

_MAX_WAIT = 1.0
"""Maximum wait per call, in seconds, so that a clock jump can't stall the work."""


class Throttle:
    """The rate limit for a server's background I/O. All background work shares one instance."""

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
        """Cancel all current and future work. Thread-safe."""
        self._stopped.set()

    @property
    def stopped(self) -> bool:
        return self._stopped.is_set()

    def begin(self) -> "Work":
        """Start measuring one piece of work."""
        return Work(self)


class Work:
    """One pass through one file."""

    def __init__(self, pace: Throttle) -> None:
        self._pace = pace
        self._began = pace.clock()

    def reached(self, size: int) -> bool:
        """Wait until the rate limit allows `size` bytes in total. Return False if the work is
        cancelled."""
        ahead = size / self._pace.bytes_per_second - (self._pace.clock() - self._began)
        if ahead > 0:
            self._pace.wait(min(ahead, _MAX_WAIT))
        return not self._pace.stopped


_BURST_S = 0.05
"""The burst size, in seconds at the full rate."""


class Budget:
    """A token bucket of `bytes_per_second`, with a burst of at least `minimum` bytes."""

    def __init__(self, bytes_per_second: float, minimum: int) -> None:
        self._rate = bytes_per_second
        self._maximum = max(minimum, bytes_per_second * _BURST_S)
        self._left = self._maximum
        self._at = 0.0

    def spent(self, size: int) -> None:
        """Consume `size` bytes. The balance may become negative."""
        self._left -= size

    def pause(self, now: float) -> float:
        """Return the seconds until something may be sent again, or 0. `now` is monotonic."""
        self._left = min(self._maximum, self._left + max(0.0, now - self._at) * self._rate)
        self._at = max(self._at, now)
        return max(0.0, -self._left / self._rate)
