"""Containers on which coordd's programs and units are installed with pip, as docs/packages.md says."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.systemd.guide import first_block
from tests.e2e.systemd.hosts import Container, chrooted, hosts, layer
from tests.support.released import unpack

ROOT = Path(__file__).parents[3]
LINES_FOR_ALL = 3
"""This many lines of the installation need this machine's network, and run once for all hosts."""


def _commands() -> list[str]:
    return first_block("packages.md", "Install with pip").splitlines()


@contextmanager
def programs(directory: Path, revision: str = "") -> Iterator[Path]:
    """Yield a file system layer with the programs of this checkout or of a commit, which all hosts share."""
    lines = _commands()[:LINES_FOR_ALL]
    with layer(directory) as below:
        (clone := below / "srv" / "clone").mkdir(parents=True)
        if revision:
            unpack(clone, revision)
        else:
            copy_sources(clone)
        chrooted(below, "\n".join(["cd /srv/clone", *lines]), PIP_CONSTRAINT="/srv/clone/requirements.lock")
        yield below.parent / "upper"


@contextmanager
def installed_hosts(directory: Path, programs: Path, numbers: dict[str, int]) -> Iterator[dict[str, Container]]:
    lines = _commands()[LINES_FOR_ALL:]
    with hosts(directory, [str(programs), "/"], numbers) as containers:
        for host in containers.values():
            host.shell("\n".join(lines))
        yield containers


def copy_sources(clone: Path) -> None:
    """Copy the tracked files, except the tests."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True).stdout
    for name in listed.decode().split("\0"):
        if name and (ROOT / name).is_file() and not name.startswith("tests/"):
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, clone / name)
