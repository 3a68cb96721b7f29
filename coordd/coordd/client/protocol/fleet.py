"""How an agent's client adapts to the size of the fleet, which heartbeat replies report. No I/O.

Other clients send no heartbeats. They count as a fleet of 0, which changes nothing.
"""

import random

from coordd.messages.client import HeartbeatAck

_FULL_RATE_AGENTS = 2_500
"""Up to this many agents, periodic requests have their normal interval."""
_MAX_SLOWDOWN = 8.0
_RECONNECTS_PER_SECOND = 2_000
"""The window for reconnects is thus no longer than a heartbeat interval."""
_MAX_RECONNECT_S = 10.0
_REBALANCE_S = 30.0
_TOLERATED_SHARE, _TOLERATED_AGENTS = 1.2, 20
"""A server may have this multiple of an even share, and this many agents more."""


def slowdown(agents: int) -> float:
    """Return the factor for the intervals of periodic requests, which keeps their total rate constant."""
    return min(max(1.0, agents / _FULL_RATE_AGENTS), _MAX_SLOWDOWN)


class Fleet:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._agents = 0
        self._rebalance_at: float | None = None

    def observe(self, reply: HeartbeatAck) -> None:
        self._agents = reply.agents

    @property
    def slowdown(self) -> float:
        return slowdown(self._agents)

    @property
    def reconnect_window(self) -> float:
        """Seconds over which the fleet spreads its reconnects."""
        return min(self._agents / _RECONNECTS_PER_SECOND, _MAX_RECONNECT_S)

    def reconnect_delay(self) -> float:
        return self._rng.uniform(0.0, self.reconnect_window) if self._agents else 0.0

    def is_rebalance_due(self, now: float) -> bool:
        """Return True about every 30 s, unless the fleet is too small to overload a server."""
        if self._agents <= _TOLERATED_AGENTS or (self._rebalance_at is not None and now < self._rebalance_at):
            return False
        is_due = self._rebalance_at is not None
        self._rebalance_at = now + _REBALANCE_S * self._rng.uniform(0.5, 1.5)
        return is_due

    def should_leave(self, local_agents: int, servers: int) -> bool:
        """Decide at random whether to leave a server with `local_agents`, so that about its excess
        leaves. `servers` is the number of reachable servers."""
        share = self._agents / max(servers, 1)
        if local_agents <= _TOLERATED_SHARE * share + _TOLERATED_AGENTS:
            return False
        return self._rng.random() < 1 - share / local_agents
