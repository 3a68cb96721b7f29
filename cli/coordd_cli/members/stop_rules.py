"""Decide whether a server may be stopped, from two samples of each cluster. Pure.

The leader's verdict alone may be stale, because it takes a moment to miss a server. So a voter counts
only if, in the second sample, it is healthy, answers by itself, and has applied everything that was
committed in the first.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from coordd.messages.client import ClusterHealth, ServerHealth, ServerInfo
from coordd.types import Index, ServerId, server_name

SAMPLE_INTERVAL_S = 1.0
"""The minimum time between the two samples."""
_MIN_VOTERS = 3

Figures = Mapping[str, str | int | float | bool]


class Sample(NamedTuple):
    """One cluster at one time. `health` is None unless its leader has answered."""

    servers: tuple[ServerInfo, ...]
    figures: Mapping[ServerId, Figures]
    """The metrics of the members that have answered."""
    health: ClusterHealth | None = None
    configuration_index: Index = 0

    def named(self, name: str) -> list[ServerInfo]:
        """Return the members with this name or id. A server and its replacement may share a name."""
        return [server for server in self.servers if name in (server.id, server_name(server.id))]

    @property
    def leader(self) -> Figures:
        rows = self.health.servers if self.health else ()
        return next((self.figures.get(row.id, {}) for row in rows if row.leader), {})


class StopVerdict(NamedTuple):
    result: Literal["yes", "not-now", "never"]
    reason: str


def too_small(name: str, root: Sample) -> StopVerdict | None:
    """Return "never" for a running voter of a cluster that needs all its voters."""
    voters = sum(server.voter for server in root.servers)
    if voters >= _MIN_VOTERS or not any(server.voter and server.id in root.figures for server in root.named(name)):
        return None
    return StopVerdict("never", "it is the only voter" if voters == 1 else "a cluster of two voters needs both")


def decide(name: str, first: Mapping[str, Sample], second: Mapping[str, Sample]) -> StopVerdict:
    """Return the verdict for all clusters. The root cluster has the key "", and Raft groups their names."""
    verdict = too_small(name, second[""]) or _in_cluster(name, first[""], second[""])
    if verdict.result != "yes":
        return verdict
    is_down, name = _is_down(name, first[""], second[""]), server_name(ServerId(name))
    for group in sorted({*first, *second} - {""}):
        before, after = (samples.get(group, Sample((), {})) for samples in (first, second))
        # A group's process may keep running while the root server hangs.
        if is_down and not any(server.id in after.figures for server in after.named(name)):
            continue
        if (in_group := _in_cluster(name, before, after)).result != "yes":
            return StopVerdict("not-now", f"in group {group}, {in_group.reason}")
    return verdict


def _in_cluster(name: str, first: Sample, second: Sample) -> StopVerdict:
    if _is_down(name, first, second):
        return StopVerdict("yes", "it is already down")
    if second.health is None or not first.leader or not second.leader:
        return StopVerdict("not-now", "no leader answers")
    if first.leader["term"] != second.leader["term"]:
        return StopVerdict("not-now", "the leader has just changed")
    # A leader leaves a joint configuration as soon as it is committed, so a committed one that stays is not joint.
    committed = int(first.leader["commit_index"])
    if not first.configuration_index == second.configuration_index <= committed:
        return StopVerdict("not-now", "a membership change is in progress")
    stopped = {server.id for server in second.named(name)}
    voters = [row for row in second.health.servers if row.voter]
    if all(row.id not in stopped for row in voters):
        return StopVerdict("yes", "it does not vote")
    problems = {row.id: _problem(row, second, committed) for row in voters if row.id not in stopped}
    left, quorum = sum(not problem for problem in problems.values()), len(voters) // 2 + 1
    count = f"{left} of {len(voters)} voters would be left, and a quorum is {quorum}"
    if left >= quorum:
        return StopVerdict("yes", count)
    causes = [f"{server_name(server)} {problem}" for server, problem in problems.items() if problem]
    return StopVerdict("not-now", f"{count} ({'; '.join(causes)})" if causes else count)


def _problem(row: ServerHealth, sample: Sample, committed: Index) -> str:
    """Return why a voter can't be relied on, or ""."""
    own = sample.figures.get(row.id)
    if own is None:
        return "does not answer"
    if not row.healthy:
        return row.problem or "is not healthy"
    if _is_silent(row) or own["term"] != sample.leader["term"]:
        return "is not in contact with the leader"
    if own.get("refilling") or min(row.last_index, int(own["applied_index"])) < committed:
        return "has not caught up"
    return ""


def _is_down(name: str, first: Sample, second: Sample) -> bool:
    """Return whether neither this command nor a leader has heard the server, while others answer."""
    members = {server.id for server in second.named(name)}
    if not members or not second.figures or not members.isdisjoint({*first.figures, *second.figures}):
        return False
    if second.health is None:
        # The fault may be on this side if a server knows a leader, or if the silent voters could elect one.
        voters = [server.id for server in second.servers if server.voter]
        may_be_quorum = 2 * sum(voter not in second.figures for voter in voters) > len(voters)
        return not may_be_quorum and not _know_leader([*first.figures.values(), *second.figures.values()])
    return all(_is_silent(row) for row in second.health.servers if row.id in members)


def _know_leader(servers: Sequence[Figures]) -> bool:
    return any(figures.get("leader") for figures in servers)


def _is_silent(row: ServerHealth) -> bool:
    return row.contact_ms >= SAMPLE_INTERVAL_S * 1000
