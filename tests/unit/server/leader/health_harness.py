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
from tests.unit.server.support import World, member


class Cluster:
    """The leader's world with its watch. Servers in `silent` answer nothing."""

    def __init__(self, directory: Path, servers: int, settings: Autopilot | None = None) -> None:
        self.world = World(directory, servers)
        self.world.lead()
        if settings is not None:
            self.world.node.propose(
                [encode_command(CommandHeader(1, 0, 0, 0), encode(SetAutopilot(settings)))], self.world.now
            )
            self.world.settle()
        self.watch = HealthWatch(self.world.node, Levels(self.world.node))

    def pass_time(self, seconds: float, *silent: ServerId) -> None:
        self.world.wire.cut = set(silent)
        for _ in range(int(seconds * 10)):
            self.world.pass_time(0.1)
            self.watch.turn(self.world.now)

    def silent_since(self, server: ServerId, seconds: float) -> None:
        """As if so much time had passed for it alone."""
        leading = self.world.node.raft.replica.leading
        assert leading is not None
        leading.peers[server].contact -= seconds

    def join(self, name: str, *silent: ServerId) -> None:
        """Another server becomes a voter."""
        new = member(sid(name), voter=False)
        self.world.node.change(
            ChangeRequested(AddServer(msgspec.structs.replace(new, promote=True), None)), self.world.now
        )
        self.pass_time(5, *silent)
        assert any(one.id == new.id and one.voter for one in self.watch.report(self.world.now).servers)

    def health(self) -> list[bool]:
        return [one.healthy for one in self.watch.report(self.world.now).servers]

    def dead(self) -> ServerId | None:
        """Who is to be removed now."""
        return self.dead_at(self.world.now)

    def dead_at(self, now: float) -> ServerId | None:
        changes = [one.change for one in self.watch.advice(now) if one.change is not None]
        assert all(isinstance(change, RemoveServers) for change in changes)
        return next((change.servers[0] for change in changes if isinstance(change, RemoveServers)), None)
