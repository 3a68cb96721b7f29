"""Claims of etcd's clients and those who wait in coordd's own way have one order, from feature level 6 on."""

import pytest

from coordd.messages.command import AcquireLocks, DestroySession, Done, KvDelete, KvPut, RaiseFeatureLevel, ReleaseLocks
from coordd.messages.keyspace import KvChange, KvOutcome, Put, SetHistory, lease_session
from coordd.messages.lock import AcquiredLocks, WantedLock
from coordd.messages.query import KvList, KvPairs, ListLocks, Locks
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness

LOCK_FLAGS, SEMAPHORE_FLAGS = 0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0
LEASES = "123"
JOB, SHARED, PLACE = WantedLock("job"), WantedLock("job", shared=True), WantedLock("job", places=2)


@pytest.fixture
def mixed(state: StateHarness) -> StateHarness:
    """Sessions `a` to `d`, and the leases 1 to 3."""
    raised(state, 6)
    state.done(SetHistory())
    return state


def raised(state: StateHarness, level: int) -> None:
    state.done(RaiseFeatureLevel(state.term, level))
    for name in "abcd":
        state.session(name, lock_delay_ms=0)
    for number in LEASES:
        state.session(lease_session(number), behavior="delete", lock_delay_ms=0)


def want(state: StateHarness, who: str, *wanted: WantedLock) -> bool:
    """Whether it is granted at once. A number claims the lock as etcd's clients do."""
    wanted = wanted or (JOB,)
    if who in LEASES:
        assert isinstance(state.run(KvChange(Put(f"{wanted[0].name}/{who}", b"", lease_session(who)))), KvOutcome)
        return oldest(state, wanted[0].name) == who
    found = state.run(AcquireLocks(who, wanted, 60_000))
    assert isinstance(found, AcquiredLocks), found
    return bool(found.tokens)


def give_back(state: StateHarness, who: str, name: str = "job") -> None:
    state.done(KvDelete(f"{name}/{who}") if who in LEASES else ReleaseLocks(who, (name,)))


def oldest(state: StateHarness, name: str = "job") -> str:
    """Who has the lock for etcd's clients."""
    value = state.get(KvPairs, KvList(f"{name}/"))
    key = min(value.pairs, key=lambda pair: pair.create_index, default=None)
    return key.key.removeprefix(f"{name}/") if key is not None else ""


def holders(state: StateHarness, name: str = "job") -> str:
    """Who has it for all others; it must look the same to etcd's clients."""
    value = state.get(Locks, ListLocks(name))
    found = [one.session for lock in value.locks for one in lock.holders]
    numbers = {lease_session(number): number for number in LEASES}
    assert oldest(state, name) == (numbers.get(found[0], ".lock") if found else oldest(state, name))
    return "".join(numbers.get(session, session) for session in found)


@pytest.mark.parametrize("order", ["1a2b3c", "a1b2c3", "12ab3c", "ab12c3"])
def test_each_has_its_turn_in_the_order_in_which_they_came(mixed: StateHarness, order: str) -> None:
    for who in order:
        assert want(mixed, who) == (who == order[0])
    for who in order:
        assert holders(mixed) == who
        give_back(mixed, who)
    assert (holders(mixed), oldest(mixed)) == ("", "")


@pytest.mark.parametrize("wanted", [SHARED, PLACE])
def test_claim_is_not_overtaken_by_shared_holders(mixed: StateHarness, wanted: WantedLock) -> None:
    assert want(mixed, "a", wanted)
    assert not want(mixed, "1")
    assert not want(mixed, "b", wanted)
    assert not want(mixed, "c", wanted, WantedLock("free"))
    assert holders(mixed) == "a"
    mixed.done(ReleaseLocks("b", ("job",)))  # c is the first of the queue now, and still behind the claim
    assert holders(mixed) == "a"
    give_back(mixed, "a")
    assert holders(mixed) == "1"
    give_back(mixed, "1")
    assert holders(mixed) == "c"


def test_waiter_for_a_lock_delay_precedes_a_request_that_arrives_when_it_ends() -> None:
    """Consul's clients ask for the lock's key. Time has freed more locks than one entry looks at."""
    state = StateHarness(limits=Limits(portion=1))
    raised(state, 6)
    state.done(SetHistory())
    state.session("slow", lock_delay_ms=5_000)
    for name in ("another", "job"):
        assert want(state, "slow", WantedLock(name))
    assert not want(state, "1")
    state.done(DestroySession("slow"))
    state.time += 6 * SECOND
    for _ in range(3):
        assert state.run(KvPut("job/.lock", b"", LOCK_FLAGS, acquire="a")) == Done(state.index, ok=False)
    assert holders(state) == "1"


def test_what_an_earlier_leader_has_written_does_not_keep_claims_out(mixed: StateHarness) -> None:
    want(mixed, "a")
    want(mixed, "1")
    mixed.done(KvPut("job/.lock", b"host a", LOCK_FLAGS, acquire="a"))
    give_back(mixed, "a")
    assert holders(mixed) == "1"


@pytest.mark.parametrize("flags", [0, SEMAPHORE_FLAGS])
def test_ordinary_key_keeps_claims_out_and_no_waiter_waits_for_them(mixed: StateHarness, flags: int) -> None:
    mixed.done(KvPut("job/.lock", b"data", flags))
    assert not want(mixed, "1")
    assert holders(mixed) == ""
    if not flags:
        assert want(mixed, "a", SHARED)
        assert want(mixed, "b", SHARED)


def test_a_younger_key_with_data_does_not_let_a_claim_in_beside_the_holder(mixed: StateHarness) -> None:
    for who in "1a2":
        want(mixed, who)
    mixed.done(KvPut("job/.lock", b"data"))
    give_back(mixed, "1")
    assert holders(mixed) == "a"
    give_back(mixed, "a")
    assert holders(mixed) == "2"


def test_holder_keeps_the_lock_when_the_order_changes(state: StateHarness) -> None:
    """Below level 6 claims went first."""
    raised(state, 5)
    state.done(SetHistory())
    for who in "a1b2":
        want(state, who)
    want(state, "c", JOB, WantedLock("free"))
    give_back(state, "a")
    assert holders(state) == "1"
    want(state, "d")
    state.done(RaiseFeatureLevel(state.term, 6))
    assert not want(state, "3", WantedLock("free"))
    for who in "1b2c":
        assert holders(state) == who
        give_back(state, who)
    assert holders(state) == "d"
    assert holders(state, "free") == "c"


def test_locks_that_are_kept_are_closed_when_the_history_begins(state: StateHarness) -> None:
    raised(state, 6)
    want(state, "a")
    want(state, "b", JOB, WantedLock("free"))
    assert oldest(state, "free") == ""
    state.done(SetHistory())
    assert not want(state, "1", WantedLock("free"))


def test_order_changes_without_scanning_each_shared_lock(state: StateHarness) -> None:
    """There may be more than a server can look at in its election timeout."""
    raised(state, 5)
    state.done(SetHistory())
    locks = tuple(WantedLock(f"job {number}", shared=True) for number in range(32))
    assert want(state, "a", *locks)
    statements: list[str] = []
    state.machine._connection.set_trace_callback(statements.append)
    state.done(RaiseFeatureLevel(state.term, 6))
    state.machine._connection.set_trace_callback(None)
    assert len(statements) < len(locks)
