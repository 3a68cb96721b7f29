"""Fixtures for end-to-end tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.systemd import installed
from tests.support.cluster import ServerCluster
from tests.support.packages import LeftOutError, debian_program


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Install coordd once, as a file system layer for `installed_hosts`."""
    with installed.programs(tmp_path_factory.mktemp("programs") / "installed") as layer:
        yield layer


@pytest.fixture(scope="session")
def consul_package() -> Path:
    try:
        return next(debian_program("consul", "bullseye").parents[2].glob("*.deb"))
    except LeftOutError as gone:
        pytest.skip(str(gone))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield a new, bootstrapped cluster of three servers."""
    with ServerCluster(tmp_path / "cluster") as servers:
        servers.bootstrap()
        yield servers


@pytest.fixture
def manual(tmp_path: Path) -> Iterator[ManualCluster]:
    """Yield the cluster of docs/install.md."""
    with ManualCluster(tmp_path) as cluster:
        cluster.install()
        yield cluster
