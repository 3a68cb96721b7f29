"""The lock NAME and the key NAME/.lock of Consul's clients are one lock."""

import pytest

from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.command import (
    AcquireLocks,
    DestroySession,
    Done,
    ExpireClients,
    ForceLockRelease,
    KvDelete,
    KvPut,
    LockAcquire,
    LockGrant,
    LockRelease,
    RaiseFeatureLevel,
    ReleaseLocks,
    Step,
    Transaction,
)
from coordd.messages.keyspace import KvChange, KvOutcome, Put, SetHistory, lease_session
from coordd.messages.lock import WantedLock
from coordd.messages.query import KvGet, KvList, KvPair, KvPairs, ListLocks, LockInfo, Locks, Transacted
from tests.unit.state.harness import SECOND, StateHarness

KEY, LOCK_FLAGS, SEMAPHORE_FLAGS = "job/.lock", 0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0


@pytest.fixture
def both(state: StateHarness) -> StateHarness:
    """Two sessions, at level 2."""
    state.done(RaiseFeatureLevel(state.term, 2))
    state.session("ours")
    state.session("consuls", lock_delay_ms=15_000)
    return state


def pair(state: StateHarness) -> KvPair | None:
    found = state.get(KvPairs, KvGet(KEY))
    return found.pairs[0] if found.pairs else None


def lock(state: StateHarness) -> LockInfo | None:
    found = state.get(Locks, ListLocks("job"))
    return found.locks[0] if found.locks else None


def test_a_lock_shows_in_its_key_and_keeps_others_out(both: StateHarness) -> None:
    grant = both.grant(LockAcquire("job", "ours"))
    shown = pair(both)
    assert shown is not None
    assert (shown.session, shown.flags, shown.lock_index, shown.value) == ("ours", LOCK_FLAGS, 1, b"")
    both.refused(KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    both.done(LockRelease("job", grant.token))
    assert pair(both) is None
    both.done(KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))


def test_a_key_that_is_taken_is_a_lock_that_is_held(both: StateHarness) -> None:
    both.done(KvPut(KEY, b"who", LOCK_FLAGS, acquire="consuls"))
    held = lock(both)
    assert held is not None
    assert held.holder == "consuls"
    waiting = both.grant(LockAcquire("job", "ours", 60_000))
    assert (waiting.token, waiting.position, waiting.holder) == (0, 1, "consuls")
    both.done(KvPut(KEY, b"who", LOCK_FLAGS, release="consuls"))
    held, shown = lock(both), pair(both)
    assert held is not None
    assert shown is not None
    assert (held.holder, held.token, shown.session, shown.lock_index) == ("ours", both.index, "ours", 2)
    both.done(LockRelease("job", held.token))
    shown = pair(both)
    assert shown is not None  # somebody's value stands in it
    assert not shown.session
    assert lock(both) is None


def test_a_deleted_key_frees_only_the_lock_that_was_taken_by_it(both: StateHarness) -> None:
    both.done(KvPut(KEY, b"", acquire="consuls"))
    both.done(KvDelete(KEY))
    assert lock(both) is None
    both.grant(LockAcquire("job", "ours"))
    both.done(KvDelete(KEY))
    held = lock(both)
    assert held is not None
    assert held.holder == "ours"
    both.refused(KvPut(KEY, b"", acquire="consuls"))


def test_the_delay_of_a_lost_key_holds_for_the_lock(both: StateHarness) -> None:
    both.done(KvPut(KEY, b"", acquire="consuls"))
    both.done(DestroySession("consuls"))
    assert both.grant(LockAcquire("job", "ours")).token == 0
    both.time += 15 * SECOND
    assert both.grant(LockAcquire("job", "ours")).token == both.index


def test_the_session_of_a_lock_takes_its_key_along(both: StateHarness) -> None:
    both.grant(LockAcquire("job", "ours"))
    both.done(DestroySession("ours"))
    assert pair(both) is None
    held = lock(both)
    assert held is not None  # for as long as the delay lasts
    assert not held.holder


def test_consul_semaphore_is_not_a_lock(both: StateHarness) -> None:
    both.done(KvPut(KEY, b'{"Limit":3,"Holders":{}}', SEMAPHORE_FLAGS))
    assert "semaphore" in both.failed(LockAcquire("job", "ours"), "conflict")


def test_keys_and_locks_that_were_held_before_the_level_are_known(state: StateHarness) -> None:
    state.session("ours")
    state.session("consuls")
    state.done(KvPut(KEY, b"", acquire="consuls"))
    state.grant(LockAcquire("other", "ours"))
    state.done(RaiseFeatureLevel(state.term, 2))
    assert state.grant(LockAcquire("job", "ours")).holder == "consuls"
    state.refused(KvPut("other/.lock", b"", acquire="consuls"))


def test_a_key_that_another_session_took_before_the_level_outlives_the_lock(state: StateHarness) -> None:
    state.session("ours")
    state.session("consuls")
    grant = state.grant(LockAcquire("job", "ours"))
    state.done(KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    state.done(RaiseFeatureLevel(state.term, 2))
    state.done(LockRelease("job", grant.token))
    shown, held = pair(state), lock(state)
    assert shown is not None
    assert held is not None
    assert (shown.session, held.holder) == ("consuls", "consuls")


def test_one_transaction_hands_a_key_from_session_to_session(both: StateHarness) -> None:
    both.done(KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    steps = Step(change=KvPut(KEY, b"", release="consuls")), Step(change=KvPut(KEY, b"", acquire="ours"))
    assert both.run(Transaction(steps)) == Transacted(both.index)
    held = lock(both)
    assert held is not None
    assert (held.holder, held.token) == ("ours", both.index)


def test_a_lock_whose_key_would_be_too_long_is_held_without_it(both: StateHarness) -> None:
    name = "\N{LOCK}" * 128  # 512 bytes, as many as a key may have
    grant = both.grant(LockAcquire(name, "ours"))
    assert grant.token == both.index
    assert both.value(KvList("")) == KvPairs(())
    assert both.grant(LockAcquire(name, "consuls")).holder == "ours"
    both.done(LockRelease(name, grant.token))
    assert both.grant(LockAcquire(name, "consuls")).token == both.index


def test_value_written_to_the_key_outlives_the_lock(both: StateHarness) -> None:
    grant = both.grant(LockAcquire("job", "ours"))
    both.done(KvDelete(KEY))
    both.done(KvPut(KEY, b"note"))
    before = pair(both)
    both.done(LockRelease("job", grant.token))
    assert pair(both) == before


@pytest.mark.parametrize(("level", "left"), [(4, b"first"), (5, b"")])
def test_what_a_holder_proclaimed_is_not_taken_for_the_next_ones(both: StateHarness, level: int, left: bytes) -> None:
    both.done(RaiseFeatureLevel(both.term, level))
    first = both.grant(LockAcquire("job", "ours"))
    both.done(KvPut(KEY, b"first", LOCK_FLAGS, acquire="ours"))
    both.done(LockRelease("job", first.token))
    both.grant(LockAcquire("job", "consuls"))
    shown = pair(both)
    assert shown is not None
    assert (shown.session, shown.value) == ("consuls", left)


# --- claims of etcd's clients -------------------------------------------------------------------------------------------


@pytest.fixture
def claimed(state: StateHarness) -> StateHarness:
    """Two leases, of which the first has the lock `job` by its claim, and the second waits."""
    state.done(RaiseFeatureLevel(state.term, 5))
    state.done(SetHistory())
    for number in ("1f", "2f", "0"):
        state.session(lease_session(number), behavior="delete", lock_delay_ms=0)
    state.session("s")
    for number in ("1f", "2f"):
        claim(state, "job", number)
    return state


def claim(state: StateHarness, name: str, number: str) -> None:
    assert isinstance(state.run(KvChange(Put(f"{name}/{number}", b"", lease_session(number)))), KvOutcome)


def holder(state: StateHarness, name: str = "job") -> str:
    locks = state.get(Locks, ListLocks(name))
    return locks.locks[0].holder if locks.locks else ""


def test_lock_request_waits_for_claims_and_blocks_later_ones(claimed: StateHarness) -> None:
    waits = claimed.run(LockAcquire("job", "s", 60_000))
    assert isinstance(waits, LockGrant)
    assert not waits.token
    taken = claimed.run(KvPut("job/.lock", b"", acquire="s"))
    assert isinstance(taken, Done)
    assert not taken.ok
    claimed.done(KvDelete("job/1f"))
    claimed.done(KvDelete("job/2f"))
    assert holder(claimed) == "s"
    claim(claimed, "job", "1f")
    assert holder(claimed) == "s"


def test_other_keys_of_a_lease_are_not_claims(claimed: StateHarness) -> None:
    lease = lease_session("1f")
    for key in ("free/other", "free/deep/2f", "1f", "/1f"):
        assert isinstance(claimed.run(KvChange(Put(key, b"", lease))), KvOutcome)
    assert holder(claimed, "free") == ""
    assert holder(claimed, "free/deep") == ""
    free = claimed.run(LockAcquire("free", "s"))
    assert isinstance(free, LockGrant)
    assert free.token


def test_a_lock_that_is_released_by_force_takes_the_claim_away(claimed: StateHarness) -> None:
    claimed.done(ForceLockRelease("job", "it hangs"))
    assert holder(claimed) != lease_session("1f")
    value = claimed.get(KvPairs, KvGet("job/1f"))
    assert not value.pairs


@pytest.mark.parametrize("wanted", [WantedLock("l"), WantedLock("l", shared=True), WantedLock("l", places=2)])
def test_claims_wait_until_a_holder_must_know_that_it_lost_the_lock(claimed: StateHarness, wanted: WantedLock) -> None:
    claimed.run(AcquireLocks("s", (wanted,)))
    claim(claimed, "l", "1f")
    claimed.done(ForceLockRelease("l", "it hangs"))
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("", "l/.lock")
    claimed.time += 10 * SECOND
    claimed.done(ExpireClients(claimed.term, ()))
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == (lease_session("1f"), "l/1f")


def test_the_next_claim_waits_for_a_holder_that_lost_its_own_by_force(claimed: StateHarness) -> None:
    claimed.done(ForceLockRelease("job", "it hangs"))
    assert (holder(claimed), oldest(claimed, "job/")) == ("", "job/.lock")
    claimed.time += 10 * SECOND
    claimed.done(ExpireClients(claimed.term, ()))
    assert (holder(claimed), oldest(claimed, "job/")) == (lease_session("2f"), "job/2f")


def test_a_holder_that_begins_to_share_lets_in_no_claim(claimed: StateHarness) -> None:
    claimed.run(AcquireLocks("s", (WantedLock("l"),)))
    claim(claimed, "l", "1f")
    claimed.run(AcquireLocks("s", (WantedLock("l", shared=True),)))
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("s", "l/.lock")
    claimed.done(KvDelete("l/.lock"))
    assert holder(claimed, "l") == "s"
    claimed.done(ReleaseLocks("s", ("l",)))
    assert holder(claimed, "l") == lease_session("1f")


def test_claims_wait_for_holders_from_before_a_restore(claimed: StateHarness) -> None:
    claimed.run(AcquireLocks("s", (WantedLock("l"),)))
    claimed.done(BeginRestore("r", ArchiveInfo(0, 0, 0, 5, access_control=False)))
    claimed.done(FinishRestore("r", 0))
    claimed.session(lease_session("1f"), behavior="delete", lock_delay_ms=0)
    claim(claimed, "l", "1f")
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("", "l/.lock")


def oldest(state: StateHarness, prefix: str) -> str:
    return min(state.get(KvPairs, KvList(prefix)).pairs, key=lambda pair: pair.create_index).key
