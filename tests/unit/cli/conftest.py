"""Fixtures for tests of coordctl: an environment without the user's settings, and in-process clusters."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.cli.small_cluster import SmallCluster, small_cluster
from tests.unit.cli.support import Cli


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """Name an agent that does not exist, since the default socket might belong to a real agent on this host."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("COORD_")}
    own = {"XDG_CONFIG_HOME": str(tmp_path / "config"), "COORD_AGENT": str(tmp_path / "no-agent.sock")}
    return {**kept, **own, "COORD_TIMEOUT_S": "60"}


@pytest.fixture
def short_dir() -> Iterator[Path]:
    """Yield a directory with a short path. Socket paths are limited to 107 bytes, and pytest's paths are long."""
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


@pytest.fixture
def cli(server: SmallCluster, environment: dict[str, str]) -> Cli:
    return Cli(environment, server.option)


@pytest.fixture
def agent_cli(agent: SmallCluster, environment: dict[str, str]) -> Cli:
    return Cli(environment, agent.option)
