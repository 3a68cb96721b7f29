"""Fixtures that build the site as a release does."""

import subprocess
from pathlib import Path

import pytest

from release import site
from release.tools import Tools


@pytest.fixture(scope="session")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Tools:
    return Tools(tmp_path_factory.mktemp("tools"))


@pytest.fixture(scope="session")
def archive(tools: Tools, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    return site.archive(site.build(tools, directory / "build"), directory / "manual.tar.gz")


@pytest.fixture(scope="session")
def unpacked(archive: Path) -> Path:
    subprocess.run(["tar", "--extract", "--file", archive], cwd=archive.parent, check=True)
    return archive.with_name("manual")
