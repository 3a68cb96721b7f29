"""An agent with its HTTP API, for each test a new one."""

import pytest

from tests.unit.agent.consul.served import Guarded, Served
from tests.unit.agent.support.cluster import UnitCluster


@pytest.fixture
async def served(cluster: UnitCluster) -> Served:
    return Served(cluster)


@pytest.fixture
async def guarded(cluster: UnitCluster) -> Guarded:
    return await Guarded(cluster).begin()
