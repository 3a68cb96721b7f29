"""The lock NAME and the key NAME/.lock of Consul's clients are one lock."""

import pytest

from coordd.messages import command as c
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.keyspace import KvChange, KvEvents, KvOutcome, ListKvEvents, Put, SetHistory, lease_session
from coordd.messages.lock import WantedLock
from coordd.messages.mirror import FollowKeys
from coordd.messages.query import KvGet, KvList, KvPair, KvPairs, ListLocks, LockInfo, Locks, Transacted
from tests.support.state.harness import LOCK_FLAGS, SECOND, SEMAPHORE_FLAGS, StateHarness

KEY = "job/.lock"


@pytest.fixture
def level_2(state: StateHarness) -> StateHarness:
    """Return a state at feature level 2 with two sessions."""
    state.raise_level(2)
    state.session("ours")
    state.session("consuls", lock_delay_ms=15_000)
    return state


def pair(state: StateHarness) -> KvPair:
    (only,) = state.get(KvPairs, KvGet(KEY)).pairs
    return only


def lock(state: StateHarness) -> LockInfo:
    (only,) = state.get(Locks, ListLocks("job")).locks
    return only


def test_held_lock_appears_in_its_key_and_blocks_consul_clients(level_2: StateHarness) -> None:
    grant = level_2.grant(c.LockAcquire("job", "ours"))
    shown = pair(level_2)
    assert (shown.session, shown.flags, shown.lock_index, shown.value) == ("ours", LOCK_FLAGS, 1, b"")
    level_2.refused(c.KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    level_2.done(c.LockRelease("job", grant.token))
    assert level_2.value(KvGet(KEY)) == KvPairs(())
    level_2.done(c.KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))


def test_acquired_key_is_a_held_lock(level_2: StateHarness) -> None:
    level_2.done(c.KvPut(KEY, b"who", LOCK_FLAGS, acquire="consuls"))
    assert lock(level_2).holder == "consuls"
    waiting = level_2.grant(c.LockAcquire("job", "ours", 60_000))
    assert (waiting.token, waiting.position, waiting.holder) == (0, 1, "consuls")
    level_2.done(c.KvPut(KEY, b"who", LOCK_FLAGS, release="consuls"))
    held, shown = lock(level_2), pair(level_2)
    assert (held.holder, held.token, shown.session, shown.lock_index) == ("ours", level_2.index, "ours", 2)
    level_2.done(c.LockRelease("job", held.token))
    assert not pair(level_2).session  # The key stays, since it has a value.
    assert level_2.value(ListLocks("job")) == Locks(())


def test_deleting_the_key_frees_only_a_lock_acquired_through_it(level_2: StateHarness) -> None:
    level_2.done(c.KvPut(KEY, b"", acquire="consuls"))
    level_2.done(c.KvDelete(KEY))
    assert level_2.value(ListLocks("job")) == Locks(())
    level_2.grant(c.LockAcquire("job", "ours"))
    level_2.done(c.KvDelete(KEY))
    assert lock(level_2).holder == "ours"
    level_2.refused(c.KvPut(KEY, b"", acquire="consuls"))


def test_lock_delay_of_the_key_applies_to_the_lock(level_2: StateHarness) -> None:
    level_2.done(c.KvPut(KEY, b"", acquire="consuls"))
    level_2.done(c.DestroySession("consuls"))
    assert level_2.grant(c.LockAcquire("job", "ours")).token == 0
    level_2.time += 15 * SECOND
    assert level_2.grant(c.LockAcquire("job", "ours")).token == level_2.index


def test_destroying_the_session_deletes_the_lock_key(level_2: StateHarness) -> None:
    level_2.grant(c.LockAcquire("job", "ours"))
    level_2.done(c.DestroySession("ours"))
    assert level_2.value(KvGet(KEY)) == KvPairs(())
    assert not lock(level_2).holder  # The lock is listed during its lock delay.


def test_consul_semaphore_is_not_a_lock(level_2: StateHarness) -> None:
    level_2.done(c.KvPut(KEY, b'{"Limit":3,"Holders":{}}', SEMAPHORE_FLAGS))
    assert "semaphore" in level_2.failed(c.LockAcquire("job", "ours"), "conflict")


def test_keys_and_locks_from_before_level_2_exclude_each_other(state: StateHarness) -> None:
    state.session("ours")
    state.session("consuls")
    state.done(c.KvPut(KEY, b"", acquire="consuls"))
    state.grant(c.LockAcquire("other", "ours"))
    state.raise_level(2)
    assert state.grant(c.LockAcquire("job", "ours")).holder == "consuls"
    state.refused(c.KvPut("other/.lock", b"", acquire="consuls"))


def test_key_acquired_by_another_session_before_level_2_outlives_the_lock(state: StateHarness) -> None:
    state.session("ours")
    state.session("consuls")
    grant = state.grant(c.LockAcquire("job", "ours"))
    state.done(c.KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    state.raise_level(2)
    state.done(c.LockRelease("job", grant.token))
    shown, held = pair(state), lock(state)
    assert (shown.session, held.holder) == ("consuls", "consuls")


def test_one_transaction_hands_a_key_from_session_to_session(level_2: StateHarness) -> None:
    level_2.done(c.KvPut(KEY, b"", LOCK_FLAGS, acquire="consuls"))
    steps = c.Step(change=c.KvPut(KEY, b"", release="consuls")), c.Step(change=c.KvPut(KEY, b"", acquire="ours"))
    assert level_2.run(c.Transaction(steps)) == Transacted(level_2.index)
    held = lock(level_2)
    assert (held.holder, held.token) == ("ours", level_2.index)


def test_lock_whose_key_would_be_too_long_is_held_without_it(level_2: StateHarness) -> None:
    name = "\N{LOCK}" * 128  # 512 bytes, the maximum length of a key.
    grant = level_2.grant(c.LockAcquire(name, "ours"))
    assert grant.token == level_2.index
    assert level_2.value(KvList("")) == KvPairs(())
    assert level_2.grant(c.LockAcquire(name, "consuls")).holder == "ours"
    level_2.done(c.LockRelease(name, grant.token))
    assert level_2.grant(c.LockAcquire(name, "consuls")).token == level_2.index


def test_value_written_to_the_key_outlives_the_lock(level_2: StateHarness) -> None:
    grant = level_2.grant(c.LockAcquire("job", "ours"))
    level_2.done(c.KvDelete(KEY))
    level_2.done(c.KvPut(KEY, b"note"))
    before = pair(level_2)
    level_2.done(c.LockRelease("job", grant.token))
    assert pair(level_2) == before


@pytest.mark.parametrize(("level", "left"), [(4, b"first"), (5, b"")])
def test_proclaimed_value_is_cleared_for_the_next_holder_from_level_5(
    level_2: StateHarness, level: int, left: bytes
) -> None:
    level_2.raise_level(level)
    first = level_2.grant(c.LockAcquire("job", "ours"))
    level_2.done(c.KvPut(KEY, b"first", LOCK_FLAGS, acquire="ours"))
    level_2.done(c.LockRelease("job", first.token))
    level_2.grant(c.LockAcquire("job", "consuls"))
    shown = pair(level_2)
    assert (shown.session, shown.value) == ("consuls", left)


# --- claims of etcd's clients -------------------------------------------------------------------------------------------


@pytest.fixture
def claimed(state: StateHarness) -> StateHarness:
    """Return a state in which one lease holds the lock `job` by its claim, and a second one waits."""
    state.raise_level(5)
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
    waits = claimed.run(c.LockAcquire("job", "s", 60_000))
    assert isinstance(waits, c.LockGrant)
    assert not waits.token
    taken = claimed.run(c.KvPut("job/.lock", b"", acquire="s"))
    assert isinstance(taken, c.Done)
    assert not taken.ok
    claimed.done(c.KvDelete("job/1f"))
    claimed.done(c.KvDelete("job/2f"))
    assert holder(claimed) == "s"
    claim(claimed, "job", "1f")
    assert holder(claimed) == "s"


def test_other_keys_of_a_lease_are_not_claims(claimed: StateHarness) -> None:
    lease = lease_session("1f")
    for key in ("free/other", "free/deep/2f", "1f", "/1f"):
        assert isinstance(claimed.run(KvChange(Put(key, b"", lease))), KvOutcome)
    assert holder(claimed, "free") == ""
    assert holder(claimed, "free/deep") == ""
    free = claimed.run(c.LockAcquire("free", "s"))
    assert isinstance(free, c.LockGrant)
    assert free.token


def test_forced_release_deletes_the_claim(claimed: StateHarness) -> None:
    claimed.done(c.ForceLockRelease("job", "it hangs"))
    assert holder(claimed) != lease_session("1f")
    assert not claimed.get(KvPairs, KvGet("job/1f")).pairs


@pytest.mark.parametrize("wanted", [WantedLock("l"), WantedLock("l", shared=True), WantedLock("l", places=2)])
def test_claim_waits_for_the_ttl_of_a_forced_out_holder(claimed: StateHarness, wanted: WantedLock) -> None:
    claimed.run(c.AcquireLocks("s", (wanted,)))
    claim(claimed, "l", "1f")
    claimed.done(c.ForceLockRelease("l", "it hangs"))
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("", "l/.lock")
    claimed.tick(10)
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == (lease_session("1f"), "l/1f")


def test_next_claim_waits_for_the_ttl_of_a_forced_out_claim(claimed: StateHarness) -> None:
    claimed.done(c.ForceLockRelease("job", "it hangs"))
    assert (holder(claimed), oldest(claimed, "job/")) == ("", "job/.lock")
    claimed.tick(10)
    assert (holder(claimed), oldest(claimed, "job/")) == (lease_session("2f"), "job/2f")


def test_downgrade_to_shared_admits_no_claim(claimed: StateHarness) -> None:
    claimed.run(c.AcquireLocks("s", (WantedLock("l"),)))
    claim(claimed, "l", "1f")
    claimed.run(c.AcquireLocks("s", (WantedLock("l", shared=True),)))
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("s", "l/.lock")
    claimed.done(c.KvDelete("l/.lock"))
    assert holder(claimed, "l") == "s"
    claimed.done(c.ReleaseLocks("s", ("l",)))
    assert holder(claimed, "l") == lease_session("1f")


def test_claims_wait_for_holders_from_before_a_restore(claimed: StateHarness) -> None:
    claimed.run(c.AcquireLocks("s", (WantedLock("l"),)))
    claimed.done(BeginRestore("r", ArchiveInfo(0, 0, 0, 5, access_control=False)))
    claimed.done(FinishRestore("r", 0))
    claimed.session(lease_session("1f"), behavior="delete", lock_delay_ms=0)
    claim(claimed, "l", "1f")
    assert (holder(claimed, "l"), oldest(claimed, "l/")) == ("", "l/.lock")


def oldest(state: StateHarness, prefix: str) -> str:
    return min(state.get(KvPairs, KvList(prefix)).pairs, key=lambda pair: pair.create_index).key


def elect(state: StateHarness, *, by_key: bool = False, lock_delay_ms: int = 0) -> None:
    state.session("leader", lock_delay_ms=lock_delay_ms)
    if not by_key:
        state.grant(c.AcquireLocks("leader", (WantedLock("job"),)))
    state.done(c.KvPut(KEY, b"host 1", LOCK_FLAGS, acquire="leader"))


def values(state: StateHarness) -> list[bytes]:
    return [pair.value for pair in state.get(KvPairs, KvGet(KEY)).pairs]


LOSSES = [c.DestroySession("leader"), c.ForceLockRelease("job", "it hangs")]


@pytest.mark.parametrize("lock_delay_ms", [0, 15_000])
@pytest.mark.parametrize("loss", LOSSES)
def test_leader_that_loses_its_lock_leaves_no_value(loss: c.Command, lock_delay_ms: int) -> None:
    state = StateHarness(level=17)
    state.done(SetHistory())
    elect(state, lock_delay_ms=lock_delay_ms)
    lost = state.done(loss).index
    assert {event.pair.value for event in state.get(KvEvents, ListKvEvents(KEY, revision=lost - 1)).events} == {b""}
    is_delayed = lock_delay_ms or isinstance(loss, c.ForceLockRelease)
    assert values(state) == ([b""] if is_delayed else [])  # the key keeps etcd clients out
    state.tick(60)
    assert values(state) == []


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("case", ["level 16", "no history", "history off", "by key", "other flags", "mirrored"])
def test_value_stays_after_other_losses(case: str, loss: c.Command) -> None:
    state = StateHarness(level=16 if case == "level 16" else 17)
    if case != "no history":
        state.done(SetHistory(enabled=case != "history off"))
    elect(state, by_key=case == "by key")
    if case == "other flags":
        state.done(c.KvPut(KEY, b"host 1"))
    if case == "mirrored":
        state.configure("c1", "dc1")
        state.done(JoinDatacenter("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "dc1", "secret"))
        state.done(FollowKeys("job/", "dc2"))
    state.done(loss)
    state.tick(60)
    assert values(state) == [b"host 1"]


def test_value_stays_after_a_release_and_in_a_leaders_other_keys() -> None:
    state = StateHarness(level=17)
    state.done(SetHistory())
    elect(state)
    state.done(c.ReleaseLocks("leader", ("job",)))
    state.grant(c.AcquireLocks("leader", (WantedLock("other"),)))
    state.done(c.KvPut("other", b"data", LOCK_FLAGS, acquire="leader"))
    state.done(c.DestroySession("leader"))
    assert [pair.value for pair in state.get(KvPairs, KvList("")).pairs] == [b"host 1", b"data"]
