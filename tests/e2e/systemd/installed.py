"""Hosts with systemd that have coordd's programs and units, as the first part of docs/install.md says."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.systemd.hosts import Host, chrooted, hosts, layer

ROOT = Path(__file__).parents[3]
LINES_FOR_ALL = 3
"""Of the first block. They need the network of this machine, and give the same everywhere."""


def blocks() -> list[tuple[list[str], str]]:
    """(names of hosts, lines) of each block that names hosts."""
    found = re.findall(r"^```sh (.+)\n((?:.*\n)*?)```$", (ROOT / "docs/install.md").read_text(), re.MULTILINE)
    return [(names.split(), lines) for names, lines in found]


@contextmanager
def programs(directory: Path) -> Iterator[Path]:
    """A layer of files for `installed_hosts`, which any number of hosts may have at once."""
    lines = blocks()[0][1].splitlines()[:LINES_FOR_ALL]
    with layer(directory) as below:
        _copy_sources(below / "srv" / "clone")
        chrooted(below, "\n".join(["cd /srv/clone", *lines]))
        yield below.parent / "upper"


@contextmanager
def installed_hosts(directory: Path, programs: Path, numbers: dict[str, int]) -> Iterator[dict[str, Host]]:
    """`numbers`: as for `hosts`."""
    lines = blocks()[0][1].splitlines()[LINES_FOR_ALL:]
    with hosts(directory, [str(programs), "/"], numbers) as found:
        for host in found.values():
            host.shell("\n".join(lines))
        yield found


def _copy_sources(clone: Path) -> None:
    """What a clone holds, without the tests."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True).stdout
    for name in listed.decode().split("\0"):
        if name and (ROOT / name).is_file() and not name.startswith("tests/"):
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, clone / name)
