"""Replicated time: the timestamp that the leader writes into each command, because a deterministic
state machine can't read a clock.

The time continues from the last applied command at the rate of the leader's monotonic clock. It
slews toward the leader's wall clock by at most one percent, so a 60 s offset takes 100 minutes to
close. One wrong clock can therefore neither stop the time nor make it jump. The time is in
nanoseconds and never decreases.

If a cluster was bootstrapped with a wrong clock, or was leaderless for long, its time may be off by
days. `Calendar` decides which dates have passed despite that.
"""

_SLEW = 0.01
_STEP_S = 0.001
"""Granularity of the time. All commands within one step get the same timestamp."""
DOUBTED_S = 60.0
"""Offset between replicated time and wall clocks above which dates follow the clocks."""
_JUMP_S = 1.0
"""If a clock's offset from the replicated time changes by this much between checks, the clock was
set."""


class StateTime:
    """The replicated time during one term. `now` is monotonic, `wall` Unix time, in seconds."""

    def __init__(self, applied: int, since: float, wall: float) -> None:
        # Terms share no time, or this term's clock offset would apply to the last write of the previous one.
        # A new cluster begins with the wall clock of its first leader.
        self._last = applied + 1 if applied else int(wall * 1e9)
        self._since = since
        self.steady_until = 0
        """The time does not catch up before this time, because that would shorten a lock's delay."""

    def at(self, now: float, wall: float) -> int:
        """Return the time for a command that is proposed now."""
        if now - self._since < _STEP_S:
            return self._last
        passed = int((now - self._since) * 1e9)
        self._since = now
        behind = int(wall * 1e9) - (self._last + passed)
        if self._last < self.steady_until:
            behind = min(behind, 0)
        maximum = int(passed * _SLEW)
        self._last += passed + max(-maximum, min(maximum, behind))
        return self._last


class Calendar:
    """Decides which dates, such as token expiry times, have passed during one leader's term.

    It uses the replicated time, or the wall clocks if they differ from it by more than a minute.
    During the first minute both must agree, because a host may set its clock some time after
    booting.
    """

    def __init__(self) -> None:
        self._since: float | None = None
        self._lag = 0.0
        self.lag = 0.0
        """By how many seconds the replicated time is behind the clocks, once that is sure, or 0."""

    def today(self, time: int, wall: float) -> int:
        """Return the date for something new, such as a token: `time`, or what the clocks show if they
        differ by more than a minute. `over` explains the parameters."""
        clocks = int(wall * 1e9)
        return time if abs(clocks - time) <= DOUBTED_S * 1e9 else clocks

    def over(self, time: int, now: float, wall: float) -> int:
        """Return the latest date that has definitely passed. `time` is the replicated time, and
        `wall` the time on the majority of the servers' clocks."""
        lag, before = wall - time / 1e9, self._lag
        self._lag = lag
        if abs(lag) <= DOUBTED_S:
            self._since, self.lag = None, 0.0
            return time
        if self._since is None or abs(lag - before) > _JUMP_S:
            self._since = now
        self.lag = lag if now - self._since >= DOUBTED_S else 0.0
        return int(wall * 1e9) if self.lag else min(time, int(wall * 1e9))
