"""Garbage collection in small steps, for daemons whose event loop must not pause.

Python starts a collection when allocations exceed deallocations by a threshold. While caches replace
their entries, that difference stays low, and the young generation grows without a bound, and with it
the next pause. So the daemon also collects young objects on a timer.

A cycle that outlives a step is freed only by a full collection, whose pause grows with the heap and
can't be divided: 0.2 to 0.5 s for a million memory blocks. One runs every minute while the heap is
small. A large heap must have doubled, and stay so for five minutes, because a burst of work frees its
objects without help. The collection is urgent, and does not wait, if the last one found mostly garbage
or the heap has far more than doubled. Long-lived objects should break their cycles when they are closed.
"""

import gc
import math
import sys
import sysconfig
import threading
import time
from collections.abc import Callable
from functools import partial

_YOUNG_OBJECTS = 10_000
"""Net allocations that start a collection between two steps."""
_NEVER = 1 << 30
SMALL_HEAP_BLOCKS = 50_000
"""Memory blocks, beyond those of the start, for which a full collection takes about 10 ms."""
SMALL_HEAP_INTERVAL_S = 60.0
SHORT_PAUSE_BLOCKS = 400_000
"""Memory blocks for which a full collection stays well below the default election timeout."""
BURST_S = 300.0
MAX_BURST_BLOCKS = 4_000_000
"""How long a heap may be doubled without a full collection, and by how much it may exceed that size."""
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


def find_malloc_trim() -> Callable[[], object] | None:
    """Return a function that gives freed memory back to the operating system, or None without glibc."""
    try:
        import ctypes  # missing from a Python that was built without libffi

        return partial(ctypes.CDLL(None).malloc_trim, ctypes.c_size_t(0))
    except ImportError, AttributeError:
        return None


class GarbageCollector:
    """Schedules the collections of the whole process. Call `start` once, and then `step` periodically."""

    def __init__(self) -> None:
        self.estimate_live_blocks: Callable[[], int] = lambda: 0
        """Returns how much of the heap is known to be in use. Such growth causes no full collection."""
        self._collects_young = False
        self._frozen_blocks = 0
        self._live_blocks = 0
        """The smallest size of the heap since the last full collection, or a higher estimate of its live part."""
        self._measure_at = self._collected_at = self._doubled_at = math.inf
        self._has_found_garbage = False
        """Whether most of the growth before the last full collection was garbage."""

    def start(self, now: float) -> None:
        """Take over, when the daemon is about to serve. Objects that exist now are never collected."""
        gc.collect()
        gc.freeze()
        gc.set_threshold(_YOUNG_OBJECTS, 1, _NEVER)
        gc.callbacks.append(_pauses.record)
        # Without the GIL, every collection is a full one.
        self._collects_young = not sysconfig.get_config_var("Py_GIL_DISABLED")
        self._frozen_blocks = sys.getallocatedblocks()
        self._measure_at = self._collected_at = now

    def step(self, now: float, *, avoid_pauses: bool = False) -> None:
        """Collect the objects that were created since the last step, or all if that is due. With
        `avoid_pauses`, a long collection runs only if it is urgent."""
        if self._collects_young:
            gc.collect(1)
        if now < self._measure_at:
            return
        self._measure_at = now + _MEASURE_INTERVAL_S
        blocks = self._blocks()
        if self._has_doubled(blocks):  # the estimate takes time
            self._live_blocks = max(self._live_blocks, self.estimate_live_blocks())
        self._live_blocks = min(self._live_blocks, blocks)
        self._doubled_at = min(self._doubled_at, now) if self._has_doubled(blocks) else math.inf
        if self._is_full_collection_due(blocks, now, avoid_pauses):
            gc.collect()
            growth, self._live_blocks = blocks - self._live_blocks, self._blocks()
            self._has_found_garbage = 2 * (blocks - self._live_blocks) > max(growth, SMALL_HEAP_BLOCKS)
            self._collected_at, self._doubled_at = now, math.inf

    def _has_doubled(self, blocks: int) -> bool:
        return blocks >= max(SMALL_HEAP_BLOCKS, 2 * self._live_blocks)

    def _is_full_collection_due(self, blocks: int, now: float, avoid_pauses: bool) -> bool:
        if blocks < SMALL_HEAP_BLOCKS:
            return now >= self._collected_at + SMALL_HEAP_INTERVAL_S
        if self._has_found_garbage or blocks >= 2 * self._live_blocks + MAX_BURST_BLOCKS:
            return now >= self._doubled_at
        return now >= self._doubled_at + BURST_S and not (avoid_pauses and blocks > SHORT_PAUSE_BLOCKS)

    def _blocks(self) -> int:
        return sys.getallocatedblocks() - self._frozen_blocks
