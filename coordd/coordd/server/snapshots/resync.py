"""Replaces a corrupt state with a snapshot from the leader.

Raft's guarantees rest on the log; the state is only derived from it. So the server keeps voting,
accepting entries and counting towards commits. It does nothing that needs a state: serving clients,
leading, building snapshots or compacting.

It requests a snapshot from the leader until one arrives. If its log contains the snapshot's index,
the file simply becomes the state. Otherwise the core replaces log and state, as for any lagging
follower.
"""

from coordd.messages.peer import StateWanted
from coordd.raft.output import SendSnapshot
from coordd.raft.replica import Replica
from coordd.server.peers.links import PeerLinks
from coordd.server.runtime.small_writes import SmallWrites
from coordd.server.snapshots.transfer import Snapshots
from coordd.storage.writer import CompactLog
from coordd.types import Base, Configuration, ServerId, SnapshotMeta

_REQUEST_INTERVAL = 1.0
"""Seconds between snapshot requests."""


class Resync:
    """The resync of one server's corrupt state. Owned by the node."""

    def __init__(self, replica: Replica, links: PeerLinks, snapshots: Snapshots, writer: SmallWrites) -> None:
        self._replica = replica
        self._links = links
        self._snapshots = snapshots
        self._writer = writer
        self._asked_at = float("-inf")
        self.lost = False
        """Whether there is no state."""
        self.adopting: SnapshotMeta | None = None
        """The snapshot that is replacing the lost state while the log is kept, or None."""

    def run_once(self, now: float) -> None:
        """Request a snapshot from the leader while the state is lost. Call about ten times a
        second."""
        leader, me = self._replica.leader, self._replica.me
        if not self._waits or leader is None or leader == me or now - self._asked_at < _REQUEST_INTERVAL:
            return
        self._asked_at = now
        self._links.send(StateWanted(me, leader, self._replica.log.base_index))

    def wanted(self, message: StateWanted, now: float) -> None:
        """Send a snapshot to a follower that has lost its state but not its log."""
        leading = self._replica.leading
        progress = leading.peers.get(message.sender) if leading is not None and not self.lost else None
        if progress is not None:
            order = SendSnapshot(message.sender, progress.session, self._replica.term, message.at_least)
            self._snapshots.send(order, now)

    def can_adopt(self, snapshot: SnapshotMeta) -> bool:
        """Return whether this snapshot can replace the lost state while the log is kept. The log
        must contain its index, with the same term."""
        log = self._replica.log
        known = log.base_index <= snapshot.index <= log.durable and log.term(snapshot.index) == snapshot.term
        return self._waits and known

    @property
    def _waits(self) -> bool:
        return self.lost and self.adopting is None and not self._replica.installing

    def adopt(self, snapshot: SnapshotMeta) -> None:
        """Make the snapshot the state file, by durably changing only the file name stored in
        raft.db."""
        log = self._replica.log
        at, configuration = self._replica.configuration_at(log.base_index)
        self.adopting = snapshot
        base = Base(log.base_index, log.base_term, 0, configuration, at, self._snapshots.adopt(snapshot))
        self._writer.submit(CompactLog(base))

    def done(self) -> None:
        """Record that the state has been restored."""
        self.lost, self.adopting = False, None


def has_other_voter(configuration: Configuration | None, me: ServerId) -> bool:
    """Return whether another voter could provide a state."""
    return configuration is not None and any(member.voter and member.id != me for member in configuration.members)
