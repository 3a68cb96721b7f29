"""Garbage collection in small steps, for daemons whose event loop must not pause.

Python starts a collection when allocations exceed deallocations by a threshold. While caches replace
their entries, that difference stays low, and the young generation grows without a bound, and with it
the next pause. So the daemon also collects young objects on a timer.

A cycle that outlives a step is freed only by a full collection, whose pause grows with the heap and
can't be divided. One runs every minute while the heap is small, and otherwise only after the heap
has doubled. Long-lived objects should therefore break their cycles when they are closed.
"""

import gc
import math
import sys
import sysconfig
import threading
import time

_YOUNG_OBJECTS = 10_000
"""Net allocations that start a collection between two steps."""
_NEVER = 1 << 30
SMALL_HEAP_BLOCKS = 100_000
"""Memory blocks, beyond those of the start, for which a full collection takes a few milliseconds."""
FULL_INTERVAL_S = 60.0
_MEASURE_INTERVAL_S = 1.0


class _Pauses(threading.local):
    """The CPU time that the calling thread has spent in collections."""

    seconds = began = 0.0

    def record(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self.began = time.thread_time()
        else:
            self.seconds += time.thread_time() - self.began


_pauses = _Pauses()


def thread_time_without_gc() -> float:
    """Return `time.thread_time()` less the thread's collections, for budgets: a collection
    interrupts whichever work happens to allocate."""
    while True:
        paused, now = _pauses.seconds, time.thread_time()
        if paused == _pauses.seconds:  # otherwise a collection ran between the two readings
            return now - paused


class GarbageCollector:
    """Schedules the collections of the whole process. Call `start` once, and then `step` periodically."""

    def __init__(self) -> None:
        self._young_generation: int | None = None
        """The oldest generation that a step collects."""
        self._frozen_blocks = 0
        self._live_blocks = 0
        """The smallest size of the heap since the last full collection."""
        self._measure_at = self._full_at = math.inf
        self._is_growth_live = False
        """Whether the last full collection found that the heap had grown by live objects."""

    def start(self, now: float) -> None:
        """Take over, when the daemon is about to serve. Objects that exist now are never collected."""
        gc.collect()
        gc.freeze()
        gc.set_threshold(_YOUNG_OBJECTS, 1, _NEVER)
        gc.callbacks.append(_pauses.record)
        if not sysconfig.get_config_var("Py_GIL_DISABLED"):  # otherwise every collection is a full one
            # The incremental collector of Python 3.14.0 has one young generation, and no third threshold.
            self._young_generation = 1 if gc.get_threshold()[2] else 0
        self._frozen_blocks = sys.getallocatedblocks()
        self._measure_at, self._full_at = now, now + FULL_INTERVAL_S

    def step(self, now: float) -> None:
        """Collect the objects that were created since the last step, or all if that is due."""
        if self._young_generation is not None:
            gc.collect(self._young_generation)
        if now < self._measure_at:
            return
        self._measure_at = now + _MEASURE_INTERVAL_S
        blocks = self._blocks()
        self._live_blocks = min(self._live_blocks, blocks)
        is_small, has_doubled = blocks < SMALL_HEAP_BLOCKS, blocks >= 2 * self._live_blocks
        # Between intervals only garbage counts: a burst of live objects must not pause at each doubling.
        is_urgent = has_doubled and not is_small and not self._is_growth_live
        if is_urgent or (now >= self._full_at and (is_small or has_doubled)):
            gc.collect()
            before, self._live_blocks = self._live_blocks, self._blocks()
            self._is_growth_live = not is_small and self._live_blocks - before > (blocks - before) / 2
            self._full_at = now + FULL_INTERVAL_S

    def _blocks(self) -> int:
        return sys.getallocatedblocks() - self._frozen_blocks
