"""The fixture for tests of etcd's API."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.e2e.etcd_agent import EtcdAgent
from tests.support.cluster import ServerCluster


@pytest.fixture
def api(cluster: ServerCluster) -> Iterator[EtcdAgent]:
    with closing(EtcdAgent(cluster)) as api:
        api.wait_until_serving()
        yield api
