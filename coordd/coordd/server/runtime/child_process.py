"""A server's child processes. Parent and child share a socket pair, so each notices immediately
when the other exits."""

import socket
import subprocess
from typing import Protocol

from coordd.backoff import Backoff
from coordd.processes.children import PYTHON, unset_environment

MAX_BACKOFF_S = 60.0
_MIN_BACKOFF_S = 1.0


class Process(Protocol):
    """The part of `subprocess.Popen` that is used here."""

    def poll(self) -> int | None: ...
    def kill(self) -> None: ...


def start_child(module: str, *arguments: str) -> tuple[socket.socket, Process]:
    """Run a module's `main()` in a child process. Its first argument is the descriptor of its end
    of the socket pair. It inherits standard output, which may be the audit log. Raises: OSError."""
    ours, theirs = socket.socketpair()
    with theirs:
        try:
            process = subprocess.Popen(
                [*PYTHON, "-c", f"from {module} import main; main()", str(theirs.fileno()), *arguments],
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                env=unset_environment(),
                # Only the server gets Ctrl-C, and it stops its children in order.
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            raise
    return ours, process


class Restarts(Backoff):
    """Schedules restarts of a child process, with backoff from one second to one minute."""

    def __init__(self) -> None:
        super().__init__(_MIN_BACKOFF_S, MAX_BACKOFF_S)
        self._start_at = float("-inf")

    def are_due(self, now: float) -> bool:
        return now >= self._start_at

    def lost(self, now: float) -> None:
        self._start_at = now + self.next()
