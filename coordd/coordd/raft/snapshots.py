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
    CompactionAsked,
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
    """Ask the follower whether it has installed the snapshot, since its own acknowledgement may be
    lost."""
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
    if not r.installing and not _superfluous(r, message.snapshot, message.sender, message.session):
        r.out.expect_snapshot = (message.sender, message.session, message.term, message.snapshot)


def received(r: Replica, event: SnapshotReceived) -> None:
    """Install a complete snapshot, unless the log has caught up meanwhile. The leader's term does
    not matter, because everything in a snapshot is committed."""
    if r.installing or r.leading is not None or _superfluous(r, event.snapshot, event.leader, event.session):
        return
    r.installing = True
    r.install_for = (event.leader, event.session)
    r.out.install_snapshot = event.snapshot
    r.log_event("snapshot", index=event.snapshot.index)


def _superfluous(r: Replica, snapshot: SnapshotMeta, leader: ServerId, session: int) -> bool:
    if snapshot.index > r.log.commit:
        if r.log.term(snapshot.index) != snapshot.term:
            return False
        r.log.commit = snapshot.index  # the log has it all: keep the entries behind it
    _acknowledge(r, leader, session, r.log.commit)
    return True


def installed(r: Replica, event: SnapshotInstalled) -> None:
    """Begin log and state at the snapshot. Its members count, whatever the old log said (rule 73)."""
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
    """Tell the leader of this term how far the log reaches. Any other server is told nothing: an
    answer under a newer term would depose it."""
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


def streamed_behind(r: Replica, now: float) -> list[Index]:
    """Return the position of each follower that answers. The leader's log is cut behind them only
    if it grows too long."""
    peers = r.leading.peers.values() if r.leading else ()
    return [
        progress.match if progress.state is ProgressState.REPLICATE else progress.next - 1
        for progress in peers
        if now - progress.contact < r.election_timeout
    ]


def asked(r: Replica, event: CompactionAsked) -> None:
    """Allow the log to be cut, up to what is applied and durable (rule 10)."""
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
