"""Plans an operator's removal of servers: which standbys succeed them, and what to warn of. Pure.

The successors become voters in the joint configuration that removes the old voters. So the cluster
never has fewer voters in between, and a new leader finds either all of the change or none of it.

An even number of voters above two is only refilled to the odd number below it, which tolerates as
many failures. So adding a fourth voter and then removing an old one promotes no standby.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from coordd.server.leader.autopilot import Server, choose_successor
from coordd.types import ServerId


class Removal(NamedTuple):
    successors: tuple[ServerId, ...]
    vacancies: int
    """The number of further standbys that would be promoted if they were healthy."""
    warnings: tuple[str, ...]


def plan_removal(
    servers: Sequence[Server], removed: Collection[ServerId], *, shrink: bool, reserved: int = 0
) -> Removal:
    """Plan the removal. `reserved` counts the removed voters whose replacements are catching up."""
    voters = [server for server in servers if server.voter]
    staying = [server for server in voters if server.id not in removed]
    ready = [s for s in servers if s.standby and s.stable and not s.joining and s.id not in removed]
    wanted = len(voters) - 1 if len(voters) > 2 and len(voters) % 2 == 0 else len(voters)
    vacancies = 0 if shrink else max(0, wanted - len(staying) - reserved)
    successors: list[Server] = []
    for old in [server for server in voters if server.id in removed][: min(vacancies, len(ready))]:
        successors.append(choose_successor(old, [*staying, *successors], ready))
        ready.remove(successors[-1])
    warnings = _warnings(len(voters), [*staying, *successors]) if len(staying) < len(voters) else ()
    return Removal(tuple(server.id for server in successors), vacancies - len(successors), warnings)


def _warnings(before: int, voters: Sequence[Server]) -> tuple[str, ...]:
    warnings = []
    if len(voters) < before:
        warnings.append(f"the number of voters has dropped from {before} to {len(voters)}")
    if (healthy := sum(bool(server.stable) for server in voters)) <= len(voters) // 2 + 1:
        remedy = (
            "add a server" if healthy == len(voters) else "`coordctl operator autopilot` shows the unhealthy voters"
        )
        warnings.append(f"the cluster now loses its quorum if one voter fails: {remedy}")
    return tuple(warnings)
