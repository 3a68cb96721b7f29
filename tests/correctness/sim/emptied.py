"""Disks that are emptied while autopilot's setting `admit` is on, so that the leader takes their servers in anew.

`python -m tests.correctness.sim --admit` has such runs. A disk is lost only while every configuration that
may be in force keeps a majority of
others. All that was acknowledged must then survive, whatever else goes wrong.
"""

from typing import TYPE_CHECKING

from coordd.messages import levels
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.peer import Hello
from coordd.types import Member, ServerId
from tests.correctness.sim.checkers.ledger import majorities
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.server import Server

if TYPE_CHECKING:
    from tests.correctness.sim.world import World

__all__ = ["SILENT_SECONDS", "Emptied"]

SILENT_SECONDS = 1.0
"""In place of the ten after which an earlier life counts as lost: here leaders rarely last that long."""


class Emptied:
    """Empties disks, and greets leaders for servers that have none, as `server/bootstrap/join.py` does."""

    def __init__(self, world: "World", rng: Chance) -> None:
        self._world = world
        self._around = world.around
        self._rng = rng
        self.over = False
        self._new: dict[str, ServerId] = {}
        """The newest identity of each host whose disk was emptied."""
        self._admitted: set[ServerId] = set()
        """Those that have become voters."""
        if world.around.options.admit:
            self._around.counts["disks replaced"] = 0

    def begin(self) -> None:
        self._around.schedule.after(2.0, self._next)
        self._around.schedule.after(1.0, self._greet)

    def waits(self, server: Server) -> bool:
        """Whether this server is, or was, to be taken in."""
        return self._new.get(server.name) == server.id

    def _next(self) -> None:
        if self.over:
            return
        victims = [server for server in self._world.members() if server.up and self._is_dispensable(server)]
        if victims:
            victim = self._rng.choice(victims)
            victim.crash()
            self._new[victim.name] = victim.wipe()
            self._around.counts["disks emptied"] += 1
            self._around.say(victim.name, "emptied", victim.id)
            victim.start()
        self._around.schedule.after(self._rng.expovariate(1.0) * 4.0 + 1.0, self._next)

    def _is_dispensable(self, victim: Server) -> bool:
        rest = {server.id for server in self._world.servers.values() if server is not victim}
        return all(majorities(configuration, rest) for configuration in self._world.possible_configurations())

    def _greet(self) -> None:
        if self.over:
            return
        configuration = self._world.configuration()
        for name, identity in self._new.items():
            server = self._world.servers[name]
            if identity in configuration.voters and identity not in self._admitted:
                self._admitted.add(identity)
                self._around.counts["disks replaced"] += 1
            if not server.up or server.paused or configuration.member(identity) is not None:
                continue
            key = (name + identity.rpartition("#")[2] + "0" * 40)[:40]
            own = server.node.configuration
            here = JoinRequest(
                Member(identity, f"{name}:1", f"{name}:2", key, voter=True),
                own.cluster_id if own else "",
                1,
                levels.SUPPORTED,
            )
            hello = Hello(name, identity, 1, "sim", "", 0, level=levels.SUPPORTED)
            for other in self._world.servers.values():
                if other.up and other is not server and self._around.network.connected(name, other.name):
                    other.act(other.life, other.greeted, here, hello)
        self._around.schedule.after(0.3, self._greet)
