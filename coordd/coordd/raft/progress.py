"""What a leader knows about one follower (etcd's Progress).

    PROBE      the leader doesn't know where the logs agree: one append at a time
    REPLICATE  entries are sent without waiting for answers, as many as the window allows
    SNAPSHOT   the follower needs compacted entries: nothing is sent until it has the snapshot

Invariant: 0 <= match < next.
"""

import math
from dataclasses import dataclass
from enum import StrEnum

from coordd.messages.peer import Absent
from coordd.raft.flow_control import Window
from coordd.types import End, Index, ServerId

FULL = -1
"""The priority of a server whose disk is full, below any setting."""
BAD_LINK = -2
"""The priority of a server whose link is in doubt (`priority.py`)."""


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """The replication progress of one follower. Mutable. It lasts as long as the leadership and the
    follower's membership."""

    peer: ServerId
    session: int
    """Id of this replication session. Responses from another session are ignored (rule 43)."""
    next: Index
    """The next entry to send."""
    contact: float
    """Monotonic time of the last response; initially the time when tracking started."""
    window: Window
    """Limits in-flight appends in REPLICATE."""
    match: Index = 0
    """Up to here everything is durable at the follower and equals the leader's log."""
    state: ProgressState = ProgressState.PROBE
    boot: int = 0
    """The follower's boot id, or 0 before its first answer."""
    boot_round: int = 0
    """The last heartbeat round before the first answer of that boot."""
    earlier_boot_at: float = -math.inf
    """When an earlier boot last answered a later round. It runs on another host, with a copy of the
    data directory."""
    probe_sent: bool = False
    """Whether a probe is in flight. The next probe waits for a heartbeat response."""
    reading: bool = False
    """Whether its next entries are being read from the disk."""
    commit_sent: Index = 0
    """The commit index last sent to the follower."""
    acked_round: int = 0
    """The last heartbeat round that the follower acked in its current boot."""
    promise: float = 0.0
    """The lease granted with that ack: seconds during which the follower votes for no other
    server."""
    priority: int = 0
    """The priority that the follower reported. Until then the leader's own, which is neutral."""
    is_backing_off: bool = False
    """Whether its link has recently cost it the leadership (rule 114)."""
    has_exited: bool = False
    """Whether its connection closed too soon after a response to have timed out, and is still closed."""
    end: End = (0, 0)
    """The follower's acked (term, index) as of the last heartbeat, under this leader or an earlier
    one."""
    before: Absent | None = None
    """An earlier leader's record of the follower while it was unresponsive."""
    acked_before_restart: End = (0, 0)
    """The highest (term, index) that the follower acked in earlier boots."""
    resyncing: bool = False
    """Whether the follower has lost acked entries. If so, its `match` does not count (rule 111)."""
    forgotten: int = 0
    """The number of acked entries missing from the follower's log when the loss was detected."""
    complete_boot: int = 0
    """The boot in which the follower reported a complete log. It can only lack entries that this
    leader has."""
    stateless: bool = False
    """Whether its state is lost, so that it can't lead."""
    departing_since: float | None = None
    """When the follower was removed. It is tracked a while longer, so that it learns of its removal
    (rule 68)."""
    catch_up_target: Index = 0
    """The last index of the current catch-up round (thesis 4.2.1)."""
    catch_up_since: float = 0.0
    caught_up: bool = False
    """Whether the last round took less than an election timeout."""

    @property
    def full(self) -> bool:
        """Return whether the follower's disk is full. Writes that depend on it must not be
        started."""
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
        """Record an ack up to `index`. Return whether `match` advanced."""
        self.window.acknowledged(index, now)
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def count_round(self, last: Index, now: float, election_timeout: float) -> None:
        """Time the current catch-up round. If a round is short, the entries appended during it take
        even less time (thesis 4.2.1)."""
        if self.match >= self.catch_up_target:
            self.caught_up = now - self.catch_up_since < election_timeout
            self.catch_up_target, self.catch_up_since = last, now
        elif now - self.catch_up_since >= election_timeout:
            self.caught_up = False
