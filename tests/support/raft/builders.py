"""Short constructors for Raft messages, for tests in which the peers of one real server exist only as messages."""

from collections.abc import Iterable, Sequence

from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from coordd.types import Index, LogSlice, SnapshotMeta, Term
from tests.support.raft.cluster import RaftCluster, configuration, make_slice, sid

SESSION = 7
"""The replication session of leaders that exist only as messages."""
BOOT = 1
"""The boot number of followers that have never restarted."""


def append(
    term: Term,
    sender: str,
    receiver: str,
    previous: tuple[Index, Term] = (0, 0),
    terms: Sequence[Term] = (),
    commit: Index = 0,
) -> AppendEntries:
    """Return an append of entries with these terms after `previous`, which is (index, term). Without terms it is a probe."""
    index, previous_term = previous
    entries = make_slice(index + 1, terms) if terms else LogSlice(index + 1, [], ())
    return AppendEntries(term, sid(sender), sid(receiver), SESSION, index, previous_term, commit, entries)


def heartbeat(term: Term, sender: str, receiver: str, commit: Index = 0, number: int = 1) -> Heartbeat:
    return Heartbeat(term, sid(sender), sid(receiver), SESSION, commit, number, heard_in=BOOT)


def install(term: Term, sender: str, receiver: str, snapshot: SnapshotMeta) -> InstallSnapshot:
    return InstallSnapshot(term, sid(sender), sid(receiver), SESSION, snapshot)


def vote_request(
    term: Term,
    sender: str,
    receiver: str,
    last: tuple[Index, Term] = (0, 0),
    *,
    pre: bool = False,
    transfer: bool = False,
) -> RequestVote:
    """Return a vote request of a candidate whose log ends with `last`, which is (index, term)."""
    return RequestVote(term, sid(sender), sid(receiver), *last, pre, transfer)


def vote_granted(term: Term, sender: str, receiver: str, *, pre: bool = False) -> VoteResponse:
    return VoteResponse(term, sid(sender), sid(receiver), True, pre)


def vote_refused(term: Term, sender: str, receiver: str, *, pre: bool = False) -> VoteResponse:
    return VoteResponse(term, sid(sender), sid(receiver), False, pre)


def timeout_now(term: Term, sender: str, receiver: str) -> TimeoutNow:
    return TimeoutNow(term, sid(sender), sid(receiver))


def accepted(
    cluster: RaftCluster,
    leader: str,
    peer: str,
    index: Index,
    *,
    boot: int = BOOT,
    session: int = 0,
    refilling: bool = False,
) -> AppendResponse:
    """Return the peer's acknowledgement of everything up to `index`, in the leader's current session."""
    server = cluster[leader]
    session = session or server.progress(peer).session
    if peer in cluster.servers:
        cluster[peer].trusted = False
    return AppendResponse(server.replica.term, sid(peer), server.id, session, boot, index, refilling=refilling)


def ack(cluster: RaftCluster, peers: Iterable[str], index: Index) -> None:
    """Deliver an acknowledgement of `index` from each of these peers to the leader a."""
    for peer in peers:
        cluster.receive(accepted(cluster, "a", peer, index))


def confirm_round(cluster: RaftCluster, peers: Iterable[str], number: int | None = None) -> None:
    """Deliver a heartbeat response from each of these peers to the leader a, by default for its newest round."""
    for peer in peers:
        cluster.receive(
            heartbeat_response(cluster, "a", peer, cluster["a"].leading.round if number is None else number)
        )


def snapshot(index: Index, term: Term = 1, voters: str = "abc") -> SnapshotMeta:
    return SnapshotMeta(index, term, 0, configuration(voters), 0, 1, "digest")


def rejected(cluster: RaftCluster, leader: str, peer: str, at: Index, hint: tuple[Index, Term]) -> AppendResponse:
    """Return the peer's rejection of the entry `at`. `hint` is the peer's last entry whose term is not higher."""
    server = cluster[leader]
    session = server.progress(peer).session
    return AppendResponse(server.replica.term, sid(peer), server.id, session, BOOT, hint[0], at, hint[1])


def heartbeat_response(
    cluster: RaftCluster,
    leader: str,
    peer: str,
    number: int,
    *,
    boot: int = BOOT,
    promise: float = 0.3,
    priority: int = 0,
) -> HeartbeatResponse:
    server = cluster[leader]
    session = server.progress(peer).session
    return HeartbeatResponse(server.replica.term, sid(peer), server.id, session, boot, number, promise, priority)
