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
import fcntl, os, signal, termios, threading
os.setsid()
fcntl.ioctl(2, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
"""
_NO_WAKEUP = """
threading.Thread(target=threading.Event().wait, daemon=True).start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
"""
"""Another thread takes the signal. Like one that arrives just before a sleep, it does not interrupt that sleep."""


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
    environment: Mapping[str, str],
    *arguments: str,
    cancel: bool = False,
    signal_wakes: bool = True,
    columns: int = 80,
    stdout: int | None = None,
) -> Screen:
    """Run coordctl. With `cancel`, type Ctrl-C when it offers that; it then waits as long as this takes."""
    screen, device = pty.openpty()
    termios.tcsetwinsize(device, (24, columns))
    first = PATIENT + _ATTACH + ("" if signal_wakes else _NO_WAKEUP)
    first += f"from coordd_cli.core import grace_period\ngrace_period.SECONDS = {3600 if cancel else 0}"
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
