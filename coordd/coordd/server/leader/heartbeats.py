"""Forward agents' heartbeats to the leader in batches.

Heartbeats are never saved for a later leader, which would mistake a dead node for a live one.

A follower acknowledges a heartbeat before it forwards it, so it needs evidence that its messages
arrive (`Node.reaches_leader`). Without evidence it rejects the heartbeat, and the agent repeats it
at another server at once. Heartbeats that were acknowledged in the second before may be lost. So
the leader hears from an agent after at most two intervals and that second: 4.3 s at the longest
interval that a timeout of 5 s allows. On a slow network older evidence counts too, and the follower
makes up for its age by halving the interval.

A follower that is behind on its requests reports that, and the leader pauses its node timers.
"""

import math
from random import Random

from coordd.errors import BusyError, NoLeaderError
from coordd.messages.client import AgentBeat
from coordd.messages.coordinate import ORIGIN, moved
from coordd.messages.peer import AgentHeartbeats
from coordd.server.consensus.node import Node
from coordd.server.consensus.role import ECHO_S
from coordd.server.deps import Deps
from coordd.server.leader.duties import LeaderDuties
from coordd.types import ServerId

_SAMPLE_S = 0.02
"""Minimum interval between two updates of a server's coordinate."""


class Position:
    """The network coordinate of one server, from the round trips that agents measure to it."""

    def __init__(self, me: ServerId) -> None:
        self.coordinate = ORIGIN
        self._me = me
        self._uniform = Random(me).uniform  # noqa: S311  a direction, no secret
        self._sample_at = -math.inf

    def sample(self, heartbeat: AgentBeat, now: float) -> None:
        """Call `heard` at a limited rate. A large fleet sends far more round trips than a coordinate needs."""
        if now >= self._sample_at and heartbeat.measured_server == self._me:
            self._sample_at = now + _SAMPLE_S
            self.heard(heartbeat)

    def heard(self, heartbeat: AgentBeat) -> None:
        if heartbeat.coordinate is not None and heartbeat.measured_server == self._me:
            self.coordinate = moved(self.coordinate, heartbeat.coordinate, heartbeat.round_trip_us / 1e6, self._uniform)


_MAX_NODES = 16_384
"""Maximum nodes per message."""


class HeartbeatRelay:
    """Batches and forwards the heartbeats that one server receives."""

    def __init__(self, node: Node, deps: Deps, duties: LeaderDuties) -> None:
        self._node = node
        self._duties = duties
        self._send = deps.links.send
        self._clock = deps.clock
        self._nodes: set[str] = set()
        self._cut_off = False
        """Whether the last message could not be sent."""
        self.local_agents = 0
        """How many agents sent their heartbeats to this server during the last interval."""
        self._counted: set[str] = set()
        self._count_at = 0.0

    def heard(self, node: str) -> int:
        """Record a heartbeat of this node's agent, and return the milliseconds until its next one.
        Raises: NoLeaderError, BusyError."""
        self._counted.add(node)
        now, interval_ms = self._clock(), self._duties.heartbeat_interval_ms
        if self._node.leading:
            self._duties.heartbeat(node, now)
            return interval_ms
        if self._node.raft.replica.leader is None:
            raise NoLeaderError("this server knows no leader to forward the heartbeat to: try another server")
        if len(self._nodes) >= _MAX_NODES:
            raise BusyError("this server has too many heartbeats to forward: try another server")
        self._nodes.add(node)  # even if it is rejected: the link may only be slow, and the agent may have no other
        if self._cut_off or not self._node.reaches_leader(now):
            raise NoLeaderError("this server can't reach the leader to forward the heartbeat: try another server")
        return interval_ms if self._node.echo_age(now) < ECHO_S else interval_ms // 2

    def taken(self, heartbeats: AgentHeartbeats, now: float) -> None:
        """Handle heartbeats that another server has passed on to this leader."""
        self._duties.relayed(heartbeats, now)

    def run_once(self) -> None:
        """Send the collected heartbeats to the leader. To be called about ten times a second."""
        now, interval_ms = self._clock(), self._duties.heartbeat_interval_ms
        if now >= self._count_at:
            self._count_at = now + interval_ms / 1000
            self.local_agents, self._counted = len(self._counted), set()
        nodes, self._nodes = tuple(sorted(self._nodes)), set()
        replica, behind = self._node.raft.replica, self._duties.is_behind(now)
        if (nodes or behind) and replica.leader is not None and replica.leader != replica.me:
            self._cut_off = not self._send(AgentHeartbeats(replica.me, replica.leader, nodes, interval_ms, behind))
