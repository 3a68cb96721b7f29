"""What a leader knows about one follower (etcd's Progress).

    PROBE      the leader doesn't know where the logs agree: one append at a time
    REPLICATE  entries are sent without waiting for answers, as many as the window allows
    SNAPSHOT   the follower needs compacted entries: nothing is sent until it has the snapshot

Invariant: 0 <= match < next.
"""

from dataclasses import dataclass
from enum import StrEnum

from coordd.messages.peer import Absent
from coordd.raft.flow_control import Window
from coordd.types import End, Index, ServerId

FULL = -1
"""The priority of a server whose disk is full, below any setting."""


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """The progress of one follower. Mutable. It lives while its leader leads and the follower is a
    member."""

    peer: ServerId
    session: int
    """Number of this replication session. Answers of another one are ignored (rule 43)."""
    next: Index
    """The next entry to send."""
    contact: float
    """When the last answer came, in monotonic seconds. At first the beginning of leadership."""
    window: Window
    """Limits what may be on its way in REPLICATE."""
    match: Index = 0
    """Up to here everything is durable at the follower and equals the leader's log."""
    state: ProgressState = ProgressState.PROBE
    boot: int = 0
    """The follower's boot id, or 0 before its first answer."""
    probe_sent: bool = False
    """Whether a probe is on its way. The next one waits for an answer to a heartbeat."""
    reading: bool = False
    """Whether its next entries are being read from the disk."""
    commit_sent: Index = 0
    """The commit index that it was told last."""
    acked_round: int = 0
    """The last heartbeat that it has answered in its present life."""
    promise: float = 0.0
    """For how many seconds after that answer it votes for nobody else."""
    priority: int = 0
    """The priority that the follower has told. Before that the leader's own, which prefers nobody."""
    preferred_since: float | None = None
    """Since when it could take over and has a higher priority than the leader."""
    end: End = (0, 0)
    """The end of what the follower had acknowledged at the last heartbeat, to this leader or to one
    before."""
    before: Absent | None = None
    """What an earlier leader knew of the follower when it was silent."""
    owed: End = (0, 0)
    """The end of what earlier lives of the follower have acknowledged to this leader."""
    refilling: bool = False
    """Whether its disk has lost entries. Its `match` counts for nothing then (rule 111)."""
    forgotten: int = 0
    """How many entries its disk lacked of those that it had acknowledged, when that was noticed."""
    whole_boot: int = 0
    """The life in which the follower said that it lacks nothing. It can only lack entries that this
    leader has."""
    stateless: bool = False
    """Whether its state is lost, so that it can't lead."""
    departing_since: float | None = None
    """When it left the configuration. It stays here for a while, to hear of that (rule 68)."""
    catch_up_target: Index = 0
    """Where the present round of catching up ends (thesis 4.2.1)."""
    catch_up_since: float = 0.0
    caught_up: bool = False
    """Whether the last round took less than an election timeout."""

    @property
    def full(self) -> bool:
        """Return whether its disk is full. Writes that need this follower must not be begun."""
        return self.priority == FULL

    def probe(self) -> None:
        """Send one append at a time again, after a rejection, a lost connection or a restart."""
        self.state = ProgressState.PROBE
        self.next = self.match + 1
        self.probe_sent = False
        self.window.clear()

    def replicate(self) -> None:
        """Stream entries, because the logs agree up to `match`."""
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1
        self.probe_sent = False
        self.window.clear()

    def await_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self.caught_up = False
        self.window.clear()

    def acknowledged(self, index: Index, now: float) -> bool:
        """Note that the follower holds everything up to `index`. Returns whether that is news."""
        self.window.acknowledged(index, now)
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def count_round(self, last: Index, now: float, election_timeout: float) -> None:
        """Measure how long the follower takes to reach the end of the log. If that was quick, the
        entries that came meanwhile take even less (thesis 4.2.1)."""
        if self.match >= self.catch_up_target:
            self.caught_up = now - self.catch_up_since < election_timeout
            self.catch_up_target, self.catch_up_since = last, now
        elif now - self.catch_up_since >= election_timeout:
            self.caught_up = False
