"""Measures clock skew between servers, for operators and for dates of expiry. Consensus does not
depend on wall clocks agreeing, so skew would otherwise go unnoticed.

Each heartbeat response carries the follower's wall-clock time. The leader compares these with its
own clock, and reports each server's skew in its heartbeats.
"""

import sys
import time
from collections import deque
from collections.abc import Callable, Collection
from statistics import median_low

import msgspec

from coordd.messages.peer import Heartbeat, HeartbeatResponse, RaftMessage
from coordd.raft.output import LogEvent
from coordd.raft.quorum import agreed
from coordd.raft.replica import Replica
from coordd.server.runtime.metrics import ServerMetrics
from coordd.types import ServerId

MAX_S = 5.0
"""The skew that triggers a warning. It includes message latency."""
_SAMPLES = 16
"""Samples kept per server. Only the least delayed one is used."""
_MIN_SAMPLES = 4
"""Samples that a new leader needs from each server before it reports skew."""


class Clocks:
    """One server's view of the clock skew in the cluster."""

    def __init__(
        self, observed: ServerMetrics, report: Callable[[LogEvent], None], wall: Callable[[], float] = time.time
    ) -> None:
        self._observed = observed
        self._report = report
        self.wall = wall
        """Returns the time of day, in seconds of the Unix epoch."""
        self._answers: dict[ServerId, deque[float]] = {}
        """Recent samples per follower: how many seconds its clock was ahead."""
        self._offsets: dict[ServerId, float] = {}
        """Each follower's last reported time minus this server's monotonic time. Unlike `_answers`, these stay
        valid when this server's clock is set."""

    def stamped(self, message: RaftMessage) -> RaftMessage:
        """Return the message with its clock field filled in."""
        if isinstance(message, HeartbeatResponse):
            return msgspec.structs.replace(message, wall=self.wall())
        if isinstance(message, Heartbeat):
            return msgspec.structs.replace(message, clock_ahead=self.ahead_of_others(message.receiver))
        return message

    def heard(self, message: RaftMessage, now: float = 0.0) -> None:
        if isinstance(message, HeartbeatResponse) and message.wall:
            answers = self._answers.setdefault(message.sender, deque(maxlen=_SAMPLES))
            answers.append(message.wall - self.wall())
            self._offsets[message.sender] = message.wall - now
            self._update_skew(self.ahead_of_others(message.receiver))
        elif isinstance(message, Heartbeat):
            self._answers.clear()  # another server leads now
            self._offsets.clear()
            self._update_skew(message.clock_ahead)

    def keep_only(self, members: Collection[ServerId]) -> None:
        for gone in self._answers.keys() - set(members):
            del self._answers[gone], self._offsets[gone]

    def of_quorum(self, replica: Replica, now: float, wall: float) -> tuple[int, int]:
        """Return the latest date that a quorum's clocks have reached, and the earliest that a quorum's clocks have
        not passed, in Unix nanoseconds. If only a minority is wrong, the true date lies between them. Both are 0
        until a quorum has responded to this leader."""
        dates = {peer: int((now + offset) * 1e9) for peer, offset in self._offsets.items()}
        dates[replica.me] = int(wall * 1e9)
        reached = agreed(replica.voter_sets, lambda server: dates.get(server, 0))
        not_passed = -agreed(replica.voter_sets, lambda server: -dates.get(server, sys.maxsize))
        return reached, not_passed if reached else 0

    def ahead_of_others(self, server: ServerId) -> float | None:
        """Return how many seconds a server's clock is ahead of the median, or None if unknown. Skew
        below the threshold counts as 0."""
        if not self._answers or any(len(answers) < _MIN_SAMPLES for answers in self._answers.values()):
            return None
        clocks = {peer: max(answers) for peer, answers in self._answers.items()}
        ahead = clocks.get(server, 0.0) - median_low([0.0, *clocks.values()])
        return ahead if abs(ahead) >= MAX_S else 0.0

    def _update_skew(self, ahead: float | None) -> None:
        if ahead is None:
            return
        before, self._observed.clock_ahead_seconds = self._observed.clock_ahead_seconds, ahead
        if bool(ahead) is not bool(before):
            self._report(LogEvent("clock is wrong" if ahead else "clock is right again", {"ahead_s": round(ahead, 1)}))
