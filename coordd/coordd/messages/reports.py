"""Status reports, from which autopilot manages the root cluster and its Raft groups together.

    group server ── ClusterStatus ──► its parent ── ServerReport ──► every other root server
                 ◄─ RootView ────────

The first two use the pipe between the processes, and `ServerReport` the peer connections. All are
repeated at least once a second, so a lost one does no harm. Servers are identified by name, which
is the same in the root cluster and in the groups.
"""

from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.shapes import Row, Wire
from coordd.types import Index, ServerId, Term


class ClusterStatus(Wire, frozen=True, tag="cs"):
    """One server's view of its cluster. Only the leader fills in the fields after `voters`."""

    group: str
    """The name of the Raft group, or "" for the root cluster."""
    term: Term
    leader: str
    """The leader, or "" if none is known."""
    configuration_index: Index
    voters: tuple[str, ...]
    """The voters of the committed configuration, including the outgoing ones if it is joint."""
    healthy: tuple[str, ...] = ()
    """The healthy voters. Empty unless the sender is the leader."""
    priorities: dict[str, int] = {}
    """The priority of the leader, and of each voter that is able to take over now."""
    writes_per_second: float = 0.0
    servers: tuple[ServerElsewhere, ...] = ()
    """A group's client addresses, for the shard map."""


class RootView(Wire, frozen=True, tag="rv"):
    """Parent to group server: the root cluster's committed membership. Reply: `ClusterStatus`."""

    voters: tuple[str, ...]
    non_voters: tuple[str, ...]
    unreachable: tuple[str, ...]
    """The members to which the parent has no connection."""
    current_at: float
    """When this membership was last known to be current, by the host's monotonic clock."""
    transfer_to: str = ""
    """The server to which the group's leadership is to be transferred now, if any."""
    servers: tuple[ServerElsewhere, ...] = ()
    """The root cluster's client addresses."""
    feature_level: int = 0
    """The root cluster's active level. A group does not rise above it."""


class LeaderMove(Row, frozen=True):
    """A leadership transfer that autopilot or an operator has requested."""

    group: str
    """The name of the Raft group, or "" for the root cluster."""
    source: str
    target: str
    reason: str
    id: int = 0
    """Distinguishes moves that are otherwise equal."""


class ServerCondition(Row, frozen=True):
    """A root server's measurements."""

    has_slow_disk: bool = False
    round_trips: dict[str, float] = {}
    """The lowest recent round-trip time to each peer, in seconds."""
    failures: dict[str, int] = {}
    """How often each peer has restarted or fallen silent in the last hour."""
    groups: tuple[ClusterStatus, ...] = ()
    """The status of each group server on this host."""


class ServerReport(Wire, frozen=True, tag="sr"):
    """Root server to root server, from feature level 12."""

    sender: ServerId
    receiver: ServerId
    boot: int
    sent_at: float
    """The sender's monotonic clock."""
    echo: float
    """`sent_at` of the receiver's last report plus the time since that report arrived, or 0. The
    receiver subtracts this from its clock to get the round-trip time, as in NTP."""
    condition: ServerCondition
    moves: tuple[tuple[LeaderMove, float], ...] = ()
    """The recent moves that the sender knows of, each with its age in seconds."""
