"""Helpers that set up a root cluster and a Raft group, and move or commit keys between them."""

from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, BelongTo, EndMove, MoveKeys
from coordd.messages.mirror import FollowKeys, UnfollowKeys
from coordd.messages.query import Transacted
from coordd.state.limits import Limits
from coordd.types import Member, ServerId
from tests.support.state.harness import StateHarness
from tests.unit.state.datacenters.mirroring import info, pull

PREFIX, SECRET = "metrics/", "a secret of the group"
ADD = AddGroup("metrics", "main", SECRET, "s2")
GROUPS_SERVER = ServerElsewhere("10.0.0.1:8321", "1" * 40)


def member(number: int, *, voter: bool = True) -> Member:
    host = f"10.0.0.{number}"
    return Member(ServerId(f"s{number}#{'0' * 32}"), f"{host}:8310", f"{host}:8311", f"{number}" * 40, voter)


def cluster(name: str, *members: Member, limits: Limits | None = None) -> StateHarness:
    state = StateHarness(limits=limits)
    state.configure(f"id-of-{name}", name, *members)
    state.raise_level(8)
    return state


def failure_code(state: StateHarness, command: c.Command) -> str:
    result = state.run(command)
    assert isinstance(result, c.Failure), result
    return result.code


def send_claim(owner: StateHarness, other: StateHarness) -> c.CommandResult:
    """Send the claim of ownership from one cluster to the other."""
    claim = info(owner, PREFIX).tells
    assert claim is not None
    return other.run(claim)


def move(old: StateHarness, new: StateHarness, source: str, to: str) -> None:
    """Move the prefix `PREFIX` from `old` to `new`, without faults."""
    new.done(FollowKeys(PREFIX, source, deletions=True))
    pull(new, old, PREFIX)
    old.done(MoveKeys(PREFIX, to))
    pull(new, old, PREFIX)
    assert info(new, PREFIX).in_charge
    for _ in range(100):
        done = send_claim(new, old)
        assert isinstance(done, c.Done)
        assert done.ok
        if done.version == 2:
            break
    assert failure_code(new, UnfollowKeys(PREFIX)) == "conflict"
    new.done(EndMove(PREFIX))
    new.refused(EndMove(PREFIX))


A, B = "metrics/a", "metrics/b"


def clusters(level: int = 12) -> tuple[StateHarness, StateHarness]:
    """Return a root cluster, and a group that owns `metrics/`."""
    root, group = cluster("main", member(1)), cluster("metrics", member(1))
    root.done(ADD)
    root.done(RenewDatacenter("metrics", "id-of-metrics", (GROUPS_SERVER,)))
    group.done(BelongTo("main", "id-of-main", (ServerElsewhere("10.0.0.1:8311", "1" * 40),), "metrics", SECRET))
    for state in (root, group):
        state.done(k.SetHistory())
        state.raise_level(level)
    move(root, group, "main", "metrics")
    return root, group


def transacted(state: StateHarness, command: c.Command) -> Transacted:
    result = state.run(command)
    assert isinstance(result, Transacted), result
    return result


def prepare(group: StateHarness, id: str, *steps: c.Step) -> int:
    result = transacted(group, c.PrepareTransaction(id, steps))
    assert not result.errors
    return result.index


def decision(root: StateHarness, *steps: c.Step, id: str = "t") -> c.DecideTransaction:
    numbers = tuple(range(10, 10 + len(steps)))
    return c.DecideTransaction(id, 1, root.machine.two_phase.shard_map_index, (("metrics", 7),), steps, numbers)
