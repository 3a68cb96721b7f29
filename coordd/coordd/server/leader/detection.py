"""Timing of the failure detectors: a clock that stops under overload, and the heartbeat interval.
No I/O.

A server that is behind on its requests can't distinguish a dead agent from one whose heartbeat is
still queued. Marking the node as failed would change services and add to the load. So the timers of
nodes, sessions and clients run on a `DetectorClock`:

    age of the backlog    up to 0.5 s    up to 20 s    longer
    speed of the clock    1              0             1/4

The backlog consists of the unread requests in the socket, and the renewals and heartbeats in any
queue of the server. Other requests that were read ahead don't count (`requests/inbox.py`).

The clock never runs faster than real time, so nothing expires early. It keeps running under
permanent overload, so a dead node is still detected, and a dead holder's lock is still released.
The 20 s are an allowance that refills gradually, so an overload with short breaks can't slow the
clock below a quarter of its speed either.
"""

import math

from coordd.messages import levels
from coordd.server.settings import ClientSettings

GRACE_S = 0.5
"""A backlog of up to this age is ordinary queueing."""
_MAX_PAUSE_S = 20.0 - GRACE_S
_OVERLOADED_SPEED = 1 / 4
_REFILL_RATE = 1 / _OVERLOADED_SPEED - 1
"""Seconds of pause that each second without a backlog earns."""
_MAX_STEP_S = 0.2
"""An overloaded server reads the clock on every tick. After a longer gap the process was suspended."""

_SMALL_FLEET_RATE = 500
"""Heartbeats per second in the cluster, as long as three of them fit the configured timeout."""
_LARGE_FLEET_RATE = 2_000
"""Heartbeats per second in the cluster above which the timeout grows too."""
_INTERVALS_PER_TIMEOUT = 3
_MAX_INTERVAL_S = 60.0
"""Agents never wait longer."""


class DetectorClock:
    """Monotonic seconds, without most of the time during which the server was behind."""

    def __init__(self) -> None:
        self._caught_up_at = self._read_at = -math.inf
        self._paused = 0.0
        self._allowance = _MAX_PAUSE_S
        """Seconds for which the clock may still stop completely."""

    def read(self, now: float) -> float:
        """Return the detectors' time. It equals `now` until the server first falls behind."""
        if now > self._read_at:
            late = now - max(self._read_at, self._caught_up_at + GRACE_S) if self.is_behind(now) else 0.0
            allowance = min(_MAX_PAUSE_S, self._allowance + (now - self._read_at - late) * _REFILL_RATE)
            stopped = min(late, allowance)
            self._allowance = allowance - stopped
            self._paused += late - min(late - stopped, _MAX_STEP_S) * _OVERLOADED_SPEED
            self._read_at = now
        return self._read_at - self._paused

    def caught_up(self, now: float, waiting_since: float = math.inf) -> None:
        """Record that no renewal or heartbeat is waiting, except those that arrived from
        `waiting_since` on."""
        self.read(now)
        self._caught_up_at = max(self._caught_up_at, min(now, waiting_since))

    def is_behind(self, now: float) -> bool:
        return GRACE_S < now - self._caught_up_at < math.inf


def heartbeat_interval(settings: ClientSettings, agents: int, feature_level: int) -> float:
    """Return the seconds between an agent's heartbeats in a fleet of this size."""
    within_timeout = min(agents / _SMALL_FLEET_RATE, settings.heartbeat_timeout_ms / 1000 / _INTERVALS_PER_TIMEOUT)
    beyond_timeout = agents / _LARGE_FLEET_RATE if feature_level >= levels.GROWING_HEARTBEAT_TIMEOUT else 0.0
    return min(max(settings.heartbeat_interval_ms / 1000, within_timeout, beyond_timeout), _MAX_INTERVAL_S)


class HeartbeatTimeout:
    """The heartbeat timeout that fits the intervals which agents were given.

    Servers may have different settings, and a fleet may shrink while agents wait. So the longest
    interval counts until the agents that got it are overdue.
    """

    def __init__(self) -> None:
        self._interval = self._valid_until = 0.0

    def granted(self, interval: float, now: float) -> None:
        """Record that some server gives agents this interval."""
        if interval >= self._interval or now >= self._valid_until:
            self._interval = min(interval, _MAX_INTERVAL_S)
            self._valid_until = now + _INTERVALS_PER_TIMEOUT * self._interval

    def seconds(self, settings: ClientSettings) -> float:
        configured = settings.heartbeat_timeout_ms / 1000
        if self._interval <= settings.heartbeat_interval_ms / 1000:
            return configured
        return max(configured, _INTERVALS_PER_TIMEOUT * self._interval)
