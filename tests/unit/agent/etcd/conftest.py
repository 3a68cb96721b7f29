"""An agent with etcd's API, for each test a new one."""

import pytest

from tests.unit.agent.etcd.served import Etcd
from tests.unit.agent.support.cluster import UnitCluster


@pytest.fixture
async def etcd(cluster: UnitCluster) -> Etcd:
    return Etcd(cluster)
