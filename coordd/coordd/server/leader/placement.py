"""Leader placement: a pure function that decides where each leader should be.

For the root cluster and for each Raft group, `place` narrows down the servers that could lead:

  1. Priority: keep the servers with the highest priority.
  2. Health: drop servers with a slow disk or repeated failures, unless none would be left.
  3. Latency: drop servers whose round trip to a quorum is clearly longer than the shortest.
  4. Load: if the cluster is busy, drop servers that lead more busy clusters than another one.

If a rule drops the current leader, that rule is the reason for a move to the best server left.

Moves are damped in four ways. The leader stays unless the gain is clear, while a target must be
within half that margin of the best. The gain must last for two minutes. One leader moves per
minute. And leadership does not return within an hour to a server that it was moved away from.
Priorities are the operator's decision: they need to last only for `priority_hold`, and they may
move leadership back.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from coordd.messages.reports import ClusterStatus, LeaderMove, ServerCondition

Rule = Literal["priority", "health", "latency", "load"]
RULES: tuple[Rule, ...] = ("priority", "health", "latency", "load")

LASTING_S = 120.0
INTERVAL_S = 60.0
NO_RETURN_S = 3600.0
BUSY_WRITES_PER_SECOND = 20.0
REPEATED_FAILURES = 3
_PRIORITY_INTERVAL = 6
"""The interval before a move by priority, in multiples of `priority_hold`: a minute by default."""
_MIN_GAIN_S, _MIN_GAIN_SHARE = 0.010, 0.25
"""A latency gain is clear if it is at least this long, and this share of the shortest round trip."""


class Observation(NamedTuple):
    clusters: Sequence[ClusterStatus]
    """Each cluster as its leader reports it."""
    servers: Mapping[str, ServerCondition]
    """The servers that have reported recently."""
    moves: Mapping[LeaderMove, float]
    """The time of each recent move."""


class Gain(NamedTuple):
    """A reason to move one leader. The target may vary while the reason lasts."""

    group: str
    leader: str
    rule: Rule


class Decision(NamedTuple):
    move: LeaderMove | None
    """The move to make now."""
    gains: Mapping[Gain, float]
    """Since when each gain has lasted. The next call takes this as `since`."""
    waiting: Sequence[LeaderMove] = ()
    """The moves that will follow if their gains last."""


def place(
    seen: Observation, since: Mapping[Gain, float], now: float, priority_hold: float, rules: Sequence[Rule] = RULES
) -> Decision:
    """Decide whether to move a leader now, by one of the enabled `rules`."""
    wanted = [
        choice for cluster in seen.clusters if (choice := _choose(cluster, seen, now)) and choice[0].rule in rules
    ]
    # A group moves before the root cluster, whose elections delay locks and sessions too.
    wanted.sort(key=lambda choice: (RULES.index(choice[0].rule), not choice[0].group, choice[0].group))
    gains = {gain: since.get(gain, now) for gain, _ in wanted}
    last_move = max(seen.moves.values(), default=-math.inf)

    def is_due(gain: Gain) -> bool:
        if gain.rule == "priority":
            return now - gains[gain] >= priority_hold and now - last_move >= _PRIORITY_INTERVAL * priority_hold
        return now - gains[gain] >= LASTING_S and now - last_move >= INTERVAL_S

    due = next((move for gain, move in wanted if is_due(gain)), None)
    return Decision(due, gains, [move for _, move in wanted if move is not due])


def _choose(cluster: ClusterStatus, seen: Observation, now: float) -> tuple[Gain, LeaderMove] | None:
    """Return the move that improves one cluster's placement, or None."""
    leader = cluster.leader
    if leader not in cluster.priorities:
        return None
    top = max(cluster.priorities.values())
    names = sorted(name for name, priority in cluster.priorities.items() if priority == top)
    if leader in names:  # without measurements only priorities count
        left = {move.source for move, at in seen.moves.items() if _bars_return(move, cluster, now - at)}
        names = [name for name in names if name == leader or (name in seen.servers and name not in left)]
    healthy = [name for name in names if not _fault(name, seen.servers)] or names
    latency = {name: _quorum_round_trip(name, cluster.voters, seen.servers) for name in healthy}
    shortest = min(latency.values())
    margin = max(_MIN_GAIN_S, _MIN_GAIN_SHARE * shortest)
    near = [name for name in healthy if latency[name] <= shortest + margin / 2]
    load = Counter(other.leader for other in seen.clusters if other is not cluster and _is_busy(other))
    target = min(near, key=lambda name: (load[name], latency[name], name))
    rule: Rule
    if leader not in names:
        rule, reason = "priority", f"{target} has a higher priority than {leader}"
    elif leader not in healthy:
        rule, reason = "health", f"{leader} {_fault(leader, seen.servers)}"
    elif shortest + margin <= latency[leader] < math.inf:
        times = f"{1000 * latency[target]:.0f} ms, {leader} in {1000 * latency[leader]:.0f} ms"
        rule, reason = "latency", f"{target} reaches a quorum in {times}"
    elif _is_busy(cluster) and load[target] < load[leader]:
        rule, reason = "load", f"{leader} leads {load[leader] + 1} busy clusters, {target} leads {load[target]}"
    else:
        return None
    return Gain(cluster.group, leader, rule), LeaderMove(cluster.group, leader, target, reason)


def _bars_return(move: LeaderMove, cluster: ClusterStatus, age: float) -> bool:
    return move.group == cluster.group and age < NO_RETURN_S


def _is_busy(cluster: ClusterStatus) -> bool:
    return cluster.writes_per_second >= BUSY_WRITES_PER_SECOND


def _fault(name: str, servers: Mapping[str, ServerCondition]) -> str:
    """Return why a server should not lead, or ""."""
    if name in servers and servers[name].has_slow_disk:
        return "has a slow disk"
    failures = max((condition.failures.get(name, 0) for condition in servers.values()), default=0)
    return f"has failed {failures} times in the last hour" if failures >= REPEATED_FAILURES else ""


def _quorum_round_trip(name: str, voters: Sequence[str], servers: Mapping[str, ServerCondition]) -> float:
    """Return the seconds until a quorum has answered this server, or infinity if that is unknown.
    Voters that are down count with their last measurement, so that an outage moves no leader."""
    measured = servers[name].round_trips if name in servers else {}
    times = sorted(0.0 if voter == name else measured.get(voter, math.inf) for voter in voters)
    return times[len(times) // 2] if times else math.inf


def describe(move: LeaderMove) -> str:
    cluster = f"group {move.group}" if move.group else "the cluster"
    return f"leadership of {cluster} from {move.source} to {move.target}: {move.reason}"
