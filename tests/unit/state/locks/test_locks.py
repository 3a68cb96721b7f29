"""Locks: queue, tokens, deadlines, delays, and what the end of a session does."""

import pytest

from coordd.messages.command import (
    DestroySession,
    ExpireClients,
    LockAcquire,
    LockCancel,
    LockGrant,
    LockRelease,
)
from coordd.messages.query import ListLocks, LockInfo, Locks, LockWaiter
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness

WAIT = 60_000


def lock(world: StateHarness, name: str = "l") -> LockInfo | None:
    value = world.get(Locks, ListLocks(name))
    return value.locks[0] if value.locks else None


def held(world: StateHarness, name: str = "l") -> tuple[str, int]:
    found = lock(world, name)
    return (found.holder, found.token) if found is not None else ("", 0)


def tick(world: StateHarness, seconds: float) -> None:
    """Time passes, and the leader proposes something of no effect."""
    world.time += int(seconds * SECOND)
    world.done(ExpireClients(world.term, ()))


def test_first_come_first_served(world: StateHarness) -> None:
    one, two, three = (world.session(name) for name in ("s1", "s2", "s3"))
    assert world.grant(LockAcquire("l", one)) == LockGrant(4, token=4, holder=one)
    assert world.grant(LockAcquire("l", two, WAIT)) == LockGrant(5, position=1, holder=one)
    assert world.grant(LockAcquire("l", three, WAIT)) == LockGrant(6, position=2, holder=one)
    assert world.grant(LockAcquire("l", two, WAIT)) == LockGrant(7, position=1, holder=one)
    world.done(LockRelease("l", 4))
    assert held(world) == (two, 8)
    assert {("lock", "l"), ("locks",)} <= world.machine.changes
    world.done(LockRelease("l", 8))
    assert held(world) == (three, 9)
    world.done(LockRelease("l", 9))
    assert lock(world) is None
    assert world.ask(ListLocks("l")).index == 10


def test_asking_again_without_waiting_leaves_the_queue(world: StateHarness) -> None:
    one, two = world.session("s1"), world.session("s2")
    world.grant(LockAcquire("l", one))
    world.grant(LockAcquire("l", two, WAIT))
    assert world.grant(LockAcquire("l", two)).position == 0
    found = lock(world)
    assert found is not None
    assert found.waiters == ()


def test_deadline_of_a_waiter_is_replicated(world: StateHarness) -> None:
    one, two, three = (world.session(name) for name in ("s1", "s2", "s3"))
    world.grant(LockAcquire("l", one))
    world.grant(LockAcquire("l", two, wait_ms=2_000))
    world.grant(LockAcquire("l", three, wait_ms=5_000))
    assert world.machine.lock_deadlines() == world.time + 2 * SECOND
    found = lock(world)
    assert found is not None
    assert found.waiters == (LockWaiter(two, world.time + 2 * SECOND), LockWaiter(three, world.time + 5 * SECOND))
    world.time += 2 * SECOND
    world.done(LockRelease("l", 4))  # at that very time the first waiter's deadline has passed
    assert held(world) == (three, world.index)
    assert world.machine.lock_deadlines() is None


def test_lock_delay_after_the_end_of_a_session(world: StateHarness) -> None:
    one, two, three = (world.session(name, lock_delay_ms=5_000) for name in ("s1", "s2", "s3"))
    world.grant(LockAcquire("l", one))
    world.grant(LockAcquire("l", two, WAIT))
    world.done(DestroySession(one))
    over = world.time + 5 * SECOND
    assert lock(world) == LockInfo("l", "", 0, (LockWaiter(two, world.time + 60 * SECOND),), over)
    assert world.machine.lock_deadlines() == over
    assert world.grant(LockAcquire("l", three)) == LockGrant(world.index)
    tick(world, 4.9)
    assert held(world) == ("", 0)
    tick(world, 0.1)
    assert held(world) == (two, world.index)


def test_delay_is_at_most_a_minute(world: StateHarness) -> None:
    world.grant(LockAcquire("l", world.session(lock_delay_ms=10 * WAIT)))
    world.done(DestroySession("s1"))
    assert world.machine.lock_deadlines() == world.time + 60 * SECOND


def test_cancel(world: StateHarness) -> None:
    one, two, three = (world.session(name) for name in ("s1", "s2", "s3"))
    world.grant(LockAcquire("l", one))
    world.grant(LockAcquire("l", two, WAIT))
    world.grant(LockAcquire("l", three, WAIT))
    world.done(LockCancel("l", two))
    world.refused(LockCancel("l", two))
    world.done(LockCancel("l", one))  # granted meanwhile: released
    assert held(world) == (three, world.index)
    world.refused(LockCancel("nothing", one))


def test_session_must_be_alive(world: StateHarness) -> None:
    assert world.failed(LockAcquire("l", "nobody")).startswith("invalid session")
    world.failed(LockAcquire("l", world.session(), wait_ms=-1))


def test_queue_and_locks_of_a_session_are_bounded() -> None:
    world = StateHarness(limits=Limits(waiters_for_one_lock=2, held_by_one_session=2))
    for number in range(4):
        world.session(f"s{number}")
    world.grant(LockAcquire("l", "s0"))
    world.grant(LockAcquire("l", "s1", WAIT))
    world.grant(LockAcquire("l", "s2", WAIT))
    world.failed(LockAcquire("l", "s3", WAIT), "busy")
    world.grant(LockAcquire("m", "s1"))
    world.failed(LockAcquire("n", "s1"), "busy")
    assert world.grant(LockAcquire("l", "s1", WAIT)).position == 1
    assert world.machine.verify()


def test_waiters_whose_deadline_has_passed_leave_a_few_at_a_time_and_are_granted_nothing() -> None:
    world = StateHarness(limits=Limits(rows_for_one_command=1))
    one, two, three, four = (world.session(f"s{number}") for number in range(4))
    world.grant(LockAcquire("l", one))
    for waiter in (two, three, four):
        world.grant(LockAcquire("l", waiter, wait_ms=1_000))
    world.time += 2 * SECOND
    world.done(LockRelease("l", 5))
    assert held(world) == ("", 0), "two deadlines are yet to be noted, and have passed all the same"
    tick(world, 0)
    assert lock(world) is not None
    tick(world, 0)
    assert lock(world) is None
    assert world.machine.verify()


@pytest.mark.parametrize("name", ["", "x" * 129, "a\nb"])
def test_impossible_names(world: StateHarness, name: str) -> None:
    world.failed(LockAcquire(name, world.session()))


def test_a_refused_acquire_that_finds_a_lock_unwanted_is_seen() -> None:
    """More delays end at once than one command notes (10,000 in production)."""
    world = StateHarness(limits=Limits(rows_for_one_command=1, held_by_one_session=2))
    holder, full = world.session("s1", lock_delay_ms=3_000), world.session("s2", ttl_ms=60_000)
    for name in ("l1", "l2"):
        world.grant(LockAcquire(name, holder))
        world.grant(LockAcquire(f"other-{name}", full))
    world.done(DestroySession(holder))
    before = world.ask(ListLocks("l2"))
    world.time += 3 * SECOND
    world.run(LockAcquire("l2", full))  # refused: it holds too many
    world.run(DestroySession("nobody"))
    world.run(DestroySession("nobody"))
    seen = world.ask(ListLocks("l2"))
    assert seen.value != before.value
    assert seen.index > before.index, "l2 is gone, and whoever watches it was never told"
