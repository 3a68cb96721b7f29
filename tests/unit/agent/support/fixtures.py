"""Fixtures of the simulated cluster. A `conftest.py` imports all of `__all__`."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from tests.correctness.sim.agents import fixtures
from tests.correctness.sim.agents.fixtures import cluster_of_three, virtual_time
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.socket_loop import SocketLoop

__all__ = ["cluster", "cluster_of_three", "pytest_asyncio_loop_factories", "real_io", "start_cluster", "virtual_time"]

StartCluster = Callable[..., Awaitable[UnitCluster]]


def pytest_asyncio_loop_factories(item: pytest.Function) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    if "real_io" in item.fixturenames:
        return {"sockets": SocketLoop}
    return fixtures.pytest_asyncio_loop_factories(item)


@pytest.fixture
def real_io() -> None:
    """Select the loop on which the simulated cluster runs beside real sockets and threads."""


@pytest.fixture
async def start_cluster(virtual_time: None) -> AsyncIterator[StartCluster]:
    """Return a function that starts a `UnitCluster` with its arguments, until the end of the test."""
    seeds = itertools.count()
    async with contextlib.AsyncExitStack() as stack:

        async def start(**options: Any) -> UnitCluster:
            return await stack.enter_async_context(UnitCluster(seed=next(seeds), **options))

        yield start


@pytest.fixture
async def cluster(start_cluster: StartCluster) -> UnitCluster:
    return await start_cluster()
