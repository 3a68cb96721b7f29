"""Shared locks, semaphores and multi-lock requests: grants, order and fencing tokens."""

import pytest

from coordd.messages import command as c
from coordd.messages.lock import (
    MAX_LOCKS,
    AcquiredLocks,
    GetLockGraph,
    LockGraph,
    LockHolder,
    LockUser,
    LockWait,
    PastHolder,
    SessionLock,
    SessionLocks,
)
from coordd.messages.query import KvGet, KvPairs, ListLocks, LockInfo, Locks, LockWaiter
from coordd.state.limits import Limits
from coordd.state.locks import deadlock as lock_graph
from tests.support.state.harness import LOCK_FLAGS, SECOND, SEMAPHORE_FLAGS, StateHarness, with_rules
from tests.unit.state.locks.shared_locks import (
    ME,
    WAIT,
    acquire,
    holders,
    lock_info,
    lock_request,
    locks_of,
    queued,
    release,
    with_sessions,
)

# --- shared ------------------------------------------------------------------------------------------------------------


def test_tokens_rise_when_one_entry_makes_several_grants() -> None:
    many = with_sessions(StateHarness(limits=Limits(past_holders_of_one_lock=1, lock_holders=1)))
    acquire(many, "s1", "l")
    for session in ("s2", "s3", "s4"):
        acquire(many, session, "l+")
    release(many, "s1")
    group = holders(many)
    assert sorted(group.values()) == [many.index, many.index + 1, many.index + 2]
    many.done(c.ExpireSessions(many.term, tuple((id, index) for id, index in created(many) if id in group)))
    assert lock_info(many) is None
    later = acquire(many, "s5", "l").token
    assert later > max(group.values()), "although this entry's index is lower"


def test_token_is_not_reissued_by_the_entry_with_that_index() -> None:
    """From level 6, fencing tokens keep increasing even if the table of past holders is full."""
    state = with_sessions(StateHarness(limits=Limits(lock_holders=1)))
    state.raise_level(6)
    acquire(state, "s6", "other")
    for session, lock in (("s1", "l"), ("s2", "l+"), ("s3", "l+"), ("s4", "l")):
        acquire(state, session, lock)
    release(state, "s1")
    before = holders(state)
    state.done(c.ExpireSessions(state.term, tuple((id, index) for id, index in created(state) if id in before)))
    assert holders(state)["s4"] > max(before.values())


def created(state: StateHarness) -> list[tuple[str, int]]:
    return [(session.id, session.create_index) for session in state.machine.sessions_alive()]


def test_each_holder_writes_under_its_own_token(many: StateHarness) -> None:
    first, second = acquire(many, "s1", "l+").token, acquire(many, "s2", "l+").token
    for token in (first, second):
        many.done(c.KvPut("k", b"", fence=c.Fence("l", token)))
    release(many, "s1")
    many.failed(c.KvPut("k", b"", fence=c.Fence("l", first)), "conflict")
    many.done(c.KvDelete("k", fence=c.Fence("l", second)))
    many.refused(c.LockRelease("l", first))


def test_upgrade_waits_for_the_other_readers_and_goes_before_the_queue(many: StateHarness) -> None:
    token = acquire(many, "s1", "l+").token
    acquire(many, "s2", "l+")
    acquire(many, "s3", "l")
    upgrade = acquire(many, "s1", "l")
    assert (upgrade.tokens, upgrade.position, upgrade.holder) == ((), 1, "s2")
    assert queued(many) == ["s1", "s3"]
    assert locks_of(many, "s1") == SessionLocks(
        (SessionLock("l", token, shared=True),), (SessionLock("l", 0, position=1),)
    ), "it shares the lock meanwhile"
    assert many.failed(lock_request("s2", "l"), "conflict").startswith("another session")
    release(many, "s2")
    assert holders(many) == {"s1": many.index}
    many.refused(c.LockRelease("l", token))
    assert acquire(many, "s1", "l").token == many.index - 2, "a retry returns the same token"
    release(many, "s1")
    assert list(holders(many)) == ["s3"]


def test_upgrade_without_others_is_granted_at_once(many: StateHarness) -> None:
    acquire(many, "s1", "l+")
    assert acquire(many, "s1", "l", wait=0).token == many.index
    assert holders(many) == {"s1": many.index}
    lock = lock_info(many)
    assert lock is not None
    assert lock.holders[0].shared is False


def test_retried_upgrade_replaces_its_expired_request() -> None:
    """One command removes only a bounded number of expired waiters."""
    state = with_sessions(StateHarness(limits=Limits(portion=1)))
    acquire(state, "s1", "l+")
    acquire(state, "s2", "l+")
    acquire(state, "s3", "a")
    for session, lock in (("s4", "a"), ("s5", "a"), ("s1", "l")):
        state.run(lock_request(session, lock, wait=1_000))
    state.time += 2 * SECOND
    release(state, "s2")
    assert acquire(state, "s1", "l").token == state.index
    assert queued(state) == []


def test_lock_acquired_before_level_5_can_be_downgraded_to_shared(state: StateHarness) -> None:
    token = state.run(c.LockAcquire("l", state.session("old"))).token
    state.session("waits")
    state.run(c.LockAcquire("l", "waits", WAIT))
    with_sessions(state)
    assert lock_info(state) == LockInfo(
        "l",
        "old",
        token,
        (LockWaiter("waits", state.time + 60 * SECOND),),
        0,
        holders=(LockHolder("old", token, False, LockUser(), 0),),
    )
    acquire(state, "s1", "l+")
    acquire(state, "old", "l+")
    assert holders(state) == {"old": token}
    release(state, "old")
    assert list(holders(state)) == ["waits"]


# --- semaphores ---


def test_all_holders_must_give_the_same_limit(many: StateHarness) -> None:
    acquire(many, "s1", "l/2")
    assert "with limit 2" in many.failed(lock_request("s2", "l/3"), "conflict")
    assert "with limit 2" in many.failed(lock_request("s2", "l+"), "conflict")
    assert "with limit 2" in many.failed(c.LockAcquire("l", "s2"), "conflict")
    release(many, "s1")
    acquire(many, "s1", "l")
    assert "without a limit" in many.failed(lock_request("s2", "l/3"), "conflict")
    acquire(many, "s2", "m")
    acquire(many, "s3", "n/4", "m")
    assert "with limit 4" in many.failed(lock_request("s4", "n/3"), "conflict"), "a waiter has set the limit"


# --- multi-lock requests ---


def test_multi_lock_request_is_atomic(many: StateHarness) -> None:
    acquire(many, "s1", "b")
    assert acquire(many, "s2", "a", "b", "c", wait=0) == AcquiredLocks(many.index, holder="s1", lock="b")
    assert lock_info(many, "a") is None
    assert acquire(many, "s2", "a", "b", "c").position == 1
    assert (queued(many, "a"), queued(many, "b"), queued(many, "c")) == (["s2"], ["s2"], ["s2"])
    assert acquire(many, "s3", "a", wait=0).lock == "a", "no request overtakes a waiter"
    release(many, "s1", "b")
    token = many.index
    assert [holders(many, name) for name in "abc"] == [{"s2": token}] * 3
    assert acquire(many, "s2", "c", "b", "a").tokens == (token,) * 3
    assert release(many, "s2", "a", "b", "c") == c.Done(many.index)
    assert many.value(ListLocks()) == Locks(())


def test_leaving_one_queue_leaves_all(many: StateHarness) -> None:
    acquire(many, "s1", "a", "b")
    acquire(many, "s2", "a", "b")
    many.done(c.LockCancel("b", "s2"))
    assert (queued(many, "a"), queued(many, "b")) == ([], [])
    acquire(many, "s2", "a", "b")
    assert acquire(many, "s2", "b", "a", wait=0).position == 0
    assert queued(many, "a") == []
    many.run(lock_request("s2", "a", "b", wait=1_000))
    many.tick(2)
    assert (queued(many, "a"), queued(many, "b")) == ([], [])
    assert release(many, "s2", "a") == c.Done(many.index, ok=False)


@pytest.mark.parametrize(
    "command",
    [
        lock_request("s1"),
        lock_request("s1", "a", "a"),
        lock_request("s1", *(f"l{number}" for number in range(MAX_LOCKS + 1))),
        lock_request("s1", "x" * 129),
        lock_request("missing", "a"),
        lock_request("s1", "a", wait=-1),
        lock_request("s1", "a+/3"),
        lock_request("s1", "a/5000"),
        lock_request("s1", "a", user=LockUser(purpose="x" * 513)),
        lock_request("s1", "a", user=LockUser(host="x" * 129)),
        c.ReleaseLocks("s1", ("a",) * (MAX_LOCKS + 1)),
    ],
    ids=lambda command: repr(command)[:60],
)
def test_invalid_lock_requests_fail(many: StateHarness, command: c.AcquireLocks | c.ReleaseLocks) -> None:
    many.failed(command)


def test_queues_and_sessions_are_bounded() -> None:
    state = with_sessions(
        StateHarness(limits=Limits(waiters_for_one_lock=1, held_by_one_session=3, holders_of_one_lock=2))
    )
    acquire(state, "s1", "a+", "b+")
    state.failed(lock_request("s1", "c", "d"), "busy")
    acquire(state, "s1", "c")
    state.failed(lock_request("s1", "d"), "busy")
    acquire(state, "s2", "a+")
    assert "2 sessions share" in state.failed(lock_request("s3", "a+"), "busy")
    acquire(state, "s3", "a")
    assert "1 sessions wait" in state.failed(lock_request("s4", "d", "a"), "busy")


# --- the end of a session ----------------------------------------------------------------------------------------------


def test_lock_delay_blocks_a_new_session_with_the_same_id(state: StateHarness) -> None:
    with_sessions(state, lock_delay_ms=5_000)
    state.raise_level(6)
    acquire(state, "s1", "l/2")
    acquire(state, "s2", "l/2")
    state.done(c.DestroySession("s1"))
    state.session("s1", lock_delay_ms=0)
    acquire(state, "s1", "l/2")
    acquire(state, "s3", "l/2")
    state.done(c.DestroySession("s3"))
    assert list(holders(state)) == ["s2"]
    state.tick(5)
    assert list(holders(state)) == ["s2", "s1"]


def test_destroyed_session_leaves_all_queues_and_locks(many: StateHarness) -> None:
    acquire(many, "s1", "a+", "b")
    acquire(many, "s2", "a+")
    acquire(many, "s3", "b", "c")
    acquire(many, "s2", "a")
    for session in ("s2", "s3", "s1"):
        many.done(c.DestroySession(session))
    assert many.value(ListLocks()) == Locks(())
    assert many.machine.row_counts["lock_requests"] == 0


# --- Consul's clients --------------------------------------------------------------------------------------------------


def test_shared_lock_blocks_consul_clients(many: StateHarness) -> None:
    acquire(many, "s1", "l+")
    acquire(many, "s2", "l+")
    pairs = many.get(KvPairs, KvGet("l/.lock"))
    assert (pairs.pairs[0].session, pairs.pairs[0].flags) == ("", LOCK_FLAGS)
    many.refused(c.KvPut("l/.lock", b"", acquire="s3"))
    release(many, "s1")
    many.refused(c.KvPut("l/.lock", b"", acquire="s3"))
    release(many, "s2")
    assert many.value(KvGet("l/.lock")) == KvPairs(())
    many.done(c.KvPut("l/.lock", b"", acquire="s3"))
    assert acquire(many, "s1", "l+").position == 1
    many.done(c.KvDelete("l/.lock"))
    assert list(holders(many)) == ["s1"]


def test_lock_acquired_through_its_key_can_be_released_natively(many: StateHarness) -> None:
    many.done(c.KvPut("b/.lock", b"who", acquire="s1"))
    acquire(many, "s2", "a", "b+")
    release(many, "s1", "b")
    assert list(holders(many, "b")) == ["s2"]
    assert many.get(KvPairs, KvGet("b/.lock")).pairs[0].session == "", "a session on the key would reacquire the lock"


def test_consul_semaphore_is_not_a_counting_lock(many: StateHarness) -> None:
    many.done(c.KvPut("l/.lock", b"{}", SEMAPHORE_FLAGS))
    many.failed(lock_request("s1", "l/3"), "conflict")


def test_acquired_key_blocks_a_multi_lock_request(many: StateHarness) -> None:
    many.done(c.KvPut("b/.lock", b"", acquire="s1"))
    acquire(many, "s2", "a", "b")
    many.refused(c.KvPut("a/.lock", b"", acquire="s3"))
    many.done(c.KvPut("b/.lock", b"", release="s1"))
    assert [list(holders(many, name)) for name in "ab"] == [["s2"], ["s2"]]


# --- queries and wake-ups ---


def test_session_is_woken_only_by_its_own_locks(many: StateHarness) -> None:
    acquire(many, "s1", "l")
    acquire(many, "s2", "l")
    acquire(many, "s3", "l")
    topic = ("session-locks", "s3")
    release(many, "s1")
    assert ("session-locks", "s2") in many.machine.changes
    assert topic not in many.machine.changes
    assert locks_of(many, "s3").waiting == (SessionLock("l", 0, position=1),)
    release(many, "s2")
    assert topic in many.machine.changes
    assert locks_of(many, "s3") == SessionLocks((SessionLock("l", many.index),))


def test_lock_lists_holders_waiters_and_past_holders(many: StateHarness) -> None:
    since = many.time
    many.run(lock_request("s1", "l+", user=ME))
    token = many.index
    many.time += SECOND
    many.run(lock_request("s2", "l", user=ME))
    assert lock_info(many) == LockInfo(
        "l",
        "s1",
        token,
        (LockWaiter("s2", many.time + 60 * SECOND, False, ME, many.time),),
        0,
        holders=(LockHolder("s1", token, True, ME, since),),
    )
    release(many, "s1")
    many.done(c.DestroySession("s2"))
    assert lock_info(many) is None
    value = many.get(Locks, ListLocks("l", past=True))
    (lock,) = value.locks
    assert lock.past == (
        PastHolder(LockHolder("s2", token + 2, False, ME, many.time), many.time, "session ended"),
        PastHolder(LockHolder("s1", token, True, ME, since), many.time, "released"),
    )
    assert many.value(ListLocks("other", past=True)) == Locks(())


def test_past_holders_are_bounded() -> None:
    state = with_sessions(StateHarness(limits=Limits(past_holders_of_one_lock=2, lock_holders=5)))
    for name in ("a", "b", "c"):
        for session in ("s1", "s2", "s3"):
            acquire(state, session, name)
            release(state, session, name)
    value = state.get(Locks, ListLocks("c", past=True))
    assert [past_holder.holder.session for past_holder in value.locks[0].past] == ["s3", "s2"]
    assert state.machine.row_counts["lock_grants"] <= 5
    assert state.value(ListLocks("a", past=True)) == Locks(())
    assert state.machine.verify()


# --- the wait-for graph ---


def graph(state: StateHarness, prefix: str = "") -> LockGraph:
    return state.get(LockGraph, GetLockGraph(prefix))


def test_wait_graph_names_holders_predecessors_and_deadlocks(many: StateHarness) -> None:
    acquire(many, "s1", "a")
    acquire(many, "s2", "b+")
    acquire(many, "s3", "b+")
    acquire(many, "s4", "a", "b")
    acquire(many, "s2", "a+")
    acquire(many, "s1", "b+")
    assert graph(many) == LockGraph(
        (
            LockWait("a", "s4", ("s1",)),
            LockWait("a", "s2", ("s1", "s4")),
            LockWait("b", "s4", ("s2", "s3")),
            LockWait("b", "s1", ("s4",)),
        ),
        (("s1", "s2", "s4"),),
    )
    only_b = with_rules('{"lock": {"b": "read"}}')
    assert {wait.name for wait in many.value(GetLockGraph(), only_b).waits} == {"b"}
    assert graph(many, "a") == LockGraph((LockWait("a", "s4", ("s1",)), LockWait("a", "s2", ("s1", "s4"))))


def test_truncated_wait_graph_is_marked_partial(many: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    acquire(many, "s1", "a+")
    acquire(many, "s2", "a+")
    acquire(many, "s3", "a")
    acquire(many, "s4", "a")
    monkeypatch.setattr(lock_graph, "_MAX_WAITS", 1)
    assert graph(many) == LockGraph((LockWait("a", "s3", ("s1", "s2")),), partial=True)
    monkeypatch.setattr(lock_graph, "_MAX_WAITS", 9)
    monkeypatch.setattr(lock_graph, "_MAX_HOLDERS", 1)
    assert graph(many).partial


def test_wait_that_would_deadlock_is_refused_on_request(many: StateHarness) -> None:
    acquire(many, "s1", "a")
    acquire(many, "s2", "b")
    acquire(many, "s3", "c")
    assert isinstance(many.run(lock_request("s1", "b", refuse=True)), AcquiredLocks), "no session waits for s1"
    assert isinstance(many.run(lock_request("s2", "c", refuse=True)), AcquiredLocks)
    assert "deadlock" in many.failed(lock_request("s3", "a", refuse=True), "conflict")
    assert isinstance(many.run(lock_request("s4", "a", refuse=True)), AcquiredLocks), "it holds nothing"
    release(many, "s4", "a")
    acquire(many, "s3", "a")
    assert graph(many).circles == (("s1", "s2", "s3"),)


def test_deadlock_may_involve_a_waiter_for_several_locks(many: StateHarness) -> None:
    acquire(many, "s1", "b")
    acquire(many, "s2", "a", "b")
    assert "deadlock" in many.failed(lock_request("s1", "a", refuse=True), "conflict")


def test_deadlock_of_others_neither_refuses_a_wait_nor_stalls_the_search(many: StateHarness) -> None:
    acquire(many, "s1", "a")
    acquire(many, "s2", "b")
    acquire(many, "s1", "b")
    acquire(many, "s2", "a")
    acquire(many, "s3", "c")  # Deadlock detection skips sessions that hold no lock.
    assert isinstance(many.run(lock_request("s3", "a", refuse=True)), AcquiredLocks)


def test_deadlock_is_undecided_with_too_many_waiters(many: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_graph, "_MAX_SESSIONS", 2)
    acquire(many, "s1", "a")
    acquire(many, "s5", "b")
    for session in ("s2", "s3", "s4"):
        acquire(many, session, "a")
    many.failed(lock_request("s5", "a", refuse=True), "busy")


def test_find_cycles_returns_strongly_connected_components() -> None:
    edges = {"a": ["b"], "b": ["c", "d"], "c": ["a"], "d": ["e"], "e": ["d", "f"], "g": ["a", "e"]}
    assert lock_graph.find_cycles(edges) == [("a", "b", "c"), ("d", "e")]
    assert lock_graph.find_cycles({str(n): [str(n + 1)] for n in range(5_000)}) == []
