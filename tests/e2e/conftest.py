"""Clusters that the tests of this folder share in shape, not in life: each test has its own."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.cluster import ServerCluster
from tests.e2e.systemd import installed


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """For `installed_hosts`: what is installed once."""
    with installed.programs(tmp_path_factory.mktemp("programs") / "installed") as layer:
        yield layer


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    """Three servers, founded."""
    with ServerCluster(tmp_path / "cluster") as servers:
        servers.bootstrap()
        yield servers
