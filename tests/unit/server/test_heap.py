"""A server returns freed memory to the operating system."""

import ctypes
from types import SimpleNamespace
from typing import Any, cast

import psutil

from coordd.server.runtime.heap import HeapTrimmer

BLOCKS, BLOCK_BYTES = 1_000, 64 * 1024


def test_memory_freed_in_the_middle_of_the_heap_is_returned() -> None:
    jobs: list[Any] = []
    trimmer = HeapTrimmer(cast(Any, SimpleNamespace(run=lambda work, then, failed: jobs.append(work))), 0.0)
    blocks = [b"x" * BLOCK_BYTES for _ in range(BLOCKS)]
    blocks = blocks[::20]  # these keep the heap from shrinking automatically
    before = psutil.Process().memory_info().rss
    for now in (9.0, 10.0, 30.0):
        trimmer.tick(now)
    if not hasattr(ctypes.CDLL(None), "malloc_trim"):
        assert jobs == []
        return
    [trim] = jobs
    trim()
    assert before - psutil.Process().memory_info().rss > BLOCKS * BLOCK_BYTES // 2
