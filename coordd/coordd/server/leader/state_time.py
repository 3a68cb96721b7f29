"""The replicated time, which the leader writes into each command, because the state must be the
same on all servers, and so can't read a clock.

The time goes on from that of the last applied command, at the pace of the leader's monotonic clock.
It approaches the leader's wall clock by at most one percent: if that is 60 s ahead, it takes 100
minutes to catch up. So one wrong clock can neither stop the time nor make it jump. It is in
nanoseconds and never decreases.

A cluster that was founded while a clock was wrong, or had no leader for long, may be days away from
the true date. `Calendar` says which dates are over all the same.
"""

_SLEW = 0.01
_STEP_SECONDS = 0.001
"""Least step of the time. Within one step, all commands get the same time."""
DOUBTED_SECONDS = 60.0
"""Difference between replicated time and clocks from which on dates follow the clocks."""
_JUMP_SECONDS = 1.0
"""A clock that changes its distance to the replicated time by this much between two looks was set."""


class StateTime:
    """The replicated time during one term. `now` is monotonic, `wall` Unix time, in seconds."""

    def __init__(self, applied: int, since: float, wall: float) -> None:
        # Terms share no time, or this term's clock offset would apply to the last write of the previous one.
        # A new cluster begins with the wall clock of its first leader.
        self._last = applied + 1 if applied else int(wall * 1e9)
        self._since = since

    def at(self, now: float, wall: float) -> int:
        """Return the time for a command that is proposed now."""
        if now - self._since < _STEP_SECONDS:
            return self._last
        passed = int((now - self._since) * 1e9)
        self._since = now
        behind = int(wall * 1e9) - (self._last + passed)
        maximum = int(passed * _SLEW)
        self._last += passed + max(-maximum, min(maximum, behind))
        return self._last


class Calendar:
    """Says which dates are over, such as the ends of tokens, during one term of a leader. The
    replicated time tells that while it agrees with the clocks, and the clocks if they differ by
    more than a minute. For the first minute both must agree: a host may set its clock some time
    after its start."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._lag = 0.0
        self.lag = 0.0
        """By how many seconds the replicated time is behind the clocks, once that is sure, or 0."""

    def today(self, time: int, wall: float) -> int:
        """Return the date for something new, such as a token: `time`, or what the clocks show if they
        differ by more than a minute. `over` explains the parameters."""
        clocks = int(wall * 1e9)
        return time if abs(clocks - time) <= DOUBTED_SECONDS * 1e9 else clocks

    def over(self, time: int, now: float, wall: float) -> int:
        """Return the date up to which all dates are over. `time` is the replicated time, `wall`
        what most servers' clocks show."""
        lag, before = wall - time / 1e9, self._lag
        self._lag = lag
        if abs(lag) <= DOUBTED_SECONDS:
            self._since, self.lag = None, 0.0
            return time
        if self._since is None or abs(lag - before) > _JUMP_SECONDS:
            self._since = now
        self.lag = lag if now - self._since >= DOUBTED_SECONDS else 0.0
        return int(wall * 1e9) if self.lag else min(time, int(wall * 1e9))
