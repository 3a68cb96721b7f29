"""The public fixtures of `coordd.testing`, and a client."""

from collections.abc import Iterator

import pytest

from coordd.client import Client
from coordd.testing import Cluster
from coordd.testing.fixtures import _shared_cluster, _shared_server, coordd_cluster, coordd_server
from tests.support.waiting import TIMEOUT_S

__all__ = ["_shared_cluster", "_shared_server", "client", "coordd_cluster", "coordd_server"]


@pytest.fixture
def client(coordd_server: Cluster) -> Iterator[Client]:
    with coordd_server.client(timeout=TIMEOUT_S) as client:
        yield client
