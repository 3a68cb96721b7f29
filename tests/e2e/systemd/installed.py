"""Containers on which coordd's programs and units are installed with pip, as docs/install.md says."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.systemd.guide import blocks_after, first_block
from tests.e2e.systemd.hosts import PATH, Container, chrooted, hosts, layer
from tests.support.released import unpack

ROOT = Path(__file__).parents[3]
LINES_FOR_ALL = 3
"""This many lines of the installation need this machine's network, and run once for all hosts."""
PREPARE, SWITCH, SWITCH_BACK, CLEAN_UP = blocks_after("upgrade.md", "Upgrade an installation with pip")[:4]


def _commands() -> list[str]:
    return first_block("install.md", "Install with pip").splitlines()


@contextmanager
def programs(directory: Path, revision: str = "") -> Iterator[Path]:
    """Yield a file system layer with the programs of this checkout or of a commit, which all hosts share."""
    lines = "\n".join(_commands()[:LINES_FOR_ALL])
    if revision:  # the application that runs through an upgrade uses etcd's API
        lines = lines.replace("pip install .", "pip install '.[etcd,jwt]'")
    with layer(directory) as below:
        (clone := below / "srv" / "clone").mkdir(parents=True)
        if revision:
            unpack(clone, revision)
        else:
            copy_sources(clone)
        _run_in_clone(below, "/srv/clone", lines)
        yield below.parent / "upper"


def prepare_upgrade(host: Container) -> None:
    """Install this checkout beside the host's installation. pip runs outside the container, which has no network."""
    copy_sources(host.root / "srv/new")
    _run_in_clone(host.root, "/srv/new", PREPARE)


def _run_in_clone(root: Path, clone: str, lines: str) -> None:
    """Run the manual's commands with a Python that root reaches through its home directory, as with pyenv."""
    in_home = Path("~root/shims").expanduser()
    (shims := root / in_home.relative_to("/")).mkdir(exist_ok=True)
    (shims / "python{}.{}".format(*sys.version_info)).symlink_to(Path(sys.executable).resolve())
    chrooted(root, f"cd {clone}\n{lines}", PATH=f"{in_home}:{PATH}", PIP_CONSTRAINT=f"{clone}/requirements.lock")
    shutil.rmtree(shims)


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
