"""Decides whether an operator may make a learner or a standby a voter. Pure.

A promotion only marks the learner, and the core then makes it a voter (`raft/membership.py`). No
change removes that mark, so the server must be healthy beforehand. With a voter to replace, the two
swap their roles in one joint configuration.
"""

from collections.abc import Sequence

from coordd.errors import BusyError, ConflictError
from coordd.messages.autopilot import Autopilot
from coordd.processes.advice import shell_command
from coordd.raft.events import PromoteServer, ReplaceVoter
from coordd.resolver.hosts import Resolver
from coordd.server.leader.autopilot import Server, swaps_until_rest
from coordd.server.members.lookup import shared_address, unique_name
from coordd.types import Member


def plan_promotion(
    members: Sequence[Member], new: Member, old: Member | None, resolver: Resolver
) -> PromoteServer | ReplaceVoter | None:
    """Return the change that makes `new` a voter in place of `old`, or None if an earlier change does that.
    Raises: ConflictError."""
    if old is not None and old.id == new.id:
        raise refusal(f"server {new.name} can't replace itself", "name a standby, and a voter with --replaces")
    if new.is_departing:
        raise refusal(f"server {new.name} is being removed", "once it has left, add it again")
    if new.voter or new.promote:
        if old is None or (new.voter and old.standby and not old.promote):
            return None
        role = "is a voter already" if new.voter else "is about to become a voter"
        raise refusal(f"server {new.name} {role}", "only a standby can take a voter's place")
    for voter in (member for member in members if member.voter or member.promote):
        address = shared_address(voter, (new.raft_address, new.client_address), resolver)
        if voter.name == new.name or address:
            shared = "name" if voter.name == new.name else f"address {address}"
            command = shell_command("coordctl operator raft remove-peer {}", unique_name(voter, members))
            raise refusal(
                f"server {new.name} has the {shared} of the voter {voter.id}",
                f"if that voter is permanently lost, first run `{command}`",
            )
    return PromoteServer(new.id) if old is None else _swap(members, new, old)


def _swap(members: Sequence[Member], new: Member, old: Member) -> ReplaceVoter:
    if not old.voter:
        raise refusal(f"server {old.name} is not a voter", "name a voter with --replaces")
    if not new.standby:
        raise refusal(
            f"server {new.name} is a learner, and only a standby can swap its role with a voter",
            f"promote it without --replaces, and then remove {old.name}",
        )
    if successor := next((member for member in members if member.promote and member.replaces == old.id), None):
        raise refusal(
            f"server {successor.name} is about to replace {old.name}", f"wait for that, or remove {successor.name}"
        )
    return ReplaceVoter(old.id, new.id)


def require_lasting(servers: Sequence[Server], change: PromoteServer | ReplaceVoter, settings: Autopilot) -> None:
    """Raise BusyError if the new voter is not healthy, and ConflictError if autopilot would undo the change."""
    new_id, old_id = (change.server, None) if isinstance(change, PromoteServer) else (change.standby, change.voter)
    (new,) = (server for server in servers if server.id == new_id)
    if not new.stable:
        raise BusyError(
            f"server {new.name} is not healthy, or has not caught up: try again once"
            " `coordctl operator autopilot` shows it as healthy"
        )
    voters = [server for server in servers if (server.voter and server.id != old_id) or server.id == new_id]
    others = [server for server in servers if server.id == old_id or (server.standby and not server.joining)]
    # A replaced leader resigns, and any voter may succeed it. Autopilot prefers to keep the leader.
    ready = [server._replace(leads=False) for server in others if server.stable and server.id != new_id]
    for leader in [server for server in voters if server.leads] or voters:
        led = [server._replace(leads=server.id == leader.id) for server in voters]
        for advice, swap in swaps_until_rest(led, ready, settings):
            if swap.voter == new_id or swap.standby == old_id:
                raise refusal(
                    f"autopilot would undo this change ({advice})",
                    "choose other servers; for a difference in feature levels, finish the upgrade first",
                )


def promotion_warnings(voters: int) -> tuple[str, ...]:
    if voters % 2:
        return ()
    return (f"the cluster has {voters} voters, which tolerate no more failures than {voters - 1}: add or remove one",)


def refusal(reason: str, remedy: str) -> ConflictError:
    return ConflictError(f"{reason}, so nothing was changed: {remedy}")
