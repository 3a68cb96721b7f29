"""Throttles background file I/O, so that it does not delay log syncs (rule 100).

    work = pace.begin()
    for chunk in chunks:
        done += file.write(chunk)
        if not work.reached(done):  # waits if the work is ahead of the rate
            break                   # the process is shutting down

Work that only reads calls `pace_reads` instead, because reading the page cache does not load the
disk. Work below the rate limit is never delayed. Both methods block, so call them on worker
threads, never on the event loop.
"""

import resource
import threading
import time
from collections.abc import Callable

UNLIMITED = 1e15
"""Bytes per second. The number is finite, so that durations can be calculated from it."""

_MAX_WAIT = 1.0
"""Maximum wait per call, in seconds, so that a clock jump can't stall the work."""


_BLOCK_BYTES = 512


def disk_read_bytes() -> int:
    """Return how many bytes the calling thread has read from disks, without hits in the page cache."""
    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_inblock * _BLOCK_BYTES


class Throttle:
    """The rate limit for a server's background I/O. All background work shares one instance."""

    def __init__(
        self,
        bytes_per_second: float = UNLIMITED,
        *,
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], object] | None = None,
        disk_reads: Callable[[], int] = disk_read_bytes,
    ) -> None:
        """Set the rate. The other arguments are for tests. `wait` gets a number of seconds."""
        self.bytes_per_second = bytes_per_second
        self.clock = clock
        self.disk_reads = disk_reads
        self._stopped = threading.Event()
        self.wait = wait or self._stopped.wait

    def stop(self) -> None:
        """Cancel all current and future work. Thread-safe."""
        self._stopped.set()

    @property
    def stopped(self) -> bool:
        return self._stopped.is_set()

    def begin(self) -> Work:
        """Start measuring one piece of work."""
        return Work(self)


class Work:
    """One pass through one file, on one thread."""

    def __init__(self, pace: Throttle) -> None:
        self._pace = pace
        self._began = pace.clock()
        self._read_before = pace.disk_reads()

    def pace_reads(self) -> bool:
        """Do the same as `reached`, for the bytes that the work has read from disk."""
        return self.reached(self._pace.disk_reads() - self._read_before)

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
