"""Autopilot: pure functions that choose the leader's automatic membership changes.

The rules are tried in order, and the first applicable change is made:

  0. If a server was admitted to replace an earlier incarnation (`auto_join.py`), and that incarnation
     reappears before the swap, the new server is removed.
  1. A voter that is dead or has a full disk is swapped with a *standby* (a server added in that role),
     so the number of voters stays the same. The old voter becomes a standby when it returns.
  2. If there are fewer voters than `min_quorum`, a standby is promoted.
  3. Without a standby, a dead voter is removed, since it counts toward every quorum and reduces fault
     tolerance. This happens after a minute of silence if another voter has joined meanwhile, or after
     three days. At least three other voters must remain, all healthy for some time: a cluster of
     two tolerates no failure.
  4. A dead standby is removed after three days.
  5. While all voters are healthy, a standby replaces one if that improves their spread over the
     zones (`zones.py`), or keeps it and the standby supports a higher feature level. Such a swap
     never adds a zone whose loss costs the quorum.

Rules 1, 2, 4 and 5 apply only to clusters with standbys. Each change passes the same checks as an
operator's (`raft/membership.py`): one at a time, and only with a healthy quorum. A Raft group
follows its root cluster instead (`group_voters.py`). `shared_addresses.py` has the rule for members
with the same address.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from coordd.messages.autopilot import Autopilot
from coordd.messages.diagnosis import span
from coordd.processes.advice import shell_command
from coordd.raft.events import Change, PromoteServer, RemoveServers, ReplaceVoter
from coordd.server.leader.zones import Spread, critical_zones, spread
from coordd.types import ServerId, server_name

REPLACED_S, DEAD_S = 60.0, 3 * 86_400.0
"""Seconds of silence before removing a voter whose replacement has joined, and before removing any
server."""
MIN_SILENCE = 5.0
"""Minimum seconds of silence before a standby replaces a voter, regardless of the settings."""
MIN_VOTERS = 3


class Server(NamedTuple):
    """The leader's view of one member."""

    id: ServerId
    voter: bool
    standby: bool = False
    joining: bool = False
    """Whether this is a learner that becomes a voter as soon as it has caught up."""
    leads: bool = False
    silent: float = 0.0
    """Seconds since the leader last heard it."""
    full: float = 0.0
    """Seconds for which its disk has been full."""
    stable: float = 0.0
    """Seconds for which it has been healthy, or 0 if it is not."""
    followed: bool = False
    """Whether another voter has joined since this server was last heard, other than as the
    replacement of a third one."""
    zone: str | None = ""
    """Its zone, or None if not reported yet."""
    level: int | None = 1
    """Its highest supported feature level, or None if not reported yet."""
    admitted_for: ServerId | None = None
    """The voter that this learner will replace, if the leader admitted it automatically."""
    has_responded: bool = True
    """Whether it has responded to this leader. Until then, `silent` counts from the election."""

    @property
    def name(self) -> str:
        return server_name(self.id)


class Advice(NamedTuple):
    text: str
    change: Change | None = None
    """The change to make, or None if `text` explains why there is none."""


def advise(servers: Sequence[Server], settings: Autopilot) -> list[Advice]:
    """Return the changes to make and the reasons to wait. The caller makes the first change."""
    stable = settings.stabilization_ms / 1000
    voters = [server for server in servers if server.voter]
    standbys = [server for server in servers if server.standby and not server.joining]
    ready = [server for server in standbys if is_stable(server, settings)]
    advice = [
        *withdraw(servers),
        *_replace_dead(voters, standbys, ready, stable),
        *_promote_standbys(servers, ready, settings.min_quorum),
        *_remove_voters(voters, settings),
        *_report_pending_removal(voters, standbys, settings),
        *_remove_standbys(standbys, settings),
    ]
    if not advice and all(is_stable(server, settings) for server in voters):
        advice += _improve_voters(voters, ready, settings)
    return advice or list(_report_idle_standbys(servers, standbys, settings))


def is_stable(server: Server, settings: Autopilot) -> bool:
    """Return whether a server is healthy, and has been for the required time, which may be 0."""
    return server.stable > 0 and server.stable * 1000 >= settings.stabilization_ms


def withdraw(servers: Sequence[Server]) -> Iterator[Advice]:
    """Advise removing a server whose earlier incarnation has reappeared."""
    heard = {server.id for server in servers if server.voter and server.has_responded and server.silent < 1}
    for server in servers:
        if server.admitted_for in heard:
            text = f"the earlier server is back with its disk: the new one, {server.id}, is removed"
            yield Advice(text, RemoveServers((server.id,)))


# --- dead voters ------------------------------------------------------------------------------------------------------


def _replace_dead(
    voters: Sequence[Server], standbys: Sequence[Server], ready: Sequence[Server], stable: float
) -> Iterator[Advice]:
    """Advise on voters that are dead or have a full disk, if there are standbys."""
    limit = max(MIN_SILENCE, stable)
    for server in voters:
        useless = max(server.silent, server.full)
        if server.stable or useless < 1 or not standbys:
            continue
        why = "been silent" if server.silent >= server.full else "had a full disk"
        reason = f"{server.name} has {why} for {span(useless)}"
        if useless < limit:
            yield Advice(f"{reason}: a standby takes its place after {span(limit)}")
        elif not ready:
            names = ", ".join(each.name for each in standbys)
            yield Advice(f"{reason}: no standby has been healthy for {span(stable)} to take its place ({names})")
        else:
            chosen = choose_successor(server, voters, ready)
            yield Advice(f"{reason}: {chosen.name} takes its place", ReplaceVoter(server.id, chosen.id))


def choose_successor(dead: Server, voters: Sequence[Server], ready: Sequence[Server]) -> Server:
    """Choose the standby that replaces a voter. Prefer the best spread over the zones, then
    the dead voter's own zone. Break ties by longest time healthy."""
    others = [voter for voter in voters if voter.id != dead.id]

    def merits(server: Server) -> tuple[Spread, bool, float]:
        return spread([*others, server]), bool(server.zone) and server.zone == dead.zone, server.stable

    return max(sorted(ready), key=merits)


def _remove_voters(voters: Sequence[Server], settings: Autopilot) -> Iterator[Advice]:
    dead = [server for server in voters if server.silent >= (REPLACED_S if server.followed else DEAD_S)]
    if not dead:
        return
    others = [server for server in voters if server not in dead]
    minimum = max(MIN_VOTERS, settings.min_quorum)
    reason = f"{dead[0].name} has been silent for {span(dead[0].silent)}"
    if not settings.cleanup_dead_servers:
        yield Advice(f"{reason} and is not removed: CleanupDeadServers is off")
    elif len(others) < minimum:
        yield Advice(
            f"{reason} and is not removed: there would be {len(others)} healthy voters, and {minimum} must be left"
        )
    elif not all(is_stable(server, settings) for server in others):
        yield Advice(
            f"{reason} and is not removed until all others have been healthy for {span(settings.stabilization_ms / 1000)}"
        )
    else:
        yield Advice(f"{reason}: it is removed", RemoveServers((dead[0].id,)))


def _report_pending_removal(
    voters: Sequence[Server], standbys: Sequence[Server], settings: Autopilot
) -> Iterator[Advice]:
    """Report when a silent voter will be removed from a cluster without standbys."""
    for server in voters:
        due = REPLACED_S if server.followed else DEAD_S
        if MIN_SILENCE <= server.silent < due and not standbys and settings.cleanup_dead_servers:
            after = f"after {span(due)}"
            if not server.followed:  # a new leader does not know which voter has joined as a replacement
                command = shell_command("coordctl operator raft remove-peer {}", server.name)
                after += ", or after a minute of silence if another voter joins under this leader"
                after += f"; if another voter has already replaced it, run `{command}`"
            yield Advice(f"{server.name} has been silent for {span(server.silent)}: it is removed {after}")


def _remove_standbys(standbys: Sequence[Server], settings: Autopilot) -> Iterator[Advice]:
    for server in standbys:
        if settings.cleanup_dead_servers and server.silent >= DEAD_S:
            yield Advice(
                f"standby {server.name} has been silent for {span(server.silent)}: it is removed",
                RemoveServers((server.id,)),
            )


# --- more voters, or better ones --------------------------------------------------------------------------------------


def _promote_standbys(servers: Sequence[Server], ready: Sequence[Server], wanted: int) -> Iterator[Advice]:
    voters = [server for server in servers if server.voter or server.joining]
    if len(voters) >= wanted or not ready:
        return
    chosen = choose_successor(Server(ServerId(""), voter=True), voters, ready)
    text = f"there are {len(voters)} voters and MinQuorum is {wanted}: {chosen.name} becomes one"
    yield Advice(text, PromoteServer(chosen.id))


def _report_idle_standbys(
    servers: Sequence[Server], standbys: Sequence[Server], settings: Autopilot
) -> Iterator[Advice]:
    """Report healthy standbys beside voters that tolerate no failure, if no rule will promote them."""
    voters = [server for server in servers if server.voter]
    names = ", ".join(server.name for server in standbys if server.stable)
    unhealthy = [server.name for server in voters if not server.stable]
    if not names or len(voters) - len(unhealthy) > len(voters) // 2 + 1 or any(server.joining for server in servers):
        return
    problem = f"the cluster tolerates no voter failure, although it has standbys ({names})"
    if len(voters) < settings.min_quorum:
        yield Advice(
            f"{problem}: they are promoted once they have been healthy for {span(settings.stabilization_ms / 1000)}"
        )
    elif len(voters) < MIN_VOTERS:
        command = shell_command("coordctl operator autopilot set-config --min-quorum {}", MIN_VOTERS)
        yield Advice(f"{problem}: to promote them, set MinQuorum to {MIN_VOTERS} with `{command}`")
    else:
        command = shell_command("coordctl operator raft remove-peer {}", unhealthy[0])
        yield Advice(f"{problem}: if {unhealthy[0]} stays unhealthy, remove it with `{command}`")


def _improve_voters(voters: Sequence[Server], ready: Sequence[Server], settings: Autopilot) -> Iterator[Advice]:
    """Advise replacing a healthy voter with a better standby."""
    for text, swap in islice(swaps_until_rest(voters, ready, settings), 1):
        yield Advice(text, swap)


def swaps_until_rest(
    voters: Sequence[Server], ready: Sequence[Server], settings: Autopilot
) -> Iterator[tuple[str, ReplaceVoter]]:
    """Yield each swap of rule 5 with its reason, as long as all these servers stay healthy. This
    terminates, because each swap improves the spread, or keeps it and raises a feature level."""
    if any(server.zone is None or server.level is None for server in [*voters, *ready]):
        return
    while best := _best_swap(voters, ready, settings):
        old, new = best
        after = [*(server for server in voters if server.id != old.id), new]
        if spread(after).zones > spread(voters).zones:
            why = f"zone {new.zone} has no voter yet"
        elif spread(after) > spread(voters):
            why = f"zone {old.zone} has more voters than zone {new.zone}"
        else:
            why = f"{new.name} supports feature level {new.level}"
        yield f"{new.name} takes the place of {old.name}: {why}", ReplaceVoter(old.id, new.id)
        voters = sorted(after)
        ready = sorted([*(server for server in ready if server.id != new.id), old._replace(leads=False)])


def _best_swap(voters: Sequence[Server], ready: Sequence[Server], settings: Autopilot) -> tuple[Server, Server] | None:
    before, critical = spread(voters), critical_zones(voters)
    best: tuple[tuple[Spread, int, bool], Server, Server] | None = None
    for old in voters:
        for new in ready:
            after = [*(server for server in voters if server.id != old.id), new]
            levels = 0 if settings.disable_upgrade_migration else (new.level or 0) - (old.level or 0)
            gain = spread(after), levels, not old.leads  # the leader is replaced last, since it must hand over first
            if gain[:2] > (before, 0) and critical_zones(after) <= critical and (best is None or gain > best[0]):
                best = gain, old, new
    return None if best is None else best[1:]
