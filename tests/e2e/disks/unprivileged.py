"""Daemons as on an ordinary host: not root, and on ext4 with default options, which keeps 5 % for root."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from coordd.testing.programs import LocalProgram
from tests.e2e.disks.disk import LoopDisk
from tests.support.launchers import python_command
from tests.support.small_disk import BALLAST, free

_NOBODY = 65534
_SETPRIV = (
    *("setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups", "--pdeathsig=keep"),
    # Python, the clone and pytest's directories may be private to root. The secure bit is for access(2).
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--securebits=+no_setuid_fixup"),
)


def as_nobody(name: str, *preload: str) -> str:
    """Return a `preload` statement that runs coordd or coordd-agent as an ordinary user."""
    return f"import os, sys; os.execvp('setpriv', {[*_SETPRIV, *python_command(name, [], preload)]!r} + sys.argv[1:])"


@contextmanager
def data_disk(program: LocalProgram, mib: int) -> Iterator[None]:
    """Mount a disk at the program's data directory, and give its files to the user. Kill the program on exit."""
    with LoopDisk(program.directory, program.data.name, mib):
        subprocess.run(["chown", "-R", f"{_NOBODY}:{_NOBODY}", program.directory], check=True)
        try:
            yield
        finally:
            if program.running:
                program.kill()


def fill(program: LocalProgram) -> Path:
    """Fill the program's disk as root, and return the ballast file."""
    ballast = program.data / BALLAST
    with ExitStack() as stack, ballast.open("ab") as file:
        if program.running:  # or the ballast might also take the reserve that the program releases
            program.pause()
            stack.callback(program.resume)
        subprocess.run(["sync", "--file-system", ballast], check=True)  # makes freed blocks available
        with suppress(OSError):  # ext4 keeps the blocks that it could allocate
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(ballast).total)
        assert free(ballast) == 0
    return ballast
