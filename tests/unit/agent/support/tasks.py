"""Background tasks and conditions, on real or virtual time."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any


async def eventually(condition: Callable[[], object], within_s: float = 60.0) -> None:
    """Wait until `condition` returns a true value. Raises: AssertionError."""
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline, f"the condition is still false after {within_s} s"
        await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def running(*works: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.TaskGroup]:
    """Run coroutines in a task group, and cancel its tasks at the end of the block."""
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
            yield group
            raise _StopError
    except* _StopError:
        pass


class _StopError(Exception):
    """Raised to cancel the task group from inside."""
