"""Helpers that several benchmarks use."""

import asyncio
import time
from collections.abc import Awaitable, Callable

_CONCURRENCY = 256


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process, at a finer resolution than psutil's."""
    return time.clock_gettime((~pid << 3) | 2)  # Linux's id of a process's CPU clock


async def in_parallel(count: int, work: Callable[[int], Awaitable[object]]) -> None:
    numbers = iter(range(count))

    async def worker() -> None:
        for number in numbers:
            await work(number)

    await asyncio.gather(*(worker() for _ in range(_CONCURRENCY)))
