"""Fixtures for pytest. A `conftest.py` imports all of `__all__`.

An asynchronous test runs on a `VirtualLoop` if it uses one of these fixtures, also indirectly.
"""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.loop import VirtualLoop

__all__ = ["cluster", "cluster_of_three", "pytest_asyncio_loop_factories", "virtual_time"]


def pytest_asyncio_loop_factories(item: pytest.Function) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"virtual": VirtualLoop} if "virtual_time" in item.fixturenames else {"real": asyncio.new_event_loop}


@pytest.fixture
def virtual_time() -> None:
    """Select the virtual loop, for a test that creates its own `SimulatedCluster`."""


@pytest.fixture
async def cluster(virtual_time: None) -> AsyncIterator[SimulatedCluster]:
    async with SimulatedCluster() as started:
        yield started


@pytest.fixture
async def cluster_of_three(virtual_time: None) -> AsyncIterator[SimulatedCluster]:
    async with SimulatedCluster(3) as started:
        yield started
