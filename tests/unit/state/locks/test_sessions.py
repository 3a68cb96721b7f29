"""Sessions: what they need to be created, what ends them, what the leader's timers see."""

import msgspec
import pytest

from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, RestoreRows
from coordd.messages.command import (
    CheckDefinition,
    CreateSession,
    Deregister,
    Done,
    ExpireClients,
    ExpireSessions,
    Failure,
    KvPut,
    NodeStatus,
    RaiseFeatureLevel,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.query import KvGet, KvList, KvPairs, ListSessions, SessionInfo, Sessions
from coordd.state.keys.schema import KvRow
from coordd.state.limits import Limits
from coordd.state.locks.sessions import SessionAlive
from tests.unit.state.harness import StateHarness


def ids(world: StateHarness, query: ListSessions | None = None) -> list[str]:
    return [session.id for session in world.get(Sessions, query or ListSessions()).sessions]


def test_create_and_list(world: StateHarness) -> None:
    world.node()
    world.done(CreateSession("s2", "n1", "web", ttl_ms=10_000, lock_delay_ms=1, behavior="delete"))
    world.session("s1")
    assert ids(world) == ["s1", "s2"]
    assert ids(world, ListSessions(node="N1")) == ["s2"]
    assert world.value(ListSessions(id="s2")) == Sessions(
        (SessionInfo("s2", "web", "n1", 10_000, 1, "delete", ("serfHealth",), (), 3, 3),)
    )
    assert world.machine.sessions_alive() == [SessionAlive("s1", 4, 10_000), SessionAlive("s2", 3, 10_000, 10_000)]
    assert world.machine.sessions_alive({"s2", "gone"}) == [SessionAlive("s2", 3, 10_000, 10_000)]
    assert world.ask(ListSessions(id="s2")).index == 3


def test_sessions_without_ttl_have_no_timer(world: StateHarness) -> None:
    world.node()
    world.done(CreateSession("s1", "n1"))
    assert world.machine.sessions_alive() == world.machine.sessions_alive({"s1"}) == []


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (CreateSession("", "n1"), "missing session id"),
        (CreateSession("a b", "n1"), "letters"),
        (CreateSession("s", "n2"), "missing node registration"),
        (CreateSession("s", "n1", node_checks=("nope",)), "missing check"),
        (CreateSession("s", "n1", service_checks=("nope",)), "missing check"),
        (CreateSession("s", "n1", node_checks=("bad",)), "critical"),
        (CreateSession("s", "n1", ttl_ms=999), "TTL"),
        (CreateSession("s", "n1", ttl_ms=-1), "TTL"),
        (CreateSession("s", "n1", ttl="1" * 65), "TTL"),
        (CreateSession("s", "n1", ttl_ms=24 * 3600 * 1000 + 1), "TTL"),
        (CreateSession("s", "n1", lock_delay_ms=1 << 60), "lock delay"),
        (CreateSession("s", "", node_checks=()), "needs a TTL"),
        (CreateSession("s", "", ttl_ms=2_000), "can't have checks"),
        (CreateSession("s", "n1", node_checks=("x",) * 65), "at most"),
    ],
)
def test_what_can_not_be_created(world: StateHarness, command: CreateSession, reason: str) -> None:
    world.node()
    world.done(Register("n1", "10.0.0.1", checks=(CheckDefinition("bad", "bad", "critical"),)))
    assert reason in world.failed(command)


def test_expire_names_a_session_instance_and_a_term(world: StateHarness) -> None:
    world.session("s1")
    world.refused(ExpireSessions(2, (("s1", 1),)))
    world.done(ExpireSessions(1, (("s1", 9), ("nobody", 1))))
    assert ids(world) == ["s1"]
    world.done(ExpireSessions(1, (("s1", 1),)))
    assert ids(world) == []


def test_sessions_in_one_command_and_at_all_are_bounded() -> None:
    world = StateHarness(limits=Limits(rows_for_one_command=2, sessions=2))
    world.session("s1")
    world.session("s2")
    world.failed(CreateSession("s3", "", ttl_ms=2_000, node_checks=()), "busy")
    world.failed(ExpireSessions(1, (("s1", 1), ("s2", 2), ("s3", 3))))
    assert ids(world) == ["s1", "s2"]
    world.done(ExpireSessions(1, (("s1", 1),)))
    world.session("s3")
    assert ids(world) == ["s2", "s3"]


def bound(world: StateHarness) -> None:
    """s1 hangs on serfHealth, s2 on a service's check, s3 on nothing but the node."""
    world.node()
    web = ServiceDefinition("web1", "web")
    checks = (CheckDefinition("alive", "alive", "warning", "web1"), CheckDefinition("disk", "disk", "passing"))
    world.done(Register("n1", "10.0.0.1", services=(web,), checks=checks))
    world.done(CreateSession("s1", "n1"))
    world.done(CreateSession("s2", "n1", node_checks=(), service_checks=("alive",)))
    world.done(CreateSession("s3", "n1", node_checks=()))
    world.done(KvPut("k", b"", acquire="s1"))


@pytest.mark.parametrize(
    ("command", "left"),
    [
        (SetNodeStatus(1, (NodeStatus("n1", "critical"),)), ["s2", "s3"]),
        (SetNodeStatus(1, (NodeStatus("n1", "warning"),)), ["s1", "s2", "s3"]),
        (Register("n1", "10.0.0.1", checks=(CheckDefinition("alive", "", "critical", "web1"),)), ["s1", "s3"]),
        (Register("n1", "10.0.0.1", checks=(CheckDefinition("disk", "", "critical"),)), ["s1", "s2", "s3"]),
        (Deregister("n1", check_id="alive"), ["s1", "s3"]),
        (Deregister("n1", service_id="web1"), ["s1", "s3"]),
        (Deregister("n1"), []),
    ],
)
def test_what_ends_a_session(
    world: StateHarness, command: SetNodeStatus | Register | Deregister, left: list[str]
) -> None:
    bound(world)
    world.done(command)
    assert ids(world) == left
    value = world.get(KvPairs, KvGet("k"))
    assert value.pairs[0].session == ("s1" if "s1" in left else "")


def test_a_check_of_the_node_may_be_named_as_one_of_a_service(world: StateHarness) -> None:
    world.node()
    world.done(Register("n1", "10.0.0.1", checks=(CheckDefinition("disk", "disk", "passing"),)))
    world.done(CreateSession("s", "n1", node_checks=(), service_checks=("disk",)))
    world.done(Deregister("n1", check_id="disk"))
    assert ids(world) == []


def test_key_without_a_session_does_not_block_a_restore(world: StateHarness) -> None:
    """An archive comes from outside: its keys may be held by sessions that it lacks."""
    info, held = ArchiveInfo(1, 1, 0, 1, access_control=False), KvRow("k", 0, 1, 1, 1, 1, "lost", b"")
    world.done(BeginRestore("first", info))
    world.done(RestoreRows("first", 0, msgspec.msgpack.encode((("kv", (held,)),))))
    world.done(FinishRestore("first", 1))
    assert "session='lost'" in repr(world.value(KvGet("k")))
    while world.run(ClearRestore()) != Done(world.index, ok=False):
        pass
    world.done(BeginRestore("second", info))
    world.done(FinishRestore("second", 0))
    assert world.value(KvGet("k")) == KvPairs(())


def holding(world: StateHarness, sessions: int, keys: int) -> None:
    for session in range(sessions):
        world.session(f"s{session}", behavior="delete", lock_delay_ms=0)
        for key in range(keys):
            world.done(KvPut(f"k/{session}/{key}", b"", acquire=f"s{session}"))


def kept(world: StateHarness) -> int:
    return len(world.get(KvPairs, KvList("k/")).pairs)


def expire_all(world: StateHarness) -> None:
    alive = world.machine.sessions_alive()
    world.done(ExpireSessions(world.term, tuple((one.id, one.create_index) for one in alive)))


def test_one_command_ends_no_more_sessions_than_it_has_time_for() -> None:
    world = StateHarness(limits=Limits(portion=5))
    world.done(RaiseFeatureLevel(1, 4))
    holding(world, sessions=6, keys=2)
    expire_all(world)
    assert (ids(world), kept(world)) == (["s2", "s3", "s4", "s5"], 8)
    assert world.machine.has_ending_sessions
    assert world.machine.sessions_alive() == [], "another leader would let their holders renew them"
    assert world.machine.lock_deadlines() == world.machine.state_time, "the leader is to go on at once"
    again = world.run(CreateSession("s2", "", ttl_ms=10_000, node_checks=()))
    assert isinstance(again, Failure), "it is still there"
    assert (ids(world), kept(world)) == (["s4", "s5"], 4)
    world.done(ExpireClients(1, ()))
    assert (ids(world), kept(world)) == ([], 0)
    assert not world.machine.has_ending_sessions
    assert world.machine.lock_deadlines() is None


@pytest.mark.parametrize("portion", [1, 2])
def test_session_marked_for_early_loss_is_treated_so_however_it_ends(portion: int) -> None:
    """Its holder may not know of the restore, even if its node is gone too before there was time to end the session."""
    world = StateHarness(limits=Limits(portion=portion))
    world.done(RaiseFeatureLevel(1, 4))
    world.node()
    for name in ("s1", "s2", "s3", "s4"):
        world.session(name, node="n1", ttl_ms=10_000, lock_delay_ms=0)
    world.done(KvPut("k", b"", acquire="s4"))
    alive = world.machine.sessions_alive()
    world.done(ExpireSessions(world.term, tuple((one.id, one.create_index) for one in alive), early=True))
    world.done(Deregister("n1"))
    while world.machine.has_ending_sessions:
        world.done(ExpireClients(1, ()))
    world.session("next")
    world.refused(KvPut("k", b"", acquire="next"))


def test_a_restore_ends_those_too_that_were_about_to_end() -> None:
    world = StateHarness(limits=Limits(portion=1))
    world.done(RaiseFeatureLevel(1, 4))
    holding(world, sessions=3, keys=0)
    world.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 4, False)))
    expire_all(world)
    assert world.machine.has_ending_sessions
    world.done(FinishRestore("r", 0))
    assert not world.machine.has_ending_sessions
    assert ids(world) == []
