"""pytest fixtures. Enable them with `pytest_plugins = ["coordd.testing.fixtures"]` in conftest.py.

`coordd_server` is a cluster of one server, `coordd_cluster` a cluster of three. Each starts once
per session, on first use, and is healed and cleared before every test.
"""

from collections.abc import Iterator

import pytest

from coordd.testing.cluster import Cluster


@pytest.fixture(scope="session")
def _shared_server() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _shared_cluster() -> Iterator[Cluster]:
    with Cluster(servers=3) as cluster:
        yield cluster


@pytest.fixture
def coordd_server(_shared_server: Cluster) -> Cluster:
    """A cluster of one server."""
    return _reset(_shared_server)


@pytest.fixture
def coordd_cluster(_shared_cluster: Cluster) -> Cluster:
    """A cluster of three servers, which tolerates one failure."""
    return _reset(_shared_cluster)


def _reset(cluster: Cluster) -> Cluster:
    cluster.heal()
    cluster.clear()
    cluster._forget_agents()
    return cluster
