"""A leader with its `HealthWatch`."""

from pathlib import Path

import msgspec

from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.client import ClusterHealth
from coordd.messages.command import encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.raft.events import AddServer, ChangeRequested, RemoveServers
from coordd.server.leader.server_health import HealthWatch
from coordd.server.members.feature_levels import Levels
from coordd.types import ServerId
from tests.support.server.builders import sid
from tests.support.server.harness import NodeHarness, member


class HealthFixture(NodeHarness):
    """A leader with its `HealthWatch`. The servers passed as `silent` don't respond."""

    def __init__(self, directory: Path, servers: int, settings: Autopilot | None = None) -> None:
        super().__init__(directory, servers)
        self.become_leader()
        if settings is not None:
            self.node.propose([encode_command(CommandHeader(1, 0, 0, 0), encode(SetAutopilot(settings)))], self.now)
            self.settle()
        self.watch = HealthWatch(self.node, Levels(self.node))

    def run_for(self, seconds: float, *silent: ServerId) -> None:
        self.links.unreachable = set(silent)
        for _ in range(int(seconds * 10)):
            self.advance(0.1)
            self.watch.run_once(self.now)

    def silent_since(self, server: ServerId, seconds: float) -> None:
        """Move one server's last contact into the past."""
        leading = self.node.raft.replica.leading
        assert leading is not None
        leading.peers[server].contact -= seconds

    def join(self, name: str, *silent: ServerId) -> None:
        """Add a server, and wait until it is a voter."""
        new = member(sid(name), voter=False)
        self.node.change(ChangeRequested(AddServer(msgspec.structs.replace(new, promote=True), None)), self.now)
        self.run_for(5, *silent)
        assert any(server.id == new.id and server.voter for server in self.report().servers)

    def report(self) -> ClusterHealth:
        return self.watch.report(self.now)

    def health(self) -> list[bool]:
        return [server.healthy for server in self.report().servers]

    def dead(self) -> ServerId | None:
        """Return the server that autopilot would remove now."""
        return self.dead_at(self.now)

    def dead_at(self, now: float) -> ServerId | None:
        changes = [advice.change for advice in self.watch.advice(now) if advice.change is not None]
        assert all(isinstance(change, RemoveServers) for change in changes)
        return next((change.servers[0] for change in changes if isinstance(change, RemoveServers)), None)
