"""Bounds the staleness of a follower's commit index (rule 63). Pure.

A stale read reports its age, so a follower must know how old its commit index is. It can't measure
from the arrival of a heartbeat, which may have been delayed. It measures from its own earlier
response, which the heartbeat echoes:

    at 1,000 ms   the follower answers heartbeat 7
    at 1,060 ms   the leader, which has that answer, sends heartbeat 8: "commit index 42, heard 7"
    at 3,000 ms   the follower reads heartbeat 8, because its process was paused

Heartbeat 8 was sent after the response to heartbeat 7, so everything committed before 1,000 ms has
an index of at most 42. A leader without a valid lease also sends the time since its leadership was
last confirmed. Responses from an earlier boot of this server prove nothing.

The echo also shows that this server's messages reached the leader at 1,000 ms (`echoed_at`).

Invariants: `at` never decreases. No entry committed anywhere before `at` has an index above
`commit`.
"""

from collections import deque

from coordd.messages.peer import Heartbeat
from coordd.types import Index, Term

_MIN_SPACING = 0.05
"""Minimum seconds between recorded responses, except the newest. Reads can trigger heartbeats so
often that hundreds are in flight to a distant follower."""
_ANSWERS_KEPT = 64
"""With 50 ms between them, a heartbeat and the answer that it names may be three seconds apart."""


class Freshness:
    """The latest known commit index, and the time at which it was current. Mutable."""

    def __init__(self) -> None:
        self.commit: Index = 0
        self.at = float("-inf")
        """Monotonic seconds of this server."""
        self.echoed_at = float("-inf")
        """When this server sent the newest response that the leader of `term` has echoed."""
        self.term: Term = 0
        """The term of the last heartbeat."""
        self._answers: deque[tuple[int, float]] = deque(maxlen=_ANSWERS_KEPT)
        """(heartbeat round, response time), ascending. The newest response is always included."""

    def heard(self, message: Heartbeat, boot: int, now: float) -> None:
        """Record a heartbeat from the current leader, which is answered in the same step. `boot` is
        this server's boot id."""
        answers = self._answers
        if message.term != self.term:
            self.term, self.echoed_at = message.term, float("-inf")
            answers.clear()
        if message.heard_in == boot:
            while len(answers) > 1 and answers[1][0] <= message.heard:
                answers.popleft()
            if answers and answers[0][0] <= message.heard:
                self.echoed_at = answers[0][1]
                vouched = self.echoed_at - message.unsure
                if message.leader_commit and vouched > self.at:
                    self.at, self.commit = vouched, max(self.commit, message.leader_commit)
        if not answers or answers[-1][0] < message.round:
            if len(answers) > 1 and answers[-1][1] - answers[-2][1] < _MIN_SPACING:
                answers.pop()
            answers.append((message.round, now))
