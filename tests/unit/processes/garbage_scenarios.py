"""Scenarios for `test_garbage.py`. Each changes the collector of its process, so each needs its own.

python tests/unit/processes/garbage_scenarios.py NAME
"""

import gc
import sys
import threading
import time
import weakref
from collections.abc import Callable

from coordd.processes import garbage
from coordd.processes.garbage import (
    BURST_S,
    SMALL_HEAP_BLOCKS,
    SMALL_HEAP_INTERVAL_S,
    GarbageCollector,
    thread_time_without_gc,
)


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def _live_objects(count: int) -> list[list[int]]:
    return [[] for _ in range(count)]


def _count_full_collections() -> list[int]:
    """Return a list that gets an item for each explicit full collection."""
    calls: list[int] = []
    collect = gc.collect

    def counted(generation: int = 2) -> int:
        if generation == 2:
            calls.append(generation)
        return collect(generation)

    gc.collect = counted
    return calls


def young_cycle_is_freed_by_a_step(collector: GarbageCollector) -> None:
    full, cycle = _count_full_collections(), weakref.ref(Cycle())
    collector.step(0.1)
    assert cycle() is None
    assert not full


def step_empties_the_young_generation(collector: GarbageCollector) -> None:
    cache = _live_objects(1000)
    collector.step(0.1)
    young = {id(item) for item in gc.get_objects(0)}
    assert not any(id(item) in young for item in cache)


def old_cycle_in_a_small_heap_is_freed_every_interval(collector: GarbageCollector) -> None:
    for interval in (1, 2, 3):
        cycle = Cycle()
        collector.step(interval * SMALL_HEAP_INTERVAL_S - 1)
        reference = weakref.ref(cycle)
        del cycle
        collector.step(interval * SMALL_HEAP_INTERVAL_S)
        assert reference() is None


def _leave_old_cycles(collector: GarbageCollector, count: int, now: float) -> None:
    cycles = [Cycle() for _ in range(count)]
    collector.step(now)
    cycles.clear()


def old_cycles_are_bounded_once_a_collection_has_found_them(collector: GarbageCollector) -> None:
    before = sys.getallocatedblocks()
    _leave_old_cycles(collector, 2 * SMALL_HEAP_BLOCKS, 0)
    for second in range(40):
        _leave_old_cycles(collector, SMALL_HEAP_BLOCKS // 10, BURST_S + second)
        assert sys.getallocatedblocks() - before < 2 * SMALL_HEAP_BLOCKS


def very_large_burst_is_collected_at_once(collector: GarbageCollector) -> None:
    garbage.MAX_BURST_BLOCKS = 3 * SMALL_HEAP_BLOCKS
    full, live = _count_full_collections(), _live_objects(2 * SMALL_HEAP_BLOCKS)
    collector.step(1)
    assert not full
    live += _live_objects(2 * SMALL_HEAP_BLOCKS)
    collector.step(2)
    assert len(full) == 1


def large_heap_is_collected_only_when_it_has_doubled(collector: GarbageCollector) -> None:
    full, live = _count_full_collections(), _live_objects(2 * SMALL_HEAP_BLOCKS)
    for interval in range(5):
        collector.step(interval * BURST_S)
    assert len(full) == 1
    live += _live_objects(3 * SMALL_HEAP_BLOCKS)
    collector.step(5 * BURST_S)
    collector.step(6 * BURST_S - 1)
    assert len(full) == 1
    collector.step(6 * BURST_S)
    assert len(full) == 2


def leader_postpones_only_long_collections_that_are_not_urgent(collector: GarbageCollector) -> None:
    garbage.SHORT_PAUSE_BLOCKS, garbage.MAX_BURST_BLOCKS = 2 * SMALL_HEAP_BLOCKS, 3 * SMALL_HEAP_BLOCKS
    full, live, counts = _count_full_collections(), [], []
    for interval, growth in enumerate((1.5, 0, 2.5, 0, 0, 3)):
        live += _live_objects(int(growth * SMALL_HEAP_BLOCKS))
        collector.step(interval * BURST_S, avoid_pauses=True)
        counts.append(len(full))
    assert counts == [0, 1, 1, 1, 1, 2]


def bursts_of_live_objects_are_not_collected(collector: GarbageCollector) -> None:
    live = _live_objects(SMALL_HEAP_BLOCKS * 3 // 2)
    collector.step(0)
    collector.step(BURST_S)
    full = _count_full_collections()
    for interval in range(2, 5):
        burst = _live_objects(2 * len(live))
        collector.step(interval * BURST_S)
        burst.clear()
        collector.step(interval * BURST_S + 1)
    assert not full


def growth_that_is_known_to_be_live_is_not_collected(collector: GarbageCollector) -> None:
    garbage.MAX_BURST_BLOCKS = SMALL_HEAP_BLOCKS
    full, live = _count_full_collections(), list[list[int]]()
    collector.estimate_live_blocks = lambda: len(live)
    for interval in range(4):
        live += _live_objects(SMALL_HEAP_BLOCKS * 3 // 2)
        collector.step(interval * BURST_S)
    assert not full
    _leave_old_cycles(collector, 2 * len(live), 4 * BURST_S)
    collector.step(5 * BURST_S)
    assert len(full) == 1


def limit_follows_a_shrinking_heap(collector: GarbageCollector) -> None:
    live = _live_objects(4 * SMALL_HEAP_BLOCKS)
    collector.step(0)
    collector.step(BURST_S)
    live.clear()
    collector.step(BURST_S + 1)
    live += _live_objects(2 * SMALL_HEAP_BLOCKS)
    full = _count_full_collections()
    collector.step(2 * BURST_S)
    collector.step(3 * BURST_S)
    assert len(full) == 1


def collection_is_not_charged_to_any_thread(collector: GarbageCollector) -> None:
    clocks = threading.local()
    time.thread_time = lambda: getattr(clocks, "now", 100.0)

    class SlowCycle(Cycle):
        def __del__(self) -> None:
            clocks.now = time.thread_time() + 8

    def collect() -> None:
        before = thread_time_without_gc()
        SlowCycle()
        gc.collect()
        clocks.now += 1
        charged.append((time.thread_time(), thread_time_without_gc() - before))

    charged: list[tuple[float, float]] = []
    before, thread = thread_time_without_gc(), threading.Thread(target=collect)
    thread.start()
    thread.join()
    assert charged == [(109, 1)]
    assert thread_time_without_gc() == before


SCENARIOS: dict[str, Callable[[GarbageCollector], None]] = {
    scenario.__name__: scenario
    for scenario in (
        young_cycle_is_freed_by_a_step,
        step_empties_the_young_generation,
        old_cycle_in_a_small_heap_is_freed_every_interval,
        old_cycles_are_bounded_once_a_collection_has_found_them,
        very_large_burst_is_collected_at_once,
        large_heap_is_collected_only_when_it_has_doubled,
        leader_postpones_only_long_collections_that_are_not_urgent,
        bursts_of_live_objects_are_not_collected,
        growth_that_is_known_to_be_live_is_not_collected,
        limit_follows_a_shrinking_heap,
        collection_is_not_charged_to_any_thread,
    )
}


def main() -> None:
    collector = GarbageCollector()
    collector.start(0.0)
    SCENARIOS[sys.argv[1]](collector)


if __name__ == "__main__":
    main()
