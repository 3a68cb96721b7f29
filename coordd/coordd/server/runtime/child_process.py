"""Child processes of a server. Each holds one end of a pair of sockets, and the server the other,
so that each sees at once when the other one ends."""

import socket
import subprocess
import sys
from typing import Protocol

from coordd.backoff import Backoff
from coordd.processes.children import unset_environment

LONGEST_PAUSE_SECONDS = 60.0
_FIRST_PAUSE_SECONDS = 1.0


class Process(Protocol):
    """The part of `subprocess.Popen` that is used here."""

    def poll(self) -> int | None: ...
    def kill(self) -> None: ...


def start_child(module: str, *arguments: str) -> tuple[socket.socket, Process]:
    """Run `main()` of a module in a process of its own. Its first argument is the descriptor of its
    end of the sockets. Raises: OSError."""
    ours, theirs = socket.socketpair()
    with theirs:
        try:
            process = subprocess.Popen(
                [sys.executable, "-c", f"from {module} import main; main()", str(theirs.fileno()), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                env=unset_environment(),
                # Ctrl-C at the terminal is for the server, which ends its children in order.
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            raise
    return ours, process


class Restarts(Backoff):
    """Says when a lost child is started again: after a pause that grows from a second to a minute."""

    def __init__(self) -> None:
        super().__init__(_FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        self._start_at = float("-inf")

    def are_due(self, now: float) -> bool:
        return now >= self._start_at

    def lost(self, now: float) -> None:
        self._start_at = now + self.next()
