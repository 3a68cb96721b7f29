"""Forced release of a lock: the holder is notified, and the next grant waits until it must know."""

import pytest

from coordd.messages import command as c
from coordd.messages.lock import LostLock
from coordd.messages.query import ListLocks, ListSessions, Locks, Sessions
from tests.support.state.harness import StateHarness
from tests.unit.state.locks.shared_locks import acquire, holders, lock_request, locks_of, queued, release


@pytest.mark.parametrize("kind", ["l", "l+", "l/1"])
def test_waiter_gets_the_lock_after_the_holders_ttl(many: StateHarness, kind: str) -> None:
    token = acquire(many, "s1", kind).token
    acquire(many, "s2", "l/1" if kind == "l/1" else "l")
    many.done(c.ForceLockRelease("l", "it hangs"))
    assert holders(many) == {}
    many.refused(c.KvPut("l/.lock", b"", acquire="s3"))
    assert many.failed(c.KvPut("k", b"", fence=c.Fence("l", token)), "conflict")
    assert locks_of(many, "s1").lost == (LostLock("s1", "l", token, "it hangs"),)
    assert many.machine.lost_locks(["s1", "s2"]) == locks_of(many, "s1").lost
    assert "it hangs" in many.failed(lock_request("s1", kind), "lock-lost")
    assert many.machine.last_delay_end() == many.time + 10 * 10**9
    many.tick(9)
    assert holders(many) == {}, "the TTL of its session is 10 s"
    many.tick(1)
    assert list(holders(many)) == ["s2"]
    many.done(c.ReleaseLocks("s1", ("l",)))
    assert list(holders(many)) == ["s2"]
    assert locks_of(many, "s1").lost == ()


@pytest.mark.parametrize("kind", ["l", "l+", "l/1"])
def test_waiter_gets_the_lock_as_soon_as_the_holder_acknowledges(many: StateHarness, kind: str) -> None:
    acquire(many, "s1", kind)
    acquire(many, "s2", "l/1" if kind == "l/1" else "l")
    many.done(c.ForceLockRelease("l", "it hangs"))
    assert release(many, "s1") == c.Done(many.index)
    assert list(holders(many)) == ["s2"]
    assert acquire(many, "s1", "l/1" if kind == "l/1" else "l").position == 1, "the former holder may queue again"


def test_reason_is_recorded_with_the_past_holder(many: StateHarness) -> None:
    acquire(many, "s1", "l")
    many.done(c.ForceLockRelease("l", "it hangs"))
    value = many.get(Locks, ListLocks("l", past=True))
    (past,) = value.locks[0].past
    assert (past.holder.session, past.how, past.reason, past.until) == ("s1", "forced", "it hangs", many.time)


def test_forced_release_by_token_affects_only_that_holder(many: StateHarness) -> None:
    first, second = acquire(many, "s1", "l+").token, acquire(many, "s2", "l+").token
    many.refused(c.ForceLockRelease("l", "why", second + 1))
    many.done(c.ForceLockRelease("l", "why", second))
    assert holders(many) == {"s1": first}
    many.refused(c.ForceLockRelease("l", "why", second))
    many.refused(c.ForceLockRelease("other", "why"))


@pytest.mark.parametrize(
    "command", [c.LockAcquire("l", "s1"), c.KvPut("l/.lock", b"", acquire="s1")], ids=["old", "key"]
)
def test_holder_that_only_watches_its_renewals_loses_its_session(many: StateHarness, command: c.Command) -> None:
    many.run(command)
    token = holders(many)["s1"]
    acquire(many, "s2", "l")
    many.done(c.ForceLockRelease("l", "it hangs"))
    assert many.value(ListSessions(id="s1")) == Sessions(())
    assert queued(many) == ["s2"]
    many.refused(c.LockRelease("l", token))
    many.tick(10)
    assert list(holders(many)) == ["s2"]


def test_late_acknowledgement_keeps_the_lock_delay_of_a_later_holder(many: StateHarness) -> None:
    many.session("slow", lock_delay_ms=30_000)
    acquire(many, "s1", "l")
    many.done(c.ForceLockRelease("l", "it hangs"))
    acquire(many, "slow", "l")
    many.tick(10)
    many.done(c.DestroySession("slow"))
    many.done(c.ReleaseLocks("s1", ("l",)))
    assert acquire(many, "s2", "l").tokens == ()


@pytest.mark.parametrize("reason", ["", "x" * 257, "a\nb"])
def test_invalid_reason_fails(many: StateHarness, reason: str) -> None:
    acquire(many, "s1", "l")
    many.failed(c.ForceLockRelease("l", reason))
