"""Sessions: creation, invalidation, expiry and the leader's timers."""

import pytest

from coordd.messages import command as c
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.query import KvGet, KvList, KvPairs, ListSessions, SessionInfo, Sessions
from coordd.state.keys.schema import KvRow
from coordd.state.limits import Limits
from coordd.state.locks.sessions import SessionAlive
from tests.support.state.exported import clear
from tests.support.state.harness import StateHarness


def ids(state: StateHarness, query: ListSessions | None = None) -> list[str]:
    return [session.id for session in state.get(Sessions, query or ListSessions()).sessions]


def test_sessions_are_created_and_listed(state: StateHarness) -> None:
    state.node()
    state.done(c.CreateSession("s2", "n1", "web", ttl_ms=10_000, lock_delay_ms=1, behavior="delete"))
    state.session("s1")
    assert ids(state) == ["s1", "s2"]
    assert ids(state, ListSessions(node="N1")) == ["s2"]
    assert state.value(ListSessions(id="s2")) == Sessions(
        (SessionInfo("s2", "web", "n1", 10_000, 1, "delete", ("serfHealth",), (), 3, 3),)
    )
    assert state.machine.sessions_alive() == [SessionAlive("s1", 4, 10_000), SessionAlive("s2", 3, 10_000, 10_000)]
    assert state.machine.sessions_alive({"s2", "gone"}) == [SessionAlive("s2", 3, 10_000, 10_000)]
    assert state.ask(ListSessions(id="s2")).index == 3


def test_sessions_without_ttl_have_no_timer(state: StateHarness) -> None:
    state.node()
    state.done(c.CreateSession("s1", "n1"))
    assert state.machine.sessions_alive() == state.machine.sessions_alive({"s1"}) == []


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (c.CreateSession("", "n1"), "missing session id"),
        (c.CreateSession("a b", "n1"), "letters"),
        (c.CreateSession("s", "n2"), "missing node registration"),
        (c.CreateSession("s", "n1", node_checks=("nope",)), "missing check"),
        (c.CreateSession("s", "n1", service_checks=("nope",)), "missing check"),
        (c.CreateSession("s", "n1", node_checks=("bad",)), "critical"),
        (c.CreateSession("s", "n1", ttl_ms=999), "TTL"),
        (c.CreateSession("s", "n1", ttl_ms=-1), "TTL"),
        (c.CreateSession("s", "n1", ttl="1" * 65), "TTL"),
        (c.CreateSession("s", "n1", ttl_ms=24 * 3600 * 1000 + 1), "TTL"),
        (c.CreateSession("s", "n1", lock_delay_ms=1 << 60), "lock delay"),
        (c.CreateSession("s", "", node_checks=()), "needs a TTL"),
        (c.CreateSession("s", "", ttl_ms=2_000), "can't have checks"),
        (c.CreateSession("s", "n1", node_checks=("x",) * 65), "at most"),
    ],
)
def test_invalid_sessions_fail(state: StateHarness, command: c.CreateSession, reason: str) -> None:
    state.node()
    state.done(c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("bad", "bad", "critical"),)))
    assert reason in state.failed(command)


def test_expiry_needs_the_current_term_and_create_index(state: StateHarness) -> None:
    state.session("s1")
    state.refused(c.ExpireSessions(2, (("s1", 1),)))
    state.done(c.ExpireSessions(1, (("s1", 9), ("missing", 1))))
    assert ids(state) == ["s1"]
    state.done(c.ExpireSessions(1, (("s1", 1),)))
    assert ids(state) == []


def test_sessions_are_bounded_per_command_and_in_total() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=2, sessions=2))
    state.session("s1")
    state.session("s2")
    state.failed(c.CreateSession("s3", "", ttl_ms=2_000, node_checks=()), "busy")
    state.failed(c.ExpireSessions(1, (("s1", 1), ("s2", 2), ("s3", 3))))
    assert ids(state) == ["s1", "s2"]
    state.done(c.ExpireSessions(1, (("s1", 1),)))
    state.session("s3")
    assert ids(state) == ["s2", "s3"]


def bound(state: StateHarness) -> None:
    """Create s1 bound to serfHealth, s2 bound to a service check, and s3 bound only to the node."""
    state.node()
    web = c.ServiceDefinition("web1", "web")
    checks = (c.CheckDefinition("alive", "alive", "warning", "web1"), c.CheckDefinition("disk", "disk", "passing"))
    state.done(c.Register("n1", "10.0.0.1", services=(web,), checks=checks))
    state.done(c.CreateSession("s1", "n1"))
    state.done(c.CreateSession("s2", "n1", node_checks=(), service_checks=("alive",)))
    state.done(c.CreateSession("s3", "n1", node_checks=()))
    state.done(c.KvPut("k", b"", acquire="s1"))


@pytest.mark.parametrize(
    ("command", "left"),
    [
        (c.SetNodeStatus(1, (c.NodeStatus("n1", "critical"),)), ["s2", "s3"]),
        (c.SetNodeStatus(1, (c.NodeStatus("n1", "warning"),)), ["s1", "s2", "s3"]),
        (c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("alive", "", "critical", "web1"),)), ["s1", "s3"]),
        (c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("disk", "", "critical"),)), ["s1", "s2", "s3"]),
        (c.Deregister("n1", check_id="alive"), ["s1", "s3"]),
        (c.Deregister("n1", service_id="web1"), ["s1", "s3"]),
        (c.Deregister("n1"), []),
    ],
)
def test_failed_or_removed_check_invalidates_its_sessions(
    state: StateHarness, command: c.SetNodeStatus | c.Register | c.Deregister, left: list[str]
) -> None:
    bound(state)
    state.done(command)
    assert ids(state) == left
    assert state.get(KvPairs, KvGet("k")).pairs[0].session == ("s1" if "s1" in left else "")


def test_node_check_may_be_listed_as_a_service_check(state: StateHarness) -> None:
    state.node()
    state.done(c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("disk", "disk", "passing"),)))
    state.done(c.CreateSession("s", "n1", node_checks=(), service_checks=("disk",)))
    state.done(c.Deregister("n1", check_id="disk"))
    assert ids(state) == []


def test_key_without_a_session_does_not_block_a_restore(state: StateHarness) -> None:
    """An archive is external input, so its keys may refer to sessions that it lacks."""
    state.restore_tables(kv=[KvRow("k", 0, 1, 1, 1, 1, "lost", b"")])
    assert "session='lost'" in repr(state.value(KvGet("k")))
    clear(state)
    state.restore_tables()
    assert state.value(KvGet("k")) == KvPairs(())


def holding(state: StateHarness, sessions: int, keys: int) -> None:
    for session in range(sessions):
        state.session(f"s{session}", behavior="delete", lock_delay_ms=0)
        for key in range(keys):
            state.done(c.KvPut(f"k/{session}/{key}", b"", acquire=f"s{session}"))


def kept(state: StateHarness) -> int:
    return len(state.get(KvPairs, KvList("k/")).pairs)


def expire_all(state: StateHarness) -> None:
    alive = state.machine.sessions_alive()
    state.done(c.ExpireSessions(state.term, tuple((session.id, session.create_index) for session in alive)))


def test_sessions_expire_in_bounded_batches() -> None:
    state = StateHarness(limits=Limits(portion=5), level=4)
    holding(state, sessions=6, keys=2)
    expire_all(state)
    assert (ids(state), kept(state)) == (["s2", "s3", "s4", "s5"], 8)
    assert state.machine.has_ending_sessions
    assert state.machine.sessions_alive() == [], "a new leader must not let clients renew them"
    assert state.machine.lock_deadlines() == state.machine.state_time, "the leader must continue at once"
    again = state.run(c.CreateSession("s2", "", ttl_ms=10_000, node_checks=()))
    assert isinstance(again, c.Failure), "the session still exists"
    assert (ids(state), kept(state)) == (["s4", "s5"], 4)
    state.tick()
    assert (ids(state), kept(state)) == ([], 0)
    assert not state.machine.has_ending_sessions
    assert state.machine.lock_deadlines() is None


@pytest.mark.parametrize("portion", [1, 2])
def test_session_expired_early_keeps_its_delay_if_its_node_is_removed_first(portion: int) -> None:
    """A restore expires sessions before their TTL has passed, so the holder may still believe that it has the lock."""
    state = StateHarness(limits=Limits(portion=portion), level=4)
    state.node()
    for name in ("s1", "s2", "s3", "s4"):
        state.session(name, node="n1", ttl_ms=10_000, lock_delay_ms=0)
    state.done(c.KvPut("k", b"", acquire="s4"))
    alive = state.machine.sessions_alive()
    state.done(c.ExpireSessions(state.term, tuple((session.id, session.create_index) for session in alive), early=True))
    state.done(c.Deregister("n1"))
    while state.machine.has_ending_sessions:
        state.tick()
    state.session("next")
    state.refused(c.KvPut("k", b"", acquire="next"))


def test_restore_destroys_sessions_whose_expiry_is_pending() -> None:
    state = StateHarness(limits=Limits(portion=1), level=4)
    holding(state, sessions=3, keys=0)
    state.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 4, False)))
    expire_all(state)
    assert state.machine.has_ending_sessions
    state.done(FinishRestore("r", 0))
    assert not state.machine.has_ending_sessions
    assert ids(state) == []
