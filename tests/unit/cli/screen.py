"""Runs coordctl on a pseudo-terminal that is its controlling terminal, so that Ctrl-C works."""

import os
import pty
import select
import termios
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import PATIENT

_ATTACH = """
import fcntl, os, signal, termios
os.setsid()
fcntl.ioctl(2, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
"""


class Screen(NamedTuple):
    status: int
    written: str

    @property
    def lines(self) -> list[str]:
        """Return the lines that stay visible, after carriage returns have overwritten the rest."""
        lines = []
        for line in self.written.split("\n"):
            shown = ""
            for part in line.split("\r"):
                shown = part + shown[len(part) :]
            lines.append(shown.rstrip())
        return [line for line in lines if line]


def on_screen(
    environment: Mapping[str, str], *arguments: str, cancel: bool = False, columns: int = 80, stdout: int | None = None
) -> Screen:
    """Run coordctl. With `cancel`, type Ctrl-C when it offers that; it then waits as long as this takes."""
    screen, device = pty.openpty()
    termios.tcsetwinsize(device, (24, columns))
    first = f"{PATIENT}{_ATTACH}from coordd_cli import grace_period\ngrace_period.SECONDS = {3600 if cancel else 0}"
    process = fork_server.start("coordctl", arguments, environment, device, stdout or device, device, first)
    os.close(device)
    written = b""
    try:
        with suppress(OSError):  # EIO, once the program has closed the terminal
            while select.select([screen], [], [], TIMEOUT_S)[0] and (piece := os.read(screen, 1 << 16)):
                written += piece
                if cancel and b"Ctrl-C" in written:
                    cancel = False
                    os.write(screen, b"\x03")
        return Screen(process.wait(TIMEOUT_S), written.decode())
    finally:
        process.kill()
        os.close(screen)
