"""Adaptive election timeout (after Dynatune). Pure.

A timeout tuned for one rack causes endless elections across continents, and one tuned for a WAN
slows failover in a rack. So the timeout is measured, between a configured floor and ceiling:

- The leader measures the heartbeat RTT to a quorum, and its own disk latency. With an RTT of 40 ms
  it announces 10 x 40 = 400 ms to its followers.
- A follower uses the maximum of the announced timeout, its floor, and the timeout that its own disk
  needs. Here that is 400 ms, although 300 ms is configured.
- The announced timeout rises immediately. It falls only after 30 s of lower measurements.
- A disk stall counts for five to ten minutes, even if too few writes follow to displace its samples.
- A vote that arrives too late shows a candidate that its timer was too short. It waits longer until
  it hears from a leader.

A leader with a bad link announces a long timeout too, so the followers also judge it by a limit of
their own (`replacement.py`).

Safety depends on none of this. Leases use only the floor, and leader stickiness lasts for the
announced timeout, never less than the floor (rules 25, 59). A slow local disk lengthens only the
local timer, because the other servers don't know about it (rule 16).

Invariant: floor <= ignore_votes_for <= election_timeout <= ceiling. Times are monotonic seconds.
"""

import math
from collections import deque
from collections.abc import Collection

_TRIPS = 10
"""A campaign takes four trips. Ten leave room for slower ones."""
_SYNCS = 5
_STEPS = 4
"""Timeouts are rounded up to quarters of the floor, so that they don't change with every sample."""
_ROUNDING = 1e-6
_FALL_AFTER = 30.0
_LATE_VOTE_FACTOR = 1.5
_TRIPS_KEPT, _MIN_TRIPS = 16, 4
_TYPICAL = 0.75
_WRITES_KEPT = 200
_MIN_WRITES = 20
"""Fewer samples are not meaningful. With up to 100 samples the slowest one counts: an election
costs a server only a write or two, and a slow disk should not need fifty elections before its
timeout adapts."""
_UPDATE_EVERY = 8
_STALL_EXPIRES_AFTER = 300.0


class Timing:
    """The measured timeouts of one server, whatever its role. Mutable."""

    def __init__(self, floor: float, ceiling: float, interval: float) -> None:
        """`interval` is the time between heartbeats. A ceiling below the floor counts as the floor."""
        self._floor = floor
        self._ceiling = max(floor, ceiling)
        self._interval = interval
        self.election_timeout = floor
        """The present election timeout."""
        self.ignore_votes_for = floor
        """The duration of leader stickiness."""
        self.late_after = floor + 2 * interval
        """The age at which the leader's echo is late (`lateness.py`). No leader influences it."""
        self._announced = floor
        """The timeout last announced by a leader. A new leader starts from this value."""
        self._is_saturated = False
        self._lower_since: float | None = None
        self._lower_peak = floor
        """The highest target timeout since the target fell below `_announced`."""
        self._late_vote_timeout = 0.0
        self._trips: deque[float] = deque(maxlen=_TRIPS_KEPT)
        self._trip_due = float("-inf")
        self._in_flight: deque[tuple[int, float]] = deque()
        """(sequence, when it was handed over) of each write that is not yet durable."""
        self._disk_free_at = float("-inf")
        self._writes: deque[tuple[float, float]] = deque(maxlen=_WRITES_KEPT)
        """(when it became durable, latency) of the last batches."""
        self._expiry_due = math.inf
        self._write_count = 0
        self._disk_timeout = 0.0

    # --- --- local disk ---------------------------------------------------------------------------------------------------

    def handed_over(self, sequence: int, now: float) -> None:
        self._in_flight.append((sequence, now))

    def durable(self, sequence: int, now: float) -> None:
        """Sample the latency of a batch of writes, excluding the time it waited for the previous
        batch."""
        began = None
        while self._in_flight and self._in_flight[0][0] <= sequence:
            _, at = self._in_flight.popleft()
            began = at if began is None else began
        if began is None:
            return
        self._writes.append((now, now - max(began, self._disk_free_at)))
        self._disk_free_at = now
        self._write_count += 1
        if self._write_count % _UPDATE_EVERY == 0 and len(self._writes) >= _MIN_WRITES:
            self._update_disk_timeout(now)

    def expire_stalls(self, now: float) -> None:
        if now >= self._expiry_due:
            self._update_disk_timeout(now)

    def _update_disk_timeout(self, now: float) -> None:
        latencies = [latency for _, latency in self._writes]
        if now - self._writes[0][0] >= _STALL_EXPIRES_AFTER:
            # Old samples are capped at the median and not dropped, so that an idle, slow disk keeps its timeout.
            median = _quantile(latencies, 0.5)
            latencies = [
                latency if now - at < _STALL_EXPIRES_AFTER else min(latency, median) for at, latency in self._writes
            ]
        self._disk_timeout = _SYNCS * _quantile(latencies, 0.99)
        self._expiry_due = now + _STALL_EXPIRES_AFTER
        # A leader pauses while its disk is stalled (rule 99), and its disk may be as slow as this one.
        self.late_after = max(self._floor, min(self._ceiling, self._disk_timeout) / 2) + 2 * self._interval
        self._decide()

    # --- the network --------------------------------------------------------------------------------------------------

    def became_leader(self) -> None:
        self._trips.clear()
        self._lower_since = None

    def confirmed(self, trip: float, now: float) -> None:
        """Record that a quorum acked a heartbeat after `trip` seconds. Samples are rate-limited,
        because reads can trigger many heartbeats."""
        if now >= self._trip_due:
            self._trip_due = now + self._interval / 2
            self._trips.append(trip)

    def announce(self, now: float, *, is_saturated: bool = False) -> float:
        """Return the timeout to announce in the next heartbeat. A saturated leader needs the ceiling
        (`saturation.py`)."""
        self._is_saturated = is_saturated
        self.expire_stalls(now)
        wanted = self._disk_timeout
        if len(self._trips) >= _MIN_TRIPS:
            self._late_vote_timeout = 0.0
            wanted = max(wanted, _TRIPS * _quantile(self._trips, _TYPICAL))
        wanted = self._round_and_clamp(wanted)
        if wanted >= self._announced:
            self._announced, self._lower_since = wanted, None
        elif self._lower_since is None:
            self._lower_since, self._lower_peak = now, wanted
        else:
            self._lower_peak = max(self._lower_peak, wanted)
            if now - self._lower_since >= _FALL_AFTER:
                self._announced, self._lower_since = self._lower_peak, None
        self._decide()
        return self.ignore_votes_for

    def heard_leader(self, announced: float) -> None:
        """Adopt the timeout that the leader announced; 0 means none."""
        self._late_vote_timeout, self._is_saturated = 0.0, False
        if announced:
            self._announced = self._round_and_clamp(announced)
        self._decide()

    def late_vote(self, after: float) -> None:
        """Record a vote that arrived `after` seconds into a campaign that had already timed out."""
        self._late_vote_timeout = max(self._late_vote_timeout, _LATE_VOTE_FACTOR * after)
        self._decide()

    # --- --- resulting timeouts -------------------------------------------------------------------------------------------

    def _decide(self) -> None:
        self.ignore_votes_for = announced = self._ceiling if self._is_saturated else self._announced
        self.election_timeout = self._round_and_clamp(max(announced, self._disk_timeout, self._late_vote_timeout))

    def _round_and_clamp(self, wanted: float) -> float:
        step = self._floor / _STEPS
        steps = math.ceil(min(self._ceiling, wanted) / step - _ROUNDING)
        return min(self._ceiling, max(self._floor, steps * step))


def _quantile(values: Collection[float], share: float) -> float:
    """Return the given quantile of the values (nearest rank)."""
    return sorted(values)[math.ceil(share * len(values)) - 1]
