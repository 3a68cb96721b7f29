"""Cluster bootstrap under faults: servers start late, are killed during writes, and lose messages.

Runs with `--bootstrap` begin this way. In all other runs each voter is given the initial configuration.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.messages.bootstrap import BootstrapEnvelope, BootstrapMessage, BootstrapReply
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.server.members.server_discovery import misses_leader
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, server_name
from tests.correctness.sim.checkers.violation import check
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.server import VirtualServer

if TYPE_CHECKING:
    from tests.correctness.sim.simulation import Simulation


TICK_S = 0.5
MAX_START_DELAY_S = 4.0


class KilledError(Exception):
    """The process is killed in the middle of a write."""


class Bootstrap:
    """Drives each server's `BootstrapParticipant`, as `server/bootstrap/driver.py` does in the daemon."""

    def __init__(self, sim: Simulation, members: tuple[Member, ...], rng: SeededRandom) -> None:
        self._sim = sim
        self._env = sim.env
        self._members = {member.name: member for member in members}
        self._rng = rng
        self._records = {name: BootstrapRecord() for name in self._members}
        """The record on each server's disk."""
        self._participants: dict[tuple[str, int], BootstrapParticipant] = {}
        """Keyed by server name and incarnation."""
        self.configuration: Configuration | None = None
        """The first configuration that any server has stored."""
        self.calm = False

    def begin(self) -> None:
        for name in self._members:
            self._env.schedule.after(self._rng.choice([0.0, self._rng.uniform(0, MAX_START_DELAY_S)]), self._tick, name)

    def _tick(self, name: str) -> None:
        server = self._sim.servers[name]
        if not server.up and not server.refused:
            server.start()
        elif server.up and misses_leader(server.node.raft.replica, server.now()):
            self._run_step(server, lambda participant: participant.run_once())
        self._env.schedule.after(TICK_S * self._rng.uniform(0.8, 1.2), self._tick, name)

    def deliver(self, name: str, message: object) -> bool:
        """Deliver a message if it belongs to the bootstrap, and return whether it does."""
        server = self._sim.servers.get(name)
        if not isinstance(message, BootstrapEnvelope) or server is None:
            return False
        if server.up and not server.paused:
            self._run_step(server, lambda participant: self._receive(participant, name, message))
        return True

    def _receive(
        self, participant: BootstrapParticipant, name: str, envelope: BootstrapEnvelope
    ) -> list[tuple[str, BootstrapMessage]]:
        sender = server_name(envelope.sender)
        if not isinstance(envelope.message, BootstrapMessage):
            return participant.answered(sender, envelope.message)
        if (reply := participant.heard(envelope.message)) is not None:
            self._send(name, sender, reply)
        return []

    def _send(self, name: str, to: str, message: BootstrapMessage | BootstrapReply) -> None:
        self._env.network.send(name, to, BootstrapEnvelope(self._members[name].id, message))

    def _run_step(
        self, server: VirtualServer, step: Callable[[BootstrapParticipant], list[tuple[str, BootstrapMessage]]]
    ) -> None:
        participant = self._participants.setdefault((server.name, server.incarnation), self._new_participant(server))
        try:
            outgoing = step(participant)
        except KilledError:
            self._env.counts["killed during bootstrap"] += 1
            server.crash()
            return
        for to, message in outgoing:
            self._send(server.name, to, message)
        if server.node.configuration is None and participant.configuration is not None:
            server.bootstrap(participant.configuration, self._sim.initial_level)

    def _new_participant(self, server: VirtualServer) -> BootstrapParticipant:
        def write(record: BootstrapRecord) -> None:
            is_killed = not self.calm and self._rng.happens(0.15)
            if not is_killed or self._rng.happens(0.5):
                self._records[server.name] = record
                self._check_configuration(record.configuration)
            if is_killed:
                raise KilledError

        participant = BootstrapParticipant(
            me=self._members[server.name],
            cluster_name="sim",
            names=list(self._members),
            record=self._records[server.name],
            write=write,
            cluster_id=lambda: server.node.configuration.cluster_id if server.node.configuration else "",
            draw_id=lambda: f"{self._rng.getrandbits(128):032x}",
        )
        participant.wanted = True
        return participant

    def _check_configuration(self, configuration: Configuration | None) -> None:
        if configuration is not None:
            self.configuration = self.configuration or configuration
            check(configuration == self.configuration, 0, "two clusters were bootstrapped")
            check(len(configuration.members) == len(self._members), 0, "the initial configuration lacks a server")
