"""A follower's measurement of its leader's link (rule 113). Pure.

Each heartbeat echoes the follower's newest response that has reached the leader (`freshness.py`).
The echo's age includes every queue and retransmission in both directions, and keeps growing while
nothing arrives. It is *late* from 420 ms on: the minimum election timeout plus two heartbeat
intervals. While it is late, the follower takes a sample every interval, and keeps a score:

- A sample adds one interval. A follower that was suspended takes only one sample afterwards.
- Time without a late echo subtracts an eighth of its length, so intermittent loss adds up.
- Entries that arrive meanwhile subtract a second per 64 KiB: that link is busy, not bad.

The lateness *lasts* while the score exceeds three minimum election timeouts.

Replication loads only the leader's uplink, so a busy leader looks worse than its followers even if
all links are equal. So replacements are damped. The next one waits for ten minutes, and for as long
as the successors are late too.
"""

import math
from collections import defaultdict, deque

from coordd.types import ServerId, Term

_LASTING_TIMEOUTS, _MAX_SCORE_TIMEOUTS, _MAX_CREDIT_TIMEOUTS = 3, 5, 5
_DECAY = 1 / 8
_BUSY_BYTES_PER_S = 64 * 1024
_FASTER = 4
"""How many times faster than the leader's echo a follower must answer a poll."""
_FAST_ANSWERS = 3
"""Fast answers to the last four polls that are required. On a lossy network one may be luck."""
_DAMPING_S = 600.0
_PROBATION_S = 30.0
"""A replacement has helped once no leader has been late for this long."""


class Lateness:
    """The lateness of the current leader. Mutable. Times are monotonic seconds."""

    def __init__(self, floor: float, interval: float) -> None:
        """`floor` is the minimum election timeout, and `interval` the time between heartbeats."""
        self._floor, self._interval = floor, interval
        self.term: Term = 0
        self.due = math.inf
        """When to call `sample`, unless a newer echo arrives."""
        self.lasts_until = -math.inf
        self.echoed_at = -math.inf
        """The time of the echoed response, or of the term's first heartbeat if there is none."""
        self._score = 0.0
        self._sampled_at = -math.inf
        self._sampled_bytes = 0
        self._fast_answers: defaultdict[ServerId, deque[float]] = defaultdict(deque)
        self._replaced_term: Term = 0
        self._damped_until = self._probation_until = -math.inf

    def heard(self, term: Term, echoed_at: float, late_after: float, now: float) -> None:
        """Record a heartbeat of the leader."""
        if term != self.term:
            self.term, self.echoed_at, self.due = term, now, now + late_after
            self._forget()
        elif echoed_at > self.echoed_at:
            self.echoed_at = echoed_at
            self.due = max(self.due, echoed_at + late_after)

    def sample(self, appended_bytes: int, now: float) -> None:
        """Record that the echo is late. `appended_bytes` counts all entries received so far."""
        prompt_s = max(0.0, now - self._sampled_at - self._interval)
        score = math.copysign(max(0.0, abs(self._score) - _DECAY * prompt_s), self._score) + self._interval
        if prompt_s < _LASTING_TIMEOUTS * self._floor:  # earlier entries say nothing about the link's present state
            score -= (appended_bytes - self._sampled_bytes) / _BUSY_BYTES_PER_S
        self._score = max(-_MAX_CREDIT_TIMEOUTS * self._floor, min(score, _MAX_SCORE_TIMEOUTS * self._floor))
        self._sampled_at, self._sampled_bytes, self.due = now, appended_bytes, now + self._interval
        self.lasts_until = now + (self._score - _LASTING_TIMEOUTS * self._floor) / _DECAY
        if now < min(self.lasts_until, self._probation_until):
            self.extend_probation(now)

    def extend_probation(self, now: float) -> None:
        self._probation_until = now + _PROBATION_S

    def answered(self, peer: ServerId, round_trip: float, now: float) -> None:
        """Record that another follower finds the leader late too."""
        if _FASTER * round_trip < now - self.echoed_at:
            answers = self._fast_answers[peer]
            answers.append(now)
            if len(answers) > _FAST_ANSWERS:
                answers.popleft()

    def agrees(self, peer: ServerId, now: float) -> bool:
        """Return whether a follower finds the leader late, and is much faster to reach."""
        answers = self._fast_answers.get(peer, ())
        return sum(now - at < (_FAST_ANSWERS + 1) * self._interval for at in answers) == _FAST_ANSWERS

    def is_damped(self, term: Term, now: float) -> bool:
        """Return whether the leader of this term must stay. A failed replacement may be repeated."""
        return term != self._replaced_term and now < max(self._damped_until, self._probation_until)

    def replaced(self, term: Term, now: float) -> None:
        self._replaced_term = term
        self._damped_until, self._probation_until = now + _DAMPING_S, now + _PROBATION_S
        self._forget()

    def _forget(self) -> None:
        self._score, self._sampled_at, self.lasts_until = 0.0, -math.inf, -math.inf
        self._fast_answers.clear()
