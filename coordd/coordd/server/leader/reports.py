"""Exchange status reports between the root cluster's servers (`messages/reports.py`).

Each server reports to every other one once a second. So every server knows the round-trip times
between all servers, their recent failures, the status of the Raft groups and the recent leader
moves, and a new leader continues where the last one stopped. None of this is replicated state.

A round-trip time is the minimum of the last 30 samples, because a busy CPU only adds delay. A peer
has failed if it has restarted, or was silent for ten seconds while this server had a leader.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from coordd.messages import levels
from coordd.messages.reports import ClusterStatus, LeaderMove, ServerCondition, ServerReport
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.leader.group_voters import newest_status
from coordd.types import server_name

MEMORY_S = 3600.0
"""How long failures and leader moves are remembered."""
_INTERVAL_S = 1.0
_FRESH_S = 3.0
_SILENT_S = 10.0
_MIN_SAMPLES, _MAX_SAMPLES = 10, 30
_MAX_FAILURES = 16
_MAX_MOVES = 64


@dataclass(slots=True)
class _Peer:
    report: ServerReport
    received_at: float
    is_down: bool = False
    """Whether its present silence has been counted as a failure."""
    round_trips: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_SAMPLES))
    failed_at: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_FAILURES))


class Reports:
    """The reports of one root server and its peers."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self.local_groups: Callable[[float], tuple[ClusterStatus, ...]] = lambda now: ()
        """Returns the status of the group servers on this host."""
        self.moves: dict[LeaderMove, float] = {}
        """The time of each recent leader move."""
        self._node = node
        self._links = deps.links
        self._me = deps.me
        self._peers: dict[str, _Peer] = {}
        self._send_at = 0.0
        self._ticked_at = self._connected_since = -math.inf

    def tick(self, now: float) -> None:
        """Send this server's report if it is due."""
        if now < self._send_at:
            return
        self._send_at = now + _INTERVAL_S
        names = {member.name for member in self._node.members}
        self._peers = {name: peer for name, peer in self._peers.items() if name in names}
        self._count_silences(now)
        self._forget_moves(now)
        self._send(now)

    def receive(self, report: ServerReport, now: float) -> None:
        peer = self._peers.setdefault(server_name(report.sender), _Peer(report, now))
        if (report.sender, report.boot) != (peer.report.sender, peer.report.boot) and not peer.is_down:
            peer.failed_at.append(now)
        peer.report, peer.received_at, peer.is_down = report, now, False
        if report.echo and 0 <= now - report.echo < _SILENT_S:  # else it echoes an earlier boot's clock
            peer.round_trips.append(now - report.echo)
        for move, age in report.moves[:_MAX_MOVES]:
            if 0 <= age < MEMORY_S - _SILENT_S:  # the margin keeps an expired move from returning
                self.moves.setdefault(move, now - age)

    def announce(self, move: LeaderMove, now: float) -> None:
        """Record a leader move, and report it immediately."""
        self.moves[move] = now
        self._send(now)

    def conditions(self, now: float) -> dict[str, ServerCondition]:
        """Return the condition of this server and of the peers that have reported recently."""
        fresh = {name: peer for name, peer in self._peers.items() if now - peer.received_at < _FRESH_S}
        return {name: peer.report.condition for name, peer in fresh.items()} | {server_name(self._me): self._own(now)}

    def groups(self, now: float) -> list[ClusterStatus]:
        """Return the status of each Raft group that has been bootstrapped."""
        machine = self._node.machine
        if not machine.has_groups:
            return []
        reached = {row.name for row, _ in machine.datacenters() if row.cluster_id}
        statuses = [status for condition in self.conditions(now).values() for status in condition.groups]
        return [newest_status(row.name, statuses) for row in machine.groups() if row.name in reached]

    def _own(self, now: float) -> ServerCondition:
        peers = self._peers.items()
        return ServerCondition(
            bool(self._node.observed.disk_slow_seconds),
            {name: min(peer.round_trips) for name, peer in peers if len(peer.round_trips) >= _MIN_SAMPLES},
            {name: sum(now - at < MEMORY_S for at in peer.failed_at) for name, peer in peers if peer.failed_at},
            self.local_groups(now),
        )

    def _count_silences(self, now: float) -> None:
        age = self._node.age(now)
        if age is None or max(age, now - self._ticked_at) > _FRESH_S:
            self._connected_since = now  # this server may be the one that was cut off or suspended
        self._ticked_at = now
        for peer in self._peers.values():
            if not peer.is_down and now - max(peer.received_at, self._connected_since) >= _SILENT_S:
                peer.is_down = True
                peer.failed_at.append(now)

    def _forget_moves(self, now: float) -> None:
        recent = sorted((item for item in self.moves.items() if now - item[1] < MEMORY_S), key=lambda m: m[1])
        self.moves = dict(recent[-_MAX_MOVES:])

    def _send(self, now: float) -> None:
        receivers = [member for member in self._node.members if member.id != self._me]
        if not receivers or self._node.machine.feature_level < levels.LEADER_REPORTS:
            return
        boot, condition = self._node.raft.replica.boot, self._own(now)
        moves = tuple((move, now - at) for move, at in self.moves.items())
        for member in receivers:
            peer = self._peers.get(member.name)
            is_fresh = peer is not None and now - peer.received_at < _FRESH_S
            echo = peer.report.sent_at + now - peer.received_at if peer is not None and is_fresh else 0.0
            self._links.send(ServerReport(self._me, member.id, boot, now, echo, condition, moves))
