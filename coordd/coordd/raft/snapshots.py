"""Compaction and snapshots (thesis 5), as the core sees them: positions in the log, no bytes.

A leader whose log begins at entry 9,000 can't send entry 7,000 to a follower that was away:

1. The leader asks its driver to send a snapshot of the state at entry 9,000 or later. It sends the
   follower no entries meanwhile.
2. The follower's driver collects the file. Then the follower installs it: the snapshot takes the
   place of its state and of its whole log. Nothing else touches its log meanwhile (rule 80).
3. The follower acknowledges, for example, entry 9,500, and the leader streams entries from there on.

A snapshot that holds nothing new is acknowledged without being installed (rule 79).
"""

from coordd.messages.peer import AppendResponse, InstallSnapshot
from coordd.raft.events import (
    Compacted,
    CompactionRequested,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotReceived,
    SnapshotSent,
)
from coordd.raft.output import SendSnapshot
from coordd.raft.progress import Progress, ProgressState
from coordd.raft.replica import Replica
from coordd.types import Index, ServerId, SnapshotMeta

# --- leader -----------------------------------------------------------------------------------------------------------


def send(r: Replica, progress: Progress) -> None:
    progress.await_snapshot()
    r.out.send_snapshot.append(SendSnapshot(progress.peer, progress.session, r.term, r.log.base_index))
    r.log_event("snapshot needed", peer=progress.peer, next=progress.next, base=r.log.base_index)


def _awaited(r: Replica, peer: ServerId, session: int) -> Progress | None:
    progress = r.leading.peers.get(peer) if r.leading else None
    if progress is None or progress.session != session or progress.state is not ProgressState.SNAPSHOT:
        return None
    return progress


def sent(r: Replica, event: SnapshotSent) -> None:
    """Probe whether the follower has installed the snapshot, since its ack may be lost."""
    progress = _awaited(r, event.peer, event.session)
    if progress is not None:
        progress.probe()
        progress.next = max(progress.match, min(event.index, r.log.last)) + 1
        progress.probe_sent = True


def failed(r: Replica, event: SnapshotFailed) -> None:
    """Try again with the follower's next answer to a heartbeat (rule 82)."""
    progress = _awaited(r, event.peer, event.session)
    if progress is not None:
        progress.probe()
        progress.probe_sent = True


# --- follower ---------------------------------------------------------------------------------------------------------


def handle_install(r: Replica, message: InstallSnapshot, now: float) -> None:
    r.hear_leader(message.sender, now)
    if not r.installing and not _ack_if_redundant(r, message.snapshot, message.sender, message.session):
        r.out.expect_snapshot = (message.sender, message.session, message.term, message.snapshot)


def received(r: Replica, event: SnapshotReceived) -> None:
    """Install a complete snapshot, unless the log has caught up meanwhile. The leader's term does
    not matter, because everything in a snapshot is committed."""
    if r.installing or r.leading is not None or _ack_if_redundant(r, event.snapshot, event.leader, event.session):
        return
    r.installing = True
    r.install_for = (event.leader, event.session)
    r.out.install_snapshot = event.snapshot
    r.log_event("snapshot", index=event.snapshot.index)


def _ack_if_redundant(r: Replica, snapshot: SnapshotMeta, leader: ServerId, session: int) -> bool:
    if snapshot.index > r.log.commit:
        if r.log.term(snapshot.index) != snapshot.term:
            return False
        r.log.commit = snapshot.index  # the log already covers the snapshot: keep the later entries
    _acknowledge(r, leader, session, r.log.commit)
    return True


def installed(r: Replica, event: SnapshotInstalled) -> None:
    """Reset the log to the snapshot. The snapshot's configuration overrides any in the old log
    (rule 73)."""
    snapshot = event.snapshot
    r.log.reset(snapshot.index, snapshot.term)
    r.reported = snapshot.index
    r.configurations = [(snapshot.configuration_index, snapshot.configuration)]
    r.configurations_moved()
    r.installing = r.stateless = False
    if r.install_for is not None:
        _acknowledge(r, *r.install_for, snapshot.index)
    r.install_for = None
    r.log_event("snapshot installed", index=snapshot.index)


def _acknowledge(r: Replica, leader: ServerId, session: int, index: Index) -> None:
    """Ack `index` to the sender only if it is the current leader. Any other server would be deposed
    by a response with a newer term."""
    if leader == r.leader:
        r.send_after_persist(
            AppendResponse(
                r.term,
                r.me,
                leader,
                session,
                r.boot,
                index,
                refilling=r.lacks_acknowledged_entries(r.log.last, r.log.last_term),
            )
        )


# --- compaction -------------------------------------------------------------------------------------------------------


def follower_positions(r: Replica, now: float) -> list[Index]:
    """Return the log position of each responsive follower. The leader compacts past these only if
    its log grows too long."""
    peers = r.leading.peers.values() if r.leading else ()
    return [
        progress.match if progress.state is ProgressState.REPLICATE else progress.next - 1
        for progress in peers
        if now - progress.contact < r.election_timeout
    ]


def compaction_requested(r: Replica, event: CompactionRequested) -> None:
    """Allow compaction, but only of entries that are applied and durable (rule 10)."""
    safe = min(event.index, r.log.applied, r.log.durable)
    if safe > r.log.base_index and not r.installing:
        r.out.compact = safe


def compacted(r: Replica, event: Compacted) -> None:
    base = event.base
    if base.index <= r.log.base_index:
        return  # a snapshot was installed meanwhile
    at, _ = r.configuration_at(base.index)
    r.configurations = [pair for pair in r.configurations if pair[0] >= at]
    r.log.compacted(base.index, base.term)
