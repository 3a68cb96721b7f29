"""Starts real processes, and copies the packages for those that must survive an upgrade."""

import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import coordd
import coordd_cli


def start(
    cleanup: ExitStack, command: list[str], environment: dict[str, str] | None = None, descriptors: tuple[int, ...] = ()
) -> subprocess.Popen[str]:
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        command, env=environment, stdout=pipe, stderr=pipe, text=True, pass_fds=descriptors, process_group=0
    )
    cleanup.enter_context(process)
    cleanup.callback(process.kill)
    return process


def install(directory: Path) -> Path:
    """Copy both packages next to each other, as pip installs them."""
    for package in (coordd, coordd_cli):
        shutil.copytree(package.__path__[0], directory / package.__name__)
    return directory
