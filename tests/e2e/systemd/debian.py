"""A minimal installation of this machine's distribution, with builds of the Debian package in /srv."""

import os
import platform
import shutil
import subprocess
from pathlib import Path

from tests.e2e.systemd.hosts import Container
from tests.support.packages import copy_python, python_first

OLD, NEW = "9", "10"
"""The commit counts of two builds. Compared as strings, they would have the wrong order."""


def install_debian(root: Path, *packages: str) -> None:
    """Install the distribution with its own Python and the Python of a new build."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    include = ",".join(["--include=ca-certificates,iproute2,procps,python3,systemd", *packages])
    subprocess.run(["mmdebstrap", "--quiet", "--variant=minbase", include, suite, root], check=True)
    copy_python(root)


def build_package(clone: Path, root: Path, build: str) -> None:
    """Build a development version. A release's own source has no commit count in its version, so this adds a file."""
    (clone / "docs" / "modified.txt").touch()
    environment = os.environ | {"PACKAGE_COMMITS": build, "PATH": python_first()}
    subprocess.run(["make", "deb"], cwd=clone, env=environment, check=True)
    shutil.move(clone / "dist", root / "srv" / build)


def apt(host: Container, command: str, build: str = NEW) -> str:
    """Run a command in the directory of a build. apt must not read the shell's input."""
    return host.shell(f"(cd /srv/{build} && {command.strip()}\n) </dev/null")
