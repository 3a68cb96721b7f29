"""A cluster of one server on real time, with the real `Api`, Raft core and state, but without sockets.

`tests/unit/cli/small_cluster.py` serves it on a real socket.
"""

import shutil
import tempfile
import time
from pathlib import Path

from coordd.messages import levels
from coordd.messages.client import ReplyBody
from coordd.messages.command import Command
from coordd.raft.events import Bootstrapped
from coordd.server.bootstrap.participant import initial_entries
from coordd.server.rpc.replies import Waiter
from coordd.server.settings import ClientSettings
from coordd.types import Configuration, Member
from tests.support.server.harness import RequestHarness


class OneServer(RequestHarness):
    """A leader that lists itself with this client address and key."""

    CLIENT_SETTINGS = ClientSettings(heartbeat_timeout_ms=3_600_000)
    """Seeded nodes have no agent, and must not fail during a test."""

    def __init__(self, cluster_id: str, client_address: str, public_key: str) -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="coordd-test-")), bootstrapped=False)
        self.wall = time.time()
        member = Member(self.me, "127.0.0.1:1", client_address, public_key, voter=True)
        configuration = Configuration(cluster_id, "test", (member,))
        self.node.bootstrap(Bootstrapped(configuration, entries=initial_entries(levels.SUPPORTED, None)), self.now)
        self.become_leader()
        self._clock_offset = self.now - time.monotonic()

    def seed(self, command: Command) -> None:
        """Apply a command without authorization."""
        self.poll()  # so that the command gets the current time
        self.clients.writes.propose(command, self.now)
        self.poll()

    def poll(self) -> None:
        """Move the clocks to the present, and run the server until it is idle."""
        self.now, self.wall = time.monotonic() + self._clock_offset, time.time()
        self.run()
        self.clients.tick(self.now)
        self.run()

    def take_replies(self) -> list[tuple[Waiter, ReplyBody]]:
        replies, self.replies.bodies = self.replies.bodies, []
        return replies

    def close(self) -> None:
        super().close()
        shutil.rmtree(self.directory)
