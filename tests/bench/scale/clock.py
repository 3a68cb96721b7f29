"""Simulated time, shared by the servers and the simulated agents through a file.

The clock runs `slowdown` times slower than real time. It also waits for a process of agents that
has fallen behind, so that the servers are not blamed for heartbeats that were never sent.
"""

import math
import mmap
import time
from pathlib import Path

MAX_WORKERS = 64
_SLOWDOWN, _PAUSED, _LIMIT, _FIRST_WORKER = range(4)
_MAX_LAG = 0.3


def map_floats(path: Path, count: int) -> memoryview[float]:
    """Map a file of floats into memory, and create it if it is missing."""
    with path.open("a+b") as file:
        file.truncate(8 * count)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


class SharedClock:
    def __init__(self, path: Path, slowdown: float | None = None) -> None:
        """Open the clock, or create it if `slowdown` is given."""
        self.path = path
        self._shared = map_floats(path, _FIRST_WORKER + MAX_WORKERS)
        if slowdown is not None:
            self._shared[_SLOWDOWN] = slowdown
            for slot in range(_LIMIT, len(self._shared)):
                self._shared[slot] = math.inf
        self.slowdown = self._shared[_SLOWDOWN]
        self._latest = 0.0

    def now(self) -> float:
        now = min(time.monotonic() / self.slowdown - self._shared[_PAUSED], self._shared[_LIMIT])
        if now > self._latest:  # processes update the file without a lock
            self._latest = now
        return self._latest

    @property
    def is_paused(self) -> bool:
        return self.now() >= self._shared[_LIMIT]

    def report_progress(self, worker: int, done_until: float) -> None:
        """Record that a process of agents has done everything that was due before this time."""
        shared = self._shared
        shared[_PAUSED] = max(shared[_PAUSED], time.monotonic() / self.slowdown - shared[_LIMIT])
        shared[_FIRST_WORKER + worker] = done_until + _MAX_LAG
        shared[_LIMIT] = min(shared[_FIRST_WORKER:])
