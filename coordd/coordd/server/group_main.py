"""Run a Raft group's server: `python -m coordd.server.group_main DESCRIPTOR --config FILE`.

The descriptor is a pipe to the parent server, which resolves tokens. When the parent exits, this
server transfers leadership and exits too.
"""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.server import main as server
from coordd.server.groups.settings import GroupSettings
from coordd.transport.pipe import Pipe, wait_for_hangup

if TYPE_CHECKING:
    from coordd.server.daemon import Daemon

GRACE_S = 5.0
"""How long after its parent's exit a hung server is terminated."""


class _Lifeline:
    """Stops this process when its parent exits."""

    def __init__(self, end: int) -> None:
        self.pipe = Pipe(socket.socket(fileno=end))
        self._stop: Callable[[], None] = lambda: os._exit(1)
        threading.Thread(target=self._watch, args=(end,), daemon=True).start()

    def created(self, daemon: Daemon) -> None:
        self._stop = daemon.stop

    def _watch(self, end: int) -> None:
        wait_for_hangup(end)
        self._stop()
        time.sleep(GRACE_S)
        os._exit(1)


def main() -> None:
    lifeline = _Lifeline(int(sys.argv[1]))
    server.exit_with(lambda: server.run(sys.argv[2:], GroupSettings, lifeline.created, lifeline.pipe))


if __name__ == "__main__":
    main()
