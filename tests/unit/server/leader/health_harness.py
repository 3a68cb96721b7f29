"""A leader with its `HealthWatch`."""

from pathlib import Path

import msgspec

from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.command import encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.raft.events import AddServer, ChangeRequested, RemoveServers
from coordd.server.leader.server_health import HealthWatch
from coordd.server.members.feature_levels import Levels
from coordd.types import ServerId
from tests.unit.server.builders import sid
from tests.unit.server.support import NodeHarness, member


class Cluster:
    """The leader's harness with its watch. Servers in `silent` answer nothing."""

    def __init__(self, directory: Path, servers: int, settings: Autopilot | None = None) -> None:
        self.harness = NodeHarness(directory, servers)
        self.harness.become_leader()
        if settings is not None:
            self.harness.node.propose(
                [encode_command(CommandHeader(1, 0, 0, 0), encode(SetAutopilot(settings)))], self.harness.now
            )
            self.harness.settle()
        self.watch = HealthWatch(self.harness.node, Levels(self.harness.node))

    def advance(self, seconds: float, *silent: ServerId) -> None:
        self.harness.links.unreachable = set(silent)
        for _ in range(int(seconds * 10)):
            self.harness.advance(0.1)
            self.watch.turn(self.harness.now)

    def silent_since(self, server: ServerId, seconds: float) -> None:
        """As if so much time had passed for it alone."""
        leading = self.harness.node.raft.replica.leading
        assert leading is not None
        leading.peers[server].contact -= seconds

    def join(self, name: str, *silent: ServerId) -> None:
        """Another server becomes a voter."""
        new = member(sid(name), voter=False)
        self.harness.node.change(
            ChangeRequested(AddServer(msgspec.structs.replace(new, promote=True), None)), self.harness.now
        )
        self.advance(5, *silent)
        assert any(one.id == new.id and one.voter for one in self.watch.report(self.harness.now).servers)

    def health(self) -> list[bool]:
        return [one.healthy for one in self.watch.report(self.harness.now).servers]

    def dead(self) -> ServerId | None:
        """Who is to be removed now."""
        return self.dead_at(self.harness.now)

    def dead_at(self, now: float) -> ServerId | None:
        changes = [one.change for one in self.watch.advice(now) if one.change is not None]
        assert all(isinstance(change, RemoveServers) for change in changes)
        return next((change.servers[0] for change in changes if isinstance(change, RemoveServers)), None)
