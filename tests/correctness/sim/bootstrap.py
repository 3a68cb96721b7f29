"""The founding of the cluster under faults: servers come late, are killed at each write, and lose messages.

`python -m tests.correctness.sim --founding` begins its runs so. All others begin with a cluster that one server was told to found.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.messages.bootstrap import BootstrapEnvelope, BootstrapMessage, BootstrapReply
from coordd.messages.peer import RequestVote
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.server.members.server_discovery import misses_leader
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, server_name
from tests.correctness.sim.checkers.violation import check
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.server import Server

if TYPE_CHECKING:
    from tests.correctness.sim.world import World

__all__ = ["Bootstrap"]

EVERY = 0.5
LATEST = 4.0
"""Seconds after which the last server comes."""


class KilledError(Exception):
    """A process ends in the middle of a write."""


class Bootstrap:
    """What `server/bootstrap/driver.py` is to the daemon."""

    def __init__(self, world: "World", members: tuple[Member, ...], rng: Chance) -> None:
        self._world = world
        self._around = world.around
        self._members = {member.name: member for member in members}
        self._rng = rng
        self._records = {name: BootstrapRecord() for name in self._members}
        """On disk."""
        self._talks: dict[tuple[str, int], BootstrapParticipant] = {}
        """By name and life."""
        self.configuration: Configuration | None = None
        """The first that somebody has acted on."""
        self.calm = False

    def begin(self) -> None:
        for name in self._members:
            self._around.schedule.after(self._rng.choice([0.0, self._rng.uniform(0, LATEST)]), self._turn, name)

    def _turn(self, name: str) -> None:
        server = self._world.servers[name]
        if not server.up and not server.refused:
            server.start()
        elif server.up and misses_leader(server.node.raft.replica, server.now()):
            self._guarded(server, lambda talk: talk.turn())
        self._around.schedule.after(EVERY * self._rng.uniform(0.8, 1.2), self._turn, name)

    def deliver(self, name: str, message: object) -> bool:
        """Take a message for this server. False: it is none of these."""
        server = self._world.servers.get(name)
        if isinstance(message, RequestVote):  # as in `PeerHandler`
            return server is not None and server.up and server.node.configuration is None
        if not isinstance(message, BootstrapEnvelope) or server is None:
            return False
        if server.up and not server.paused:
            self._guarded(server, lambda talk: self._hear(talk, name, message))
        return True

    def _hear(
        self, talk: BootstrapParticipant, name: str, note: BootstrapEnvelope
    ) -> list[tuple[str, BootstrapMessage]]:
        sender = server_name(note.sender)
        if not isinstance(note.message, BootstrapMessage):
            return talk.answered(sender, note.message)
        if (answer := talk.heard(note.message)) is not None:
            self._say(name, sender, answer)
        return []

    def _say(self, name: str, to: str, message: BootstrapMessage | BootstrapReply) -> None:
        self._around.network.send(name, to, BootstrapEnvelope(self._members[name].id, message))

    def _guarded(
        self, server: Server, step: Callable[[BootstrapParticipant], list[tuple[str, BootstrapMessage]]]
    ) -> None:
        talk = self._talks.setdefault((server.name, server.life), self._new_talk(server))
        try:
            said = step(talk)
        except KilledError:
            self._around.counts["killed while founding"] += 1
            server.crash()
            return
        for to, message in said:
            self._say(server.name, to, message)
        if server.node.configuration is None and talk.configuration is not None:
            server.found(talk.configuration)

    def _new_talk(self, server: Server) -> BootstrapParticipant:
        def write(record: BootstrapRecord) -> None:
            is_killed = not self.calm and self._rng.happens(0.15)
            if not is_killed or self._rng.happens(0.5):
                self._records[server.name] = record
                self._acted(record.configuration)
            if is_killed:
                raise KilledError

        talk = BootstrapParticipant(
            me=self._members[server.name],
            cluster_name="sim",
            names=list(self._members),
            record=self._records[server.name],
            write=write,
            cluster_id=lambda: server.node.configuration.cluster_id if server.node.configuration else "",
            draw_id=lambda: f"{self._rng.getrandbits(128):032x}",
        )
        talk.wanted = True
        return talk

    def _acted(self, configuration: Configuration | None) -> None:
        if configuration is not None:
            self.configuration = self.configuration or configuration
            check(configuration == self.configuration, 0, "two clusters were founded")
            check(
                len(configuration.members) == len(self._members), 0, "a cluster was founded without some of its servers"
            )
