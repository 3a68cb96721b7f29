"""A revision is one step: a command's result agrees with a read at its revision."""

import random

import pytest

from coordd.messages import command as c
from coordd.messages.keyspace import (
    Choice,
    DeleteRange,
    KvChange,
    KvEvents,
    KvOutcome,
    KvPair,
    KvRead,
    ListKvEvents,
    Put,
    Range,
    ReadRange,
    SetHistory,
    TxnResult,
    lease_session,
)
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import KvList, KvPairs, Transacted
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness

EVERYTHING = ReadRange("", "")
TICK = c.ExpireClients(1, ())


@pytest.fixture
def world() -> StateHarness:
    world = StateHarness(limits=Limits(portion=4))
    world.done(c.RaiseFeatureLevel(1, SUPPORTED))
    world.done(SetHistory())
    return world


def grant(world: StateHarness, number: int) -> str:
    return world.session(lease_session(f"{number:x}"), behavior="delete", lock_delay_ms=0)


def expire_leases(world: StateHarness, count: int) -> None:
    """Expire more leases than one command handles. Each has one key."""
    leases = []
    for number in range(1, count + 1):
        leases.append((grant(world, number), world.index))
        world.run(KvChange(Put(f"m/{number}", b"", leases[-1][0])))
    world.done(c.ExpireSessions(1, tuple(leases)))
    assert world.machine.has_ending_sessions


def pairs_at(world: StateHarness, revision: int = 0) -> tuple[KvPair, ...]:
    result = world.get(KvOutcome, KvRead(ReadRange("", "", revision))).result
    assert isinstance(result, Range)
    return result.pairs


def assert_ranges_match_history(world: StateHarness, write: Put | DeleteRange) -> None:
    outcome = world.run(KvChange(Choice(success=(EVERYTHING, write, EVERYTHING))))
    if isinstance(outcome, c.Failure):
        return
    assert isinstance(outcome, KvOutcome)
    assert isinstance(outcome.result, TxnResult)
    before, _, after = outcome.result.results
    assert isinstance(before, Range)
    assert isinstance(after, Range)
    assert before.pairs == pairs_at(world, outcome.previous_revision or outcome.revision)
    assert after.pairs == pairs_at(world, outcome.revision) == pairs_at(world)


def assert_read_matches_state(world: StateHarness, write: c.KvPut | c.KvDelete | c.DestroySession) -> None:
    result = world.run(c.Transaction((c.Step(change=write), c.Step(look=c.Look("key", "", prefix=True)))))
    assert isinstance(result, Transacted)
    assert result.errors or tuple(pair for _, pair in result.keys) == world.get(KvPairs, KvList("")).pairs


def test_transactions_agree_with_their_revision_while_leases_expire(world: StateHarness) -> None:
    expire_leases(world, 12)
    assert_ranges_match_history(world, Put("new", b""))
    assert_read_matches_state(world, c.KvPut("other", b""))


def test_deferred_expiry_runs_in_entries_of_the_leader(world: StateHarness) -> None:
    expire_leases(world, 12)
    start = world.index
    world.done(c.KvPut("new", b""))
    world.session()
    assert [event.pair.key for event in world.get(KvEvents, ListKvEvents("", "", start)).events] == ["new"]
    for _ in range(5):
        assert world.machine.lock_deadlines() == world.time
        world.done(TICK)
    assert ([pair.key for pair in pairs_at(world)], world.machine.lock_deadlines()) == (["new"], None)


def test_range_shows_the_lock_handover_that_its_transaction_caused(world: StateHarness) -> None:
    world.run(KvChange(Put("job/1", b"", grant(world, 1))))
    world.run(c.LockAcquire("job", world.session("waiter"), wait_ms=60_000))
    assert_ranges_match_history(world, DeleteRange("job/1"))
    assert [(pair.key, pair.session) for pair in pairs_at(world)] == [("job/.lock", "waiter")]


def test_lock_delay_does_not_end_in_the_revision_of_a_put(world: StateHarness) -> None:
    world.run(c.LockAcquire("job", world.session("holder", lock_delay_ms=1_000)))
    world.run(c.LockAcquire("job", world.session("waiter"), wait_ms=60_000))
    world.done(c.DestroySession("holder"))
    world.time += 2 * SECOND
    assert_ranges_match_history(world, Put("new", b""))
    assert pairs_at(world)[0].session == ""
    world.done(TICK)
    assert pairs_at(world)[0].session == "waiter"


def test_waiter_past_its_deadline_is_not_granted_the_lock(world: StateHarness) -> None:
    world.run(KvChange(Put("job/1", b"", grant(world, 1))))
    world.run(c.LockAcquire("job", world.session("late"), wait_ms=1_000))
    world.run(c.LockAcquire("job", world.session("patient"), wait_ms=60_000))
    world.time += 2 * SECOND
    world.run(KvChange(DeleteRange("job/1")))
    assert [(pair.key, pair.session) for pair in pairs_at(world)] == [("job/.lock", "patient")]


def test_key_commands_drop_expired_key_delays(world: StateHarness) -> None:
    world.done(c.KvPut("held", b"", acquire=world.session(lock_delay_ms=1_000)))
    world.done(c.DestroySession("s1"))
    world.time += 2 * SECOND
    world.done(c.KvPut("other", b""))
    assert world.machine.row_counts["kv_delays"] == 0


def test_write_step_returns_its_own_key_before_the_lock_is_settled(world: StateHarness) -> None:
    """Consul's `unlock` returns the key, although a free lock's empty key is then deleted."""
    key, flags = "job/.lock", 0x2DDCCBC058A50C18
    world.done(c.KvPut(key, b"", flags, acquire=world.session()))
    result = world.run(c.Transaction((c.Step(change=c.KvPut(key, b"", flags, release="s1"), look=c.Look("key", key)),)))
    assert isinstance(result, Transacted)
    assert (result.errors, [pair.key for _, pair in result.keys]) == ((), [key])


@pytest.mark.parametrize("seed", range(5))
def test_random_transactions_agree_with_their_revision(world: StateHarness, seed: int) -> None:
    rng, sessions = random.Random(seed), dict[str, int]()
    for step in range(1, 200):
        world.time += rng.choice((0, SECOND))
        new = grant(world, step) if step % 2 else world.session(f"s{step}", lock_delay_ms=rng.choice((0, 1_500)))
        sessions[new] = world.index
        session, name = rng.choice(list(sessions)[-8:]), rng.choice("ab")
        key = rng.choice((f"{name}/.lock", f"{name}/{step:x}", *(pair.key for pair in pairs_at(world))))
        match rng.randrange(8):
            case 0 | 1:
                world.run(c.LockAcquire(name, session, wait_ms=rng.choice((1_000, 9_000))))
            case 2:
                world.run(c.ExpireSessions(1, tuple(sessions.items())) if step % 3 else TICK)
            case 3 | 4:
                assert_ranges_match_history(world, Put(key, b"", new if step % 2 else ""))
            case 5:
                assert_ranges_match_history(world, DeleteRange(key))
            case _:
                writes = c.KvDelete(key), c.KvPut(key, b"v", acquire=session), c.DestroySession(session)
                assert_read_matches_state(world, rng.choice(writes))
