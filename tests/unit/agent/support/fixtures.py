"""Fixtures of the simulated cluster. A `conftest.py` imports all of `__all__`."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from tests.correctness.sim.agents.fixtures import pytest_asyncio_loop_factories, virtual_time
from tests.unit.agent.support.cluster import UnitCluster

__all__ = ["cluster", "pytest_asyncio_loop_factories", "start_cluster", "virtual_time"]

StartCluster = Callable[..., Awaitable[UnitCluster]]


@pytest.fixture
async def start_cluster(virtual_time: None) -> AsyncIterator[StartCluster]:
    """Return a function that starts a `UnitCluster` with its arguments, until the end of the test."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(*arguments: Any, **options: Any) -> UnitCluster:
            return await stack.enter_async_context(UnitCluster(*arguments, **options))

        yield start


@pytest.fixture
async def cluster(start_cluster: StartCluster) -> UnitCluster:
    return await start_cluster()
