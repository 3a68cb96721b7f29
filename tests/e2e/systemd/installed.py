"""Containers on which coordd's programs and units are installed by the first block of docs/install.md."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.systemd.hosts import Container, chrooted, hosts, layer

ROOT = Path(__file__).parents[3]
LINES_FOR_ALL = 3
"""This many lines of the first block need this machine's network, and run once for all hosts."""


def blocks() -> list[tuple[list[str], str]]:
    """Return the host names and the commands of each block in the guide that names hosts."""
    matches = re.findall(r"^```sh (.+)\n((?:.*\n)*?)```$", (ROOT / "docs/install.md").read_text(), re.MULTILINE)
    return [(names.split(), lines) for names, lines in matches]


@contextmanager
def programs(directory: Path) -> Iterator[Path]:
    """Yield a file system layer with the installed programs, which all hosts share."""
    lines = blocks()[0][1].splitlines()[:LINES_FOR_ALL]
    with layer(directory) as below:
        _copy_sources(below / "srv" / "clone")
        chrooted(below, "\n".join(["cd /srv/clone", *lines]))
        yield below.parent / "upper"


@contextmanager
def installed_hosts(directory: Path, programs: Path, numbers: dict[str, int]) -> Iterator[dict[str, Container]]:
    lines = blocks()[0][1].splitlines()[LINES_FOR_ALL:]
    with hosts(directory, [str(programs), "/"], numbers) as containers:
        for host in containers.values():
            host.shell("\n".join(lines))
        yield containers


def _copy_sources(clone: Path) -> None:
    """Copy the tracked files, except the tests."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True).stdout
    for name in listed.decode().split("\0"):
        if name and (ROOT / name).is_file() and not name.startswith("tests/"):
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, clone / name)
