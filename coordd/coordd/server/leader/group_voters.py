"""Pure functions that keep each Raft group's voters the same as the root cluster's.

A group's leader admits every member of the root cluster as a standby (`auto_join.py`), and then
applies the first of these rules, in place of those in `autopilot.py`:

  1. A standby that votes in the root cluster is promoted. If a voter has become a standby there,
     the two are swapped.
  2. A voter that does not vote in the root cluster is removed. While it is alive, it stays until
     every reachable voter of the root cluster votes in the group.
  3. A non-voter that has left the root cluster is removed.

The root cluster's leader reports each group's failure tolerance, and delays the removal of a server
until the groups can do without it (`membership_changes.py`).
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from coordd.messages.client import GroupHealth
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.reports import ClusterStatus, RootView
from coordd.raft.events import PromoteServer, RemoveServers, ReplaceVoter
from coordd.server.leader.autopilot import MIN_SILENCE, Advice, Server, withdraw


def follow_root(servers: Sequence[Server], root: RootView | None) -> list[Advice]:
    """Return a group's membership changes. `root` is None while the root cluster's current
    membership is unknown."""
    return [*withdraw(servers), *(_changes(servers, root) if root is not None else ())]


def _changes(servers: Sequence[Server], root: RootView) -> Iterator[Advice]:
    voting = {server.name for server in servers if server.voter}
    missing = {*root.voters} - voting
    surplus = [server for server in servers if server.voter and server.name not in root.voters]
    demoted = next((server for server in surplus if server.name in root.non_voters), None)
    for server in servers:
        if server.name not in missing or server.joining:
            continue
        if demoted is not None and server.standby and server.stable:
            text = f"{server.name} takes the place of {demoted.name}, as in the root cluster"
            yield Advice(text, ReplaceVoter(demoted.id, server.id))
        else:
            yield Advice(f"{server.name} becomes a voter, as in the root cluster", PromoteServer(server.id))
    awaited = ", ".join(sorted(missing - {*root.unreachable}))
    if leaving := [server for server in surplus if not awaited or server.silent >= MIN_SILENCE]:
        yield _removal(leaving, "not a voter of the root cluster")
    elif surplus:
        yield Advice(f"{_names(surplus)} will be removed after the promotion of {awaited}")
    members = {*root.voters, *root.non_voters}
    if departed := [server for server in servers if not server.voter and server.name not in members]:
        yield _removal(departed, "not a member of the root cluster")


def _removal(servers: Sequence[Server], reason: str) -> Advice:
    return Advice(f"removing {_names(servers)}: {reason}", RemoveServers(tuple(server.id for server in servers)))


def _names(servers: Iterable[Server]) -> str:
    return ", ".join(server.name for server in servers)


# --- the root cluster's side ------------------------------------------------------------------------------------------


def newest_status(group: str, statuses: Iterable[ClusterStatus]) -> ClusterStatus:
    """Return the most recent of the servers' views of a group, preferring its leader's."""
    return max(
        (status for status in statuses if status.group == group),
        key=lambda status: (status.configuration_index, status.term, bool(status.healthy), bool(status.leader)),
        default=ClusterStatus(group, term=0, leader="", configuration_index=0, voters=()),
    )


def health_of(status: ClusterStatus, healthy_in_root: Collection[str]) -> GroupHealth:
    """Return a group's health. Without a report from the group's leader, a voter counts as healthy
    if its parent is."""
    healthy = status.healthy or [name for name in status.voters if status.leader and name in healthy_in_root]
    tolerance = len({*healthy} & {*status.voters}) - (len(status.voters) // 2 + 1)
    return GroupHealth(status.group, status.leader, status.voters, max(0, tolerance))


def weakness(group: GroupHealth, root_voters: Collection[str], root_tolerance: int) -> str:
    """Return why a group is less available than the root cluster, or ""."""
    if not group.leader:
        return f"group {group.name} has no leader"
    if group.failure_tolerance >= root_tolerance:
        return ""
    missing = ", ".join(sorted({*root_voters} - {*group.voters}))
    cause = f"it is waiting for {missing} to become a voter" if missing else "not all of its voters are healthy"
    return f"group {group.name} can tolerate {group.failure_tolerance} voter failures: {cause}"


def removal_obstacle(status: ClusterStatus, listed: Sequence[ServerElsewhere], name: str) -> str:
    """Return why a group still needs the server `name`, or "". `listed` are the group's servers in
    the shard map."""
    if not status.voters:  # that server may have the group's only replica
        return f"group {status.group} has not reported its voters"
    if name in status.voters:
        return f"{name} still votes in group {status.group}"
    if not {*status.servers} <= {*listed}:
        return f"the shard map does not list all servers of group {status.group} yet"
    return ""
