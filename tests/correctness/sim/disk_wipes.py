"""Disk wipes in runs with `--admit`, where the leader lets a server with an empty disk rejoin.

A disk is wiped only if every configuration that may be in force has a quorum without it. All acknowledged writes
must then survive, whatever other faults occur.
"""

from typing import TYPE_CHECKING

from coordd.messages import levels
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.peer import Hello
from coordd.types import Member, ServerId
from tests.correctness.sim.checkers.ledger import is_quorum
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.server import VirtualServer

if TYPE_CHECKING:
    from tests.correctness.sim.simulation import Simulation


SILENT_S = 1.0
"""Replaces the 10 s after which a server's previous ID counts as lost. Simulated leaders rarely last that long."""


class DiskWipes:
    """Wipes disks, and sends the wiped servers' join requests, as `server/bootstrap/join.py` does."""

    def __init__(self, sim: Simulation, rng: SeededRandom) -> None:
        self._sim = sim
        self._env = sim.env
        self._rng = rng
        self.over = False
        self._new: dict[str, ServerId] = {}
        """The newest identity of each host whose disk was wiped."""
        self._admitted: set[ServerId] = set()
        """The new IDs that have become voters."""
        if sim.env.options.admit:
            self._env.counts["disks replaced"] = 0

    def begin(self) -> None:
        self._env.schedule.after(2.0, self._next)
        self._env.schedule.after(1.0, self._send_join_requests)

    def is_rejoining(self, server: VirtualServer) -> bool:
        """Return whether this server has its current ID because its disk was wiped."""
        return self._new.get(server.name) == server.id

    def _next(self) -> None:
        if self.over:
            return
        victims = [server for server in self._sim.members() if server.up and self._is_dispensable(server)]
        if victims:
            victim = self._rng.choice(victims)
            victim.crash()
            self._new[victim.name] = victim.wipe()
            self._env.counts["disks wiped"] += 1
            self._env.record(victim.name, "emptied", victim.id)
            victim.start()
        self._env.schedule.after(self._rng.expovariate(1.0) * 4.0 + 1.0, self._next)

    def _is_dispensable(self, victim: VirtualServer) -> bool:
        rest = {server.id for server in self._sim.servers.values() if server is not victim}
        return all(is_quorum(configuration, rest) for configuration in self._sim.possible_configurations())

    def _send_join_requests(self) -> None:
        if self.over:
            return
        configuration = self._sim.configuration()
        for name, identity in self._new.items():
            server = self._sim.servers[name]
            if identity in configuration.voters and identity not in self._admitted:
                self._admitted.add(identity)
                self._env.counts["disks replaced"] += 1
            if not server.up or server.paused or configuration.member(identity) is not None:
                continue
            key = (name + identity.rpartition("#")[2] + "0" * 40)[:40]
            own = server.node.configuration
            request = JoinRequest(
                Member(identity, f"{name}:1", f"{name}:2", key, voter=True),
                own.cluster_id if own else "",
                1,
                levels.SUPPORTED,
            )
            hello = Hello(name, identity, 1, "sim", "", 0, level=levels.SUPPORTED)
            for other in self._sim.servers.values():
                if other.up and other is not server and self._env.network.connected(name, other.name):
                    other.act(other.incarnation, other.greeted, request, hello)
        self._env.schedule.after(0.3, self._send_join_requests)
