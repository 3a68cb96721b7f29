"""What the tests of coordctl share: an environment without the user's settings, and small clusters."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.cli.small_cluster import SmallCluster, small_cluster


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """Names an agent that does not exist: the default might be that of the host on which the tests run."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("COORD_")}
    own = {"XDG_CONFIG_HOME": str(tmp_path / "config"), "COORD_AGENT": str(tmp_path / "no-agent.sock")}
    return {**kept, **own, "COORD_TIMEOUT_S": "60"}


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """Paths of sockets are limited to 107 bytes; pytest's own folders are long."""
    directory = Path(tempfile.mkdtemp(prefix="coordd-test-", dir="/tmp"))
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def server() -> Iterator[SmallCluster]:
    with small_cluster() as cluster:
        yield cluster


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[SmallCluster]:
    with small_cluster(tmp_path / "agent.sock") as cluster:
        yield cluster
