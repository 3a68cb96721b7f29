"""Messages between servers: Raft's, and a few others.

Every Raft message names its term, sender and receiver. `session` identifies one replication stream
from a leader to a follower (rule 43). The leader picks a new number whenever it starts tracking a
follower, the follower echoes it, and the leader drops responses with an older one.
"""

from typing import TypeAlias

import msgspec

from coordd.messages.bootstrap import BootstrapEnvelope
from coordd.messages.levels import FIRST
from coordd.messages.reports import ServerReport
from coordd.types import End, Index, LogSlice, ServerId, SnapshotMeta, Term


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Base class of all messages of the consensus core. It only has fields."""

    term: Term
    sender: ServerId
    receiver: ServerId


class RequestVote(Message, frozen=True, tag="rv"):
    """Candidate to voter: vote for me. With `pre` set, it asks whether the voter would do so at
    `term`, and changes no term (thesis 9.6)."""

    last_index: Index
    last_term: Term
    pre: bool = False
    transfer: bool = False
    """Set for a leadership transfer, which overrides leader stickiness (rule 88)."""


class Absent(msgspec.Struct, frozen=True, array_like=True):
    """The leader's record of an unresponsive follower."""

    server: ServerId
    boot: int
    """The follower's last known boot counter."""
    end: End
    """The last log position that the follower acknowledged."""


class VoteResponse(Message, frozen=True, tag="vr"):
    """Voter to candidate. `pre` is repeated; a granted pre-vote has the request's term (rule 18)."""

    granted: bool
    pre: bool = False
    absent: tuple[Absent, ...] = ()
    """Sent with a vote: the previous leader's report on silent followers. The candidate may have
    restarted since."""


class AppendEntries(Message, frozen=True, tag="ae"):
    """Leader to follower: the entries after `previous_index`, or none to probe the follower's log."""

    session: int
    previous_index: Index
    previous_term: Term
    commit: Index
    """The leader's commit index. The follower uses it only up to the last entry that this message
    has verified (rule 35)."""
    slice: LogSlice
    notice: bool = False
    """Only `commit` is new. The leader does not wait for an answer, unless the logs differ."""


class AppendResponse(Message, frozen=True, tag="ar"):
    """Follower to leader. If accepted, everything up to `index` is durable at the follower and
    equals the leader's log. If rejected, (`index`, `hint_term`) is the follower's last entry whose
    term is not above that of the probe (rule 38). `rejected` is then the `previous_index` that did
    not match, by which the leader recognizes an outdated rejection."""

    session: int
    boot: int
    """The follower's boot counter. When it changes the leader probes again, because entries that
    were not synced may be gone."""
    index: Index
    rejected: Index | None = None
    hint_term: Term = 0
    refilling: bool = False
    """The follower lost acknowledged entries and is resyncing. Its responses don't count toward
    commits until it has them again (rule 111)."""


class Heartbeat(Message, frozen=True, tag="hb"):
    """Leader to follower. `commit` is never above what that follower has acknowledged (rule 36)."""

    session: int
    commit: Index
    round: int
    """Number of this round, which rises within a term. Answers confirm reads and the lease (rule
    55)."""
    leader_commit: Index = 0
    """The leader's own commit index, or 0 if it can't vouch for it. The follower uses it to
    estimate staleness, never to commit (rule 63)."""
    unsure: float = 0.0
    """For how many seconds before this message the leader can't prove that it is the only one; 0
    while it has its lease."""
    heard: int = 0
    """The newest round whose answer from this follower had arrived when this was sent. So this
    message was sent after that answer."""
    election_timeout: float = 0.0
    """The election timeout in seconds that the leader recommends from its measurements; 0 for
    none."""
    rank: int = 0
    """The number of priority levels above this follower's. Healthy voters at those levels campaign
    first."""
    heard_in: int = 0
    """The follower's `boot` when it responded to the round `heard`."""
    owed: End = (0, 0)
    """The last log position that earlier boots of the follower acknowledged to this leader. A
    follower restored from an older disk image can't otherwise know that it lost entries (rule
    111)."""
    absent: tuple[Absent, ...] = ()
    """Unresponsive followers, passed on because they may return under the next leader."""
    clock_ahead: float | None = None
    """How many seconds the follower's clock is ahead of those of the other servers, or 0. None if
    that is unknown (`server/consensus/clock_skew.py`)."""
    saturated: bool = False
    """Whether the leader's own appends may delay its heartbeats, as they did a predecessor's (rule
    115)."""


class HeartbeatResponse(Message, frozen=True, tag="hr"):
    """Follower to leader: it followed the leader of `term` when the heartbeat of `round` arrived."""

    session: int
    boot: int
    round: int
    promise: float = 0.0
    """For how many seconds after this answer the follower votes for no other server, even after a
    restart. Leases depend on this (rule 59)."""
    priority: int = 0
    """The follower's setting; -1 while its disk is full, or -2 while its link is in doubt (rule 114)."""
    stateless: bool = False
    """The follower has lost its state. It counts for commits, but can't lead without one."""
    wall: float = 0.0
    """The follower's wall clock in Unix seconds; 0 if not reported."""
    backing_off: bool = False
    """Whether the follower's link has recently cost it the leadership (rule 114)."""
    room: int | None = None
    """The disk space in bytes that the follower has for applying one entry; None if not reported."""
    volume: int = 0
    """The size in bytes of the follower's volume; 0 if not reported."""


class InstallSnapshot(Message, frozen=True, tag="is"):
    """Leader to follower: this snapshot will follow in chunks."""

    session: int
    snapshot: SnapshotMeta


class TimeoutNow(Message, frozen=True, tag="tn"):
    """Leader to its chosen successor: campaign at once (thesis 3.10)."""


class LeaderPoll(Message, frozen=True, tag="lp"):
    """Follower to the other followers: is the leader late for you too (rule 113)? Only those that
    agree respond."""

    sent_at: float
    """The sender's monotonic clock."""


class LeaderPollResponse(Message, frozen=True, tag="lr"):
    """Follower to follower: the leader is late here too."""

    sent_at: float
    """Copied from the poll."""


class ReplaceLeader(Message, frozen=True, tag="rl"):
    """Follower to the other followers: a quorum has agreed, so ignore this leader and elect another."""

    leader: ServerId


class ReadIndexRequest(Message, frozen=True, tag="rr"):
    """Follower to leader: confirm that you lead, and return the index for which a linearizable read
    must wait."""

    request: int


class ReadIndexResponse(Message, frozen=True, tag="ri"):
    """Leader to follower. `index` is None if the request must be repeated: leadership was lost, or
    the leader is not ready yet."""

    request: int
    index: Index | None


RaftMessage: TypeAlias = (
    AppendEntries
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | RequestVote
    | VoteResponse
    | InstallSnapshot
    | TimeoutNow
    | LeaderPoll
    | LeaderPollResponse
    | ReplaceLeader
    | ReadIndexRequest
    | ReadIndexResponse
)


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="he"):
    """The first message on every connection between servers, repeated until it is answered.
    Non-members may send nothing else. Bootstrap waits for one from each listed server, and adding a
    server waits for one from the new server."""

    name: str
    sender: ServerId
    boot: int
    cluster_name: str
    cluster_id: str
    """Empty while the sender belongs to no cluster."""
    last_index: Index
    answer: bool = False
    """Whether this is an answer, which is not answered again."""
    level: int = FIRST
    """The highest feature level that the sender supports (rule 95)."""
    raft_address: str = ""
    """The sender's Raft address; "" if not reported."""
    zone: str = ""
    """The sender's zone from its configuration file. Servers in one zone may fail together."""
    client_address: str = ""
    """The sender's client address; "" if not reported. With 0.0.0.0 only the port counts."""
    reached_at: str = ""
    """The numeric address at which the sender has reached the receiver for a second, or ""."""
    holds_upgrade: bool = False
    """Whether the sender keeps the feature level from rising."""
    bootstraps_alone: bool = False
    """Whether the sender would bootstrap a cluster by itself if its data directory were empty."""
    reserved: bool = False
    """Unused. Messages identify the later fields by their position."""
    join_port: int = 0
    """The number of the sender's join port; 0 if it has none."""
    reserved_too: bool = False
    """Unused. Servers of 0.10 set it, so it can't get a new meaning beside them."""


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag="sc"):
    """A piece of a snapshot file. It is sent on a connection only for snapshots (rule 104)."""

    term: Term
    sender: ServerId
    receiver: ServerId
    session: int
    snapshot: SnapshotMeta
    offset: int
    data: bytes


class SnapshotCredit(msgspec.Struct, frozen=True, array_like=True, tag="sk"):
    """Receiver to sender of a snapshot: `offset` bytes are stored, send up to `offset + window`."""

    term: Term
    sender: ServerId
    receiver: ServerId
    session: int
    digest: str
    offset: int
    window: int
    verifying: bool = False
    """The snapshot is stored and being verified. A final credit without this flag signals
    completion."""


class AgentHeartbeats(msgspec.Struct, frozen=True, array_like=True, tag="be"):
    """Follower to leader: the nodes whose agents sent heartbeats. Losing one is harmless, since
    another follows."""

    sender: ServerId
    receiver: ServerId
    nodes: tuple[str, ...]
    interval_ms: int = 0
    """The heartbeat interval that the sender gives to agents."""
    behind: bool = False
    """Whether the sender has a backlog of requests, in which more heartbeats may be waiting."""


class ForwardedRequest(msgspec.Struct, frozen=True, array_like=True, tag="qf"):
    """Follower to leader: the encoded request of a client that can't reach you."""

    sender: ServerId
    receiver: ServerId
    connection: bytes
    """The follower's id of the client's connection."""
    source: str
    """The client's host."""
    frame: bytes


class ForwardedReply(msgspec.Struct, frozen=True, array_like=True, tag="rf"):
    """Leader to follower: the encoded reply to a `ForwardedRequest`."""

    sender: ServerId
    receiver: ServerId
    connection: bytes
    request: int
    frame: bytes


class StateWanted(msgspec.Struct, frozen=True, array_like=True, tag="sw"):
    """Follower to leader: my state is damaged, but my log is complete. Send me a snapshot. This is
    repeated until one arrives."""

    sender: ServerId
    receiver: ServerId
    at_least: Index
    """The follower's log begins after this index, so it can't use an older snapshot."""


class StateDigest(msgspec.Struct, frozen=True, array_like=True, tag="sd"):
    """Voter to voter: the digest of the sender's state at an index that all voters compare."""

    sender: ServerId
    receiver: ServerId
    index: Index
    kind: str
    """How the digest was computed. Only digests of the same kind can be compared."""
    digest: bytes


PeerMessage: TypeAlias = (
    RaftMessage
    | AgentHeartbeats
    | BootstrapEnvelope
    | ForwardedReply
    | ForwardedRequest
    | Hello
    | ServerReport
    | SnapshotChunk
    | SnapshotCredit
    | StateDigest
    | StateWanted
)


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """The content of one frame. Messages of another cluster or version are refused before they
    reach the core (rule 76)."""

    version: int
    cluster_id: str
    """Empty only for Hello and BootstrapEnvelope."""
    message: PeerMessage
