"""An operator takes a lock from its holder, who is told, and whom nobody overlaps before he must know."""

import pytest

from coordd.messages.command import (
    Command,
    DestroySession,
    Done,
    ExpireClients,
    Fence,
    ForceLockRelease,
    KvPut,
    LockAcquire,
    LockRelease,
    ReleaseLocks,
)
from coordd.messages.lock import LostLock
from coordd.messages.query import ListLocks, ListSessions, Locks, Sessions
from tests.unit.state.harness import SECOND, StateHarness
from tests.unit.state.locks.shared_locks import ask, holders, of, queued, release, take


def pass_time(state: StateHarness, seconds: int) -> None:
    state.time += seconds * SECOND
    state.done(ExpireClients(state.term, ()))


@pytest.mark.parametrize("kind", ["l", "l+", "l/1"])
def test_the_next_one_gets_the_lock_when_the_holder_must_know(many: StateHarness, kind: str) -> None:
    token = take(many, "s1", kind).token
    take(many, "s2", "l/1" if kind == "l/1" else "l")
    many.done(ForceLockRelease("l", "it hangs"))
    assert holders(many) == {}
    many.refused(KvPut("l/.lock", b"", acquire="s3"))
    assert many.failed(KvPut("k", b"", fence=Fence("l", token)), "conflict")
    assert of(many, "s1").lost == (LostLock("s1", "l", token, "it hangs"),)
    assert many.machine.lost_locks(["s1", "s2"]) == of(many, "s1").lost
    assert "it hangs" in many.failed(ask("s1", kind), "lock-lost")
    pass_time(many, 9)
    assert holders(many) == {}, "the TTL of its session is 10 s"
    pass_time(many, 1)
    assert list(holders(many)) == ["s2"]
    many.done(ReleaseLocks("s1", ("l",)))
    assert list(holders(many)) == ["s2"]
    assert of(many, "s1").lost == ()


@pytest.mark.parametrize("kind", ["l", "l+", "l/1"])
def test_a_holder_that_answers_makes_way_at_once(many: StateHarness, kind: str) -> None:
    take(many, "s1", kind)
    take(many, "s2", "l/1" if kind == "l/1" else "l")
    many.done(ForceLockRelease("l", "it hangs"))
    assert release(many, "s1") == Done(many.index)
    assert list(holders(many)) == ["s2"]
    assert take(many, "s1", "l/1" if kind == "l/1" else "l").position == 1, "it may ask again"


def test_the_reason_is_kept_with_the_last_holders(many: StateHarness) -> None:
    take(many, "s1", "l")
    many.done(ForceLockRelease("l", "it hangs"))
    value = many.get(Locks, ListLocks("l", past=True))
    (past,) = value.locks[0].past
    assert (past.holder.session, past.how, past.reason, past.until) == ("s1", "forced", "it hangs", many.time)


def test_one_of_several_holders(many: StateHarness) -> None:
    one, two = take(many, "s1", "l+").token, take(many, "s2", "l+").token
    many.refused(ForceLockRelease("l", "why", two + 1))
    many.done(ForceLockRelease("l", "why", two))
    assert holders(many) == {"s1": one}
    many.refused(ForceLockRelease("l", "why", two))
    many.refused(ForceLockRelease("other", "why"))


@pytest.mark.parametrize("command", [LockAcquire("l", "s1"), KvPut("l/.lock", b"", acquire="s1")], ids=["old", "key"])
def test_holder_that_only_watches_its_renewals_loses_its_session(many: StateHarness, command: Command) -> None:
    many.run(command)
    token = holders(many)["s1"]
    take(many, "s2", "l")
    many.done(ForceLockRelease("l", "it hangs"))
    assert many.value(ListSessions(id="s1")) == Sessions(())
    assert queued(many) == ["s2"]
    many.refused(LockRelease("l", token))
    pass_time(many, 10)
    assert list(holders(many)) == ["s2"]


def test_an_answer_that_comes_late_ends_no_other_delay(many: StateHarness) -> None:
    many.session("slow", lock_delay_ms=30_000)
    take(many, "s1", "l")
    many.done(ForceLockRelease("l", "it hangs"))
    take(many, "slow", "l")
    pass_time(many, 10)
    many.done(DestroySession("slow"))
    many.done(ReleaseLocks("s1", ("l",)))
    assert take(many, "s2", "l").tokens == ()


@pytest.mark.parametrize("reason", ["", "x" * 257, "a\nb"])
def test_a_reason_is_given(many: StateHarness, reason: str) -> None:
    take(many, "s1", "l")
    many.failed(ForceLockRelease("l", reason))
