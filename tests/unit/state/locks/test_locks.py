"""Exclusive locks: the queue, fencing tokens, deadlines and lock delays."""

import pytest

from coordd.messages.command import DestroySession, LockAcquire, LockGrant, LockRelease
from coordd.messages.query import ListLocks, LockInfo, Locks, LockWaiter
from coordd.state.limits import Limits
from tests.support.state.harness import SECOND, StateHarness

WAIT = 60_000


def lock(state: StateHarness, name: str = "l") -> LockInfo | None:
    value = state.get(Locks, ListLocks(name))
    return value.locks[0] if value.locks else None


def held(state: StateHarness, name: str = "l") -> tuple[str, int]:
    info = lock(state, name)
    return (info.holder, info.token) if info is not None else ("", 0)


def test_lock_is_granted_in_fifo_order(state: StateHarness) -> None:
    first, second, third = (state.session(name) for name in ("s1", "s2", "s3"))
    assert state.grant(LockAcquire("l", first)) == LockGrant(4, token=4, holder=first)
    assert state.grant(LockAcquire("l", second, WAIT)) == LockGrant(5, position=1, holder=first)
    assert state.grant(LockAcquire("l", third, WAIT)) == LockGrant(6, position=2, holder=first)
    assert state.grant(LockAcquire("l", second, WAIT)) == LockGrant(7, position=1, holder=first)
    state.done(LockRelease("l", 4))
    assert held(state) == (second, 8)
    assert {("lock", "l"), ("locks",)} <= state.machine.changes
    state.done(LockRelease("l", 8))
    assert held(state) == (third, 9)
    state.done(LockRelease("l", 9))
    assert lock(state) is None
    assert state.ask(ListLocks("l")).index == 10


def test_deadline_of_a_waiter_is_replicated(state: StateHarness) -> None:
    first, second, third = (state.session(name) for name in ("s1", "s2", "s3"))
    state.grant(LockAcquire("l", first))
    state.grant(LockAcquire("l", second, wait_ms=2_000))
    state.grant(LockAcquire("l", third, wait_ms=5_000))
    assert state.machine.lock_deadlines() == state.time + 2 * SECOND
    info = lock(state)
    assert info is not None
    assert info.waiters == (LockWaiter(second, state.time + 2 * SECOND), LockWaiter(third, state.time + 5 * SECOND))
    state.time += 2 * SECOND
    state.done(LockRelease("l", 4))  # at that very time the first waiter's deadline has passed
    assert held(state) == (third, state.index)
    assert state.machine.lock_deadlines() is None


def test_lock_delay_after_the_end_of_a_session(state: StateHarness) -> None:
    first, second, third = (state.session(name, lock_delay_ms=5_000) for name in ("s1", "s2", "s3"))
    state.grant(LockAcquire("l", first))
    state.grant(LockAcquire("l", second, WAIT))
    state.done(DestroySession(first))
    over = state.time + 5 * SECOND
    assert lock(state) == LockInfo("l", "", 0, (LockWaiter(second, state.time + 60 * SECOND),), over, delay_end=over)
    assert state.machine.lock_deadlines() == over
    assert state.grant(LockAcquire("l", third)) == LockGrant(state.index)
    state.tick(4.9)
    assert held(state) == ("", 0)
    state.tick(0.1)
    assert held(state) == (second, state.index)


def test_delay_is_at_most_a_minute(state: StateHarness) -> None:
    state.grant(LockAcquire("l", state.session(lock_delay_ms=10 * WAIT)))
    state.done(DestroySession("s1"))
    assert state.machine.lock_deadlines() == state.time + 60 * SECOND


def test_session_must_be_alive(state: StateHarness) -> None:
    assert state.failed(LockAcquire("l", "missing")).startswith("invalid session")
    state.failed(LockAcquire("l", state.session(), wait_ms=-1))


def test_queue_and_locks_of_a_session_are_bounded() -> None:
    state = StateHarness(limits=Limits(waiters_for_one_lock=2, held_by_one_session=2))
    for number in range(4):
        state.session(f"s{number}")
    state.grant(LockAcquire("l", "s0"))
    state.grant(LockAcquire("l", "s1", WAIT))
    state.grant(LockAcquire("l", "s2", WAIT))
    state.failed(LockAcquire("l", "s3", WAIT), "busy")
    state.grant(LockAcquire("m", "s1"))
    state.failed(LockAcquire("n", "s1"), "busy")
    assert state.grant(LockAcquire("l", "s1", WAIT)).position == 1
    assert state.machine.verify()


def test_expired_waiters_are_removed_in_batches_and_never_granted() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=1))
    first, second, third, fourth = (state.session(f"s{number}") for number in range(4))
    state.grant(LockAcquire("l", first))
    for waiter in (second, third, fourth):
        state.grant(LockAcquire("l", waiter, wait_ms=1_000))
    state.time += 2 * SECOND
    state.done(LockRelease("l", 5))
    assert held(state) == ("", 0), "two expired waiters are still in the queue"
    state.tick()
    assert lock(state) is not None
    state.tick()
    assert lock(state) is None
    assert state.machine.verify()


@pytest.mark.parametrize("name", ["", "x" * 129, "a\nb"])
def test_invalid_lock_names_fail(state: StateHarness, name: str) -> None:
    state.failed(LockAcquire(name, state.session()))


def test_refused_acquire_that_removes_an_unused_lock_wakes_its_watchers() -> None:
    """Two lock delays end at once, and one command processes only the first. The refused request removes the second
    lock."""
    state = StateHarness(limits=Limits(rows_for_one_command=1, held_by_one_session=2))
    holder, full = state.session("s1", lock_delay_ms=3_000), state.session("s2", ttl_ms=60_000)
    for name in ("l1", "l2"):
        state.grant(LockAcquire(name, holder))
        state.grant(LockAcquire(f"other-{name}", full))
    state.done(DestroySession(holder))
    before = state.ask(ListLocks("l2"))
    state.time += 3 * SECOND
    state.run(LockAcquire("l2", full))  # refused: it holds too many
    state.run(DestroySession("missing"))
    state.run(DestroySession("missing"))
    seen = state.ask(ListLocks("l2"))
    assert seen.value != before.value
    assert seen.index > before.index, "l2 was removed without waking its watchers"
