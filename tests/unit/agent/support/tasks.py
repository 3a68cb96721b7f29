"""Background tasks that are cancelled at the end of a block."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any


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
