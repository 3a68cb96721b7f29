"""Measures what an input costs, in steps and bytes and never in seconds.

with memory_cap(), measured() as cost:
    handle(request)
assert cost.steps < 50_000 and cost.retained < 64 * 1024
"""

import gc
import resource
import sys
import threading
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import psutil

LARGE, DEEP, ENDLESS = "large", "deep", "endless"
"""The ways to exceed a limit."""


@dataclass
class Cost:
    steps: int = 0
    """Calls of Python and C functions, in this thread and in those started meanwhile. Loops in C are not counted."""
    peak: int = 0
    """Bytes. Memory that SQLite and ZeroMQ allocate is not counted."""
    retained: int = 0
    """Bytes that remain after a garbage collection."""


@contextmanager
def measured(*, memory: bool = True) -> Iterator[Cost]:
    """Measure the block. Tracing memory makes it several times slower."""
    cost = Cost()

    def count(frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            cost.steps += 1

    if memory:
        tracemalloc.start()
    threading.setprofile(count)
    sys.setprofile(count)
    try:
        yield cost
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
        if memory:
            cost.peak = tracemalloc.get_traced_memory()[1]
            gc.collect()
            cost.retained = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()


@contextmanager
def memory_cap(extra: int = 256 << 20) -> Iterator[None]:
    """Raise MemoryError in the block once this process has grown by `extra` bytes."""
    before = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (psutil.Process().memory_info().data + extra, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)
