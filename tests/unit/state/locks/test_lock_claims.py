"""From feature level 6, the lock claims of etcd's clients and native waiters share one FIFO order."""

import pytest

from coordd.messages.command import AcquireLocks, DestroySession, Done, KvDelete, KvPut, ReleaseLocks
from coordd.messages.keyspace import KvChange, KvOutcome, Put, SetHistory, lease_session
from coordd.messages.lock import AcquiredLocks, WantedLock
from coordd.messages.query import KvList, KvPairs, ListLocks, Locks
from coordd.state.limits import Limits
from tests.support.state.harness import LOCK_FLAGS, SECOND, SEMAPHORE_FLAGS, StateHarness, trace

LEASES = "123"
JOB, SHARED, SLOT = WantedLock("job"), WantedLock("job", shared=True), WantedLock("job", places=2)


@pytest.fixture
def mixed(state: StateHarness) -> StateHarness:
    """Return a state with the sessions `a` to `d` and the leases 1 to 3."""
    with_sessions(state, 6)
    state.done(SetHistory())
    return state


def with_sessions(state: StateHarness, level: int) -> None:
    state.raise_level(level)
    for name in "abcd":
        state.session(name, lock_delay_ms=0)
    for number in LEASES:
        state.session(lease_session(number), behavior="delete", lock_delay_ms=0)


def acquire(state: StateHarness, client: str, *wanted: WantedLock) -> bool:
    """Request a lock, and return whether it was granted at once. A digit claims it like an etcd client."""
    wanted = wanted or (JOB,)
    if client in LEASES:
        assert isinstance(state.run(KvChange(Put(f"{wanted[0].name}/{client}", b"", lease_session(client)))), KvOutcome)
        return oldest(state, wanted[0].name) == client
    result = state.run(AcquireLocks(client, wanted, 60_000))
    assert isinstance(result, AcquiredLocks), result
    return bool(result.tokens)


def release(state: StateHarness, client: str, name: str = "job") -> None:
    state.done(KvDelete(f"{name}/{client}") if client in LEASES else ReleaseLocks(client, (name,)))


def oldest(state: StateHarness, name: str = "job") -> str:
    """Return the holder as etcd's clients see it: the owner of the oldest key."""
    value = state.get(KvPairs, KvList(f"{name}/"))
    key = min(value.pairs, key=lambda pair: pair.create_index, default=None)
    return key.key.removeprefix(f"{name}/") if key is not None else ""


def holders(state: StateHarness, name: str = "job") -> str:
    """Return the native holders, and assert that etcd's clients see the same."""
    value = state.get(Locks, ListLocks(name))
    sessions = [holder.session for lock in value.locks for holder in lock.holders]
    numbers = {lease_session(number): number for number in LEASES}
    assert oldest(state, name) == (numbers.get(sessions[0], ".lock") if sessions else oldest(state, name))
    return "".join(numbers.get(session, session) for session in sessions)


@pytest.mark.parametrize("order", ["1a2b3c", "a1b2c3", "12ab3c", "ab12c3"])
def test_claims_and_waiters_are_served_in_fifo_order(mixed: StateHarness, order: str) -> None:
    for client in order:
        assert acquire(mixed, client) == (client == order[0])
    for client in order:
        assert holders(mixed) == client
        release(mixed, client)
    assert (holders(mixed), oldest(mixed)) == ("", "")


@pytest.mark.parametrize("wanted", [SHARED, SLOT])
def test_claim_is_not_overtaken_by_shared_holders(mixed: StateHarness, wanted: WantedLock) -> None:
    assert acquire(mixed, "a", wanted)
    assert not acquire(mixed, "1")
    assert not acquire(mixed, "b", wanted)
    assert not acquire(mixed, "c", wanted, WantedLock("free"))
    assert holders(mixed) == "a"
    mixed.done(ReleaseLocks("b", ("job",)))  # c now heads the queue, but came after the claim.
    assert holders(mixed) == "a"
    release(mixed, "a")
    assert holders(mixed) == "1"
    release(mixed, "1")
    assert holders(mixed) == "c"


def test_waiter_for_a_lock_delay_precedes_a_request_that_arrives_when_it_ends() -> None:
    """Consul's clients take a lock by acquiring its key. Two lock delays end at once, and one entry processes only the
    first."""
    state = StateHarness(limits=Limits(portion=1))
    with_sessions(state, 6)
    state.done(SetHistory())
    state.session("slow", lock_delay_ms=5_000)
    for name in ("another", "job"):
        assert acquire(state, "slow", WantedLock(name))
    assert not acquire(state, "1")
    state.done(DestroySession("slow"))
    state.time += 6 * SECOND
    for _ in range(3):
        assert state.run(KvPut("job/.lock", b"", LOCK_FLAGS, acquire="a")) == Done(state.index, ok=False)
    assert holders(state) == "1"


def test_value_of_a_former_leader_does_not_block_claims(mixed: StateHarness) -> None:
    acquire(mixed, "a")
    acquire(mixed, "1")
    mixed.done(KvPut("job/.lock", b"host a", LOCK_FLAGS, acquire="a"))
    release(mixed, "a")
    assert holders(mixed) == "1"


@pytest.mark.parametrize("flags", [0, SEMAPHORE_FLAGS])
def test_ordinary_key_blocks_claims_but_not_native_requests(mixed: StateHarness, flags: int) -> None:
    mixed.done(KvPut("job/.lock", b"data", flags))
    assert not acquire(mixed, "1")
    assert holders(mixed) == ""
    if not flags:
        assert acquire(mixed, "a", SHARED)
        assert acquire(mixed, "b", SHARED)


def test_later_ordinary_key_does_not_admit_a_claim_beside_the_holder(mixed: StateHarness) -> None:
    for client in "1a2":
        acquire(mixed, client)
    mixed.done(KvPut("job/.lock", b"data"))
    release(mixed, "1")
    assert holders(mixed) == "a"
    release(mixed, "a")
    assert holders(mixed) == "2"


def test_holder_keeps_the_lock_when_the_order_changes(state: StateHarness) -> None:
    """Below level 6 claims went first."""
    with_sessions(state, 5)
    state.done(SetHistory())
    for client in "a1b2":
        acquire(state, client)
    acquire(state, "c", JOB, WantedLock("free"))
    release(state, "a")
    assert holders(state) == "1"
    acquire(state, "d")
    state.raise_level(6)
    assert not acquire(state, "3", WantedLock("free"))
    for client in "1b2c":
        assert holders(state) == client
        release(state, client)
    assert holders(state) == "d"
    assert holders(state, "free") == "c"


def test_reserved_locks_block_claims_once_the_history_is_enabled(state: StateHarness) -> None:
    with_sessions(state, 6)
    acquire(state, "a")
    acquire(state, "b", JOB, WantedLock("free"))
    assert oldest(state, "free") == ""
    state.done(SetHistory())
    assert not acquire(state, "1", WantedLock("free"))


@pytest.mark.parametrize("level", [15, 16])
def test_held_lock_without_its_key_blocks_claims_from_level_16(state: StateHarness, level: int) -> None:
    with_sessions(state, level)
    acquire(state, "a")
    state.done(KvDelete("job/.lock"))
    state.done(SetHistory())
    if level == 15:
        assert oldest(state) == ""
        state.raise_level(16)
    assert not acquire(state, "1")
    release(state, "a")
    assert holders(state) == "1"


def test_order_changes_without_scanning_each_shared_lock(state: StateHarness) -> None:
    """Such a scan could take longer than the election timeout."""
    with_sessions(state, 5)
    state.done(SetHistory())
    locks = tuple(WantedLock(f"job {number}", shared=True) for number in range(32))
    assert acquire(state, "a", *locks)
    statements = trace(state.machine)
    state.raise_level(6)
    assert len(statements) < len(locks)
