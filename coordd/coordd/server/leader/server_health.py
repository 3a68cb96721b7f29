"""Monitor server health on the leader, for operators and autopilot.

`HealthWatch` observes the followers, `messages/server_health.py` judges the observations, and the
resulting statuses are written to the state. The leader measures how long a server has been healthy
only from the start of its own term.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from itertools import repeat
from typing import NamedTuple

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot
from coordd.messages.client import ClusterHealth, ServerHealth
from coordd.messages.diagnosis import problems_of
from coordd.messages.reports import RootView
from coordd.messages.server_health import (
    CURRENT_S,
    GetServerStatuses,
    Observation,
    Problem,
    ServerStatuses,
    SetServerStatus,
    find_problem,
    next_status,
)
from coordd.raft.progress import ProgressState
from coordd.server.consensus.node import Node
from coordd.server.leader.autopilot import MIN_SILENCE, REPLACED_S, Advice, Server, advise
from coordd.server.leader.group_voters import follow_root
from coordd.server.leader.zones import zone_warnings
from coordd.server.members.feature_levels import Levels
from coordd.server.runtime.state_memo import StateMemo
from coordd.state.machine import StateView
from coordd.types import Index, Member, ServerId, Term

_DOWN_S = 3.0
"""Silence after which operations no longer wait for a server. It is longer than an election and
shorter than the usual deadline of a request."""
_MAX_MEASURED = 4096
"""How many trailing entries are measured in bytes, which bounds the cost."""
_PUBLISH_S = 1.0
"""Minimum interval between changes of statuses, so that a change is applied before it is due again."""


class _Seen(NamedTuple):
    contact: float
    """Seconds since the server was heard."""
    match: Index
    full: bool = False
    """Whether its disk is full."""


class HealthWatch:
    """The health of all servers, as one server sees it while it leads."""

    def __init__(self, node: Node, levels: Levels) -> None:
        self._node = node
        self._levels = levels
        self.root_view: RootView | None = None
        """In a Raft group, the parent's last report."""
        self._term: Term = 0
        self._ticked_at, self._awake_since = math.inf, -math.inf
        """When `run_once` was last called, and since when it has run without a long gap."""
        self._since: dict[ServerId, tuple[bool, float]] = {}
        """Whether each server is healthy, and since when."""
        self._full: dict[ServerId, float] = {}
        """Since when the disks of these servers have been full."""
        self._voters: dict[ServerId, float] = {}
        """Since when each voter has been one, or `-inf` if it was one at the beginning of this
        term. A replacement takes over the time of the voter that it replaces."""
        self._log_ends: deque[tuple[float, Index]] = deque()
        """When the log's last index was seen to rise, and to what, over the last seconds."""
        self._publish_at = 0.0
        self._info = StateMemo(_autopilot_info)

    def run_once(self, now: float) -> None:
        """Update the health of all servers. To be called about ten times a second."""
        if now - self._ticked_at >= MIN_SILENCE:
            self._awake_since = now
        self._ticked_at = now
        replica = self._node.raft.replica
        if not self._node.ready:
            self._term = 0
            return
        if self._term != replica.term:
            self._term, self._since, self._full = replica.term, {}, {}
            self._log_ends.clear()
            self._voters = {member.id: -math.inf for member in self._node.members if member.voter}
        self._record_log_end(replica.log.last, now)
        settings = self.info.settings
        members = self._node.members
        self._follow_voters({member.id for member in members if member.voter}, now)
        for member in members:
            healthy = self._is_healthy(member, settings, now)
            if self._since.get(member.id, (None, 0.0))[0] is not healthy:
                self._since[member.id] = healthy, now
        full = [member.id for member in members if self._seen(member, now).full]
        self._full = {server: self._full.get(server, now) for server in full}
        for gone in self._since.keys() - {member.id for member in members}:
            del self._since[gone]

    def all_healthy_s(self, now: float) -> float:
        """Return for how long all members have been healthy, as of the last update, or 0 on a follower."""
        return min((self._stable(server, now) for server in self._since), default=0.0) if self._can_assess else 0.0

    def _record_log_end(self, last: Index, now: float) -> None:
        if not self._log_ends or last > self._log_ends[-1][1]:
            self._log_ends.append((now, last))
        while len(self._log_ends) > 1 and now - self._log_ends[1][0] > CURRENT_S:
            self._log_ends.popleft()

    def _log_end_at(self, moment: float) -> Index:
        """Return the log's last index at an earlier time, or else the earliest that is known."""
        if not self._can_assess:
            return self._node.raft.replica.log.last
        return max((last for at, last in self._log_ends if at <= moment), default=self._log_ends[0][1])

    def status_changes(self, now: float) -> list[SetServerStatus]:
        """Return the statuses to write to the state. To be called after `run_once`."""
        if not self._can_assess or now < self._publish_at:
            return []
        stored = self._node.machine.query(GetServerStatuses(), ALLOW_ALL).value
        statuses = stored.statuses if isinstance(stored, ServerStatuses) else {}
        settings, awake = self.info.settings, now - self._awake_since
        changes = []
        for member in self._node.members:
            if (old := statuses.get(member.id)) is not None:
                # While this server was suspended, it could not hear the others.
                lasted, silent = now - self._since[member.id][1], self._seen(member, now).contact
                new = next_status(old, self._problem(member, settings, now), min(lasted, awake), min(silent, awake))
                changes += [SetServerStatus(member.id, new)] if new != old else []
        if changes:
            self._publish_at = now + _PUBLISH_S
        return changes

    def _follow_voters(self, voters: set[ServerId], now: float) -> None:
        vacated = sorted(since for server, since in self._voters.items() if server not in voters)
        joined = sorted(voters - self._voters.keys())
        self._voters = {server: since for server, since in self._voters.items() if server in voters}
        self._voters |= dict(zip(joined, [*vacated, *repeat(now, len(joined))], strict=False))

    def is_down(self, server: ServerId) -> bool:
        """Return whether a server had been silent for several seconds at the last update."""
        member = next((member for member in self._node.members if member.id == server), None)
        return member is not None and self._seen(member, self._ticked_at).contact >= _DOWN_S

    def current_root(self, now: float) -> RootView | None:
        """Return the root cluster's membership, if this is a Raft group and it is known to be current."""
        view = self.root_view
        return view if view is not None and now - view.current_at < _DOWN_S else None

    def healthy_voters(self, now: float) -> tuple[str, ...]:
        settings = self.info.settings
        return tuple(
            member.name for member in self._node.members if member.voter and self._is_healthy(member, settings, now)
        )

    def rows(self, now: float, numeric: Callable[[str], str] = str) -> tuple[ServerHealth, ...]:
        settings = self.info.settings
        return tuple(
            self._report_one(member, numeric(member.raft_address), settings, now) for member in self._node.members
        )

    def report(self, now: float, numeric: Callable[[str], str] = str) -> ClusterHealth:
        """Return the health of the cluster for operators. `numeric` returns the address to show in
        place of one with a host name."""
        servers = self.rows(now, numeric)
        voters = [entry for entry in servers if entry.voter]
        tolerated = sum(entry.healthy for entry in voters) - (len(voters) // 2 + 1)
        zones = zone_warnings(voters, servers) if self.root_view is None else ()
        advice = (*self._problems(now), *(entry.text for entry in self.advice(now)), *zones)
        return ClusterHealth(
            healthy=all(entry.healthy for entry in servers),
            failure_tolerance=max(0, tolerated),
            servers=servers,
            advice=advice,
        )

    def _problems(self, now: float) -> Iterator[str]:
        """Yield the problems of each member that this leader knows of."""
        node = self._node
        for member in node.members:
            metrics: dict[str, int | float | bool] = {
                "disk_full": self._seen(member, now).full,
                "clock_ahead_seconds": node.clocks.ahead_of_others(member.id) or 0.0,
            }
            if member.id == node.raft.replica.me:
                observed = node.observed
                metrics |= {
                    "disk_lacks_bytes": observed.disk_lacks_bytes,
                    "entries_forgotten": observed.entries_forgotten,
                    "disk_slow_seconds": observed.disk_slow_seconds,
                }
            elif node.raft.replica.leading and (progress := node.raft.replica.leading.peers.get(member.id)):
                metrics["entries_forgotten"] = progress.forgotten
            yield from problems_of(member.name, metrics)

    def advice(self, now: float) -> list[Advice]:
        """Return autopilot's advice, or nothing while this server does not lead."""
        if not self._can_assess:
            return []
        servers = self.servers(now)
        if not servers:
            return [Advice(f"the leader was suspended: autopilot resumes after {REPLACED_S:.0f} s")]
        if self.root_view is not None:
            return follow_root(servers, self.current_root(now))
        return advise(servers, self.info.settings)

    def servers(self, now: float) -> list[Server]:
        """Return the leader's view of each member, or nothing while it can't assess them."""
        if not self._can_assess or now - self._awake_since < REPLACED_S:
            return []  # This server was suspended, so it could not hear the others.
        return [self._autopilot_server(member, now) for member in self._node.members]

    @property
    def _can_assess(self) -> bool:
        return self._node.ready and self._term == self._node.raft.replica.term

    def _autopilot_server(self, member: Member, now: float) -> Server:
        silent = self._seen(member, now).contact
        hello = self._levels.hello_of(member)
        replica = self._node.raft.replica
        progress = replica.leading.peers.get(member.id) if replica.leading else None
        return Server(
            id=member.id,
            voter=member.voter,
            standby=bool(member.standby),
            joining=member.promote,
            leads=member.id == replica.leader,
            silent=silent,
            full=now - self._full.get(member.id, now),
            stable=self._stable(member.id, now),
            followed=any(since > now - silent for other, since in self._voters.items() if other != member.id),
            zone=hello.zone if hello else None,
            level=self._levels.supported_by(member),
            admitted_for=member.replaces if member.admitted else None,
            has_responded=member.id == replica.me or bool(progress and progress.boot),
        )

    def _report_one(self, member: Member, address: str, settings: Autopilot, now: float) -> ServerHealth:
        replica, seen, hello = self._node.raft.replica, self._seen(member, now), self._levels.hello_of(member)
        problem = self._problem(member, settings, now)
        return ServerHealth(
            id=member.id,
            raft_address=address,
            voter=member.voter,
            leader=member.id == replica.leader,
            healthy=problem is None,
            contact_ms=int(seen.contact * 1000),
            last_term=replica.log.term(seen.match) or 0,
            last_index=seen.match,
            stable_ms=int(self._stable(member.id, now) * 1000),
            standby=bool(member.standby),
            zone=hello.zone if hello else "",
            problem=problem.value if problem else "",
        )

    def _is_healthy(self, member: Member, settings: Autopilot, now: float) -> bool:
        return self._problem(member, settings, now) is None

    def _problem(self, member: Member, settings: Autopilot, now: float) -> Problem | None:
        return find_problem(self._observe(member, settings, now), settings)

    def _observe(self, member: Member, settings: Autopilot, now: float) -> Observation:
        replica = self._node.raft.replica
        if member.id == replica.me:
            return Observation(is_disk_full=self._node.disk_full)
        progress = replica.leading.peers.get(member.id) if replica.leading else None
        if progress is None or not progress.boot:
            return Observation(math.inf)
        log, match = replica.log, progress.match
        # Under heavy writes, even a healthy follower lacks many newer entries, which are in flight.
        due = max(match, self._log_end_at(now - settings.last_contact_ms / 1000))
        if match + 1 >= log.first:
            size: float = log.size_between(match + 1, min(due, match + _MAX_MEASURED))
        else:  # entries leave the memory only when many bytes have followed them
            size = math.inf if due > match else 0
        return Observation(
            # An idle follower responds only once per heartbeat.
            silent_s=max(0.0, now - progress.contact - replica.settings.heartbeat_interval),
            is_resyncing=progress.resyncing or progress.stateless,
            needs_snapshot=progress.state is ProgressState.SNAPSHOT,
            trailing_entries=due - match,
            trailing_bytes=size,
            trailing_s=next((now - at for at, last in self._log_ends if last > match), 0.0),
            is_disk_full=progress.full,
        )

    def _stable(self, server: ServerId, now: float) -> float:
        """Return the seconds for which a server has been healthy, or 0 if it is not."""
        healthy, since = self._since.get(server, (False, now))
        return now - since if healthy else 0.0

    def _seen(self, member: Member, now: float) -> _Seen:
        replica = self._node.raft.replica
        if member.id == replica.me:
            return _Seen(0.0, replica.log.last, self._node.disk_full)
        progress = replica.leading.peers.get(member.id) if replica.leading else None
        return _Seen(max(0.0, now - progress.contact), progress.match, progress.full) if progress else _Seen(0.0, 0)

    @property
    def info(self) -> AutopilotInfo:
        """Return autopilot's settings from the state."""
        return self._info.get(self._node.machine)


def _autopilot_info(state: StateView) -> AutopilotInfo:
    autopilot = state.query(GetAutopilot(), ALLOW_ALL).value
    return autopilot if isinstance(autopilot, AutopilotInfo) else AutopilotInfo(Autopilot())
