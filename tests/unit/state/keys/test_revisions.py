"""A revision is one step: a command's result agrees with a read at its revision."""

import random

import pytest

from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.query import KvList, KvPairs, Transacted
from coordd.state.limits import Limits
from tests.support.state.harness import LOCK_FLAGS, SECOND, StateHarness

EVERYTHING = k.ReadRange("", "")
TICK = c.ExpireClients(1, ())


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness(limits=Limits(portion=4))
    state.raise_level()
    state.done(k.SetHistory())
    return state


def grant(state: StateHarness, number: int) -> str:
    return state.session(k.lease_session(f"{number:x}"), behavior="delete", lock_delay_ms=0)


def expire_leases(state: StateHarness, count: int) -> None:
    """Expire more leases than one command handles. Each has one key."""
    leases = []
    for number in range(1, count + 1):
        leases.append((grant(state, number), state.index))
        state.run(k.KvChange(k.Put(f"m/{number}", b"", leases[-1][0])))
    state.done(c.ExpireSessions(1, tuple(leases)))
    assert state.machine.has_ending_sessions


def pairs_at(state: StateHarness, revision: int = 0) -> tuple[k.KvPair, ...]:
    result = state.get(k.KvOutcome, k.KvRead(k.ReadRange("", "", revision))).result
    assert isinstance(result, k.Range)
    return result.pairs


def assert_ranges_match_history(state: StateHarness, write: k.Put | k.DeleteRange) -> None:
    outcome = state.run(k.KvChange(k.Choice(success=(EVERYTHING, write, EVERYTHING))))
    if isinstance(outcome, c.Failure):
        return
    assert isinstance(outcome, k.KvOutcome)
    assert isinstance(outcome.result, k.TxnResult)
    before, _, after = outcome.result.results
    assert isinstance(before, k.Range)
    assert isinstance(after, k.Range)
    assert before.pairs == pairs_at(state, outcome.previous_revision or outcome.revision)
    assert after.pairs == pairs_at(state, outcome.revision) == pairs_at(state)


def assert_read_matches_state(state: StateHarness, write: c.KvPut | c.KvDelete | c.DestroySession) -> None:
    result = state.run(c.Transaction((c.Step(change=write), c.Step(look=c.Look("key", "", prefix=True)))))
    assert isinstance(result, Transacted)
    assert result.errors or tuple(pair for _, pair in result.keys) == state.get(KvPairs, KvList("")).pairs


def test_transactions_agree_with_their_revision_while_leases_expire(state: StateHarness) -> None:
    expire_leases(state, 12)
    assert_ranges_match_history(state, k.Put("new", b""))
    assert_read_matches_state(state, c.KvPut("other", b""))


def test_deferred_expiry_runs_in_entries_of_the_leader(state: StateHarness) -> None:
    expire_leases(state, 12)
    start = state.index
    state.done(c.KvPut("new", b""))
    state.session()
    assert [event.pair.key for event in state.get(k.KvEvents, k.ListKvEvents("", "", start)).events] == ["new"]
    for _ in range(5):
        assert state.machine.lock_deadlines() == state.time
        state.tick()
    assert ([pair.key for pair in pairs_at(state)], state.machine.lock_deadlines()) == (["new"], None)


def test_range_shows_the_lock_handover_that_its_transaction_caused(state: StateHarness) -> None:
    state.run(k.KvChange(k.Put("job/1", b"", grant(state, 1))))
    state.run(c.LockAcquire("job", state.session("waiter"), wait_ms=60_000))
    assert_ranges_match_history(state, k.DeleteRange("job/1"))
    assert [(pair.key, pair.session) for pair in pairs_at(state)] == [("job/.lock", "waiter")]


def test_lock_delay_does_not_end_in_the_revision_of_a_put(state: StateHarness) -> None:
    state.run(c.LockAcquire("job", state.session("holder", lock_delay_ms=1_000)))
    state.run(c.LockAcquire("job", state.session("waiter"), wait_ms=60_000))
    state.done(c.DestroySession("holder"))
    state.time += 2 * SECOND
    assert_ranges_match_history(state, k.Put("new", b""))
    assert pairs_at(state)[0].session == ""
    state.tick()
    assert pairs_at(state)[0].session == "waiter"


def test_waiter_past_its_deadline_is_not_granted_the_lock(state: StateHarness) -> None:
    state.run(k.KvChange(k.Put("job/1", b"", grant(state, 1))))
    state.run(c.LockAcquire("job", state.session("late"), wait_ms=1_000))
    state.run(c.LockAcquire("job", state.session("patient"), wait_ms=60_000))
    state.time += 2 * SECOND
    state.run(k.KvChange(k.DeleteRange("job/1")))
    assert [(pair.key, pair.session) for pair in pairs_at(state)] == [("job/.lock", "patient")]


def test_key_commands_drop_expired_key_delays(state: StateHarness) -> None:
    state.done(c.KvPut("held", b"", acquire=state.session(lock_delay_ms=1_000)))
    state.done(c.DestroySession("s1"))
    state.time += 2 * SECOND
    state.done(c.KvPut("other", b""))
    assert state.machine.row_counts["kv_delays"] == 0


def test_write_step_returns_its_own_key_before_the_lock_is_settled(state: StateHarness) -> None:
    """Consul's `unlock` returns the key, although a free lock's empty key is then deleted."""
    key, flags = "job/.lock", LOCK_FLAGS
    state.done(c.KvPut(key, b"", flags, acquire=state.session()))
    result = state.run(c.Transaction((c.Step(change=c.KvPut(key, b"", flags, release="s1"), look=c.Look("key", key)),)))
    assert isinstance(result, Transacted)
    assert (result.errors, [pair.key for _, pair in result.keys]) == ((), [key])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_random_transactions_agree_with_their_revision(state: StateHarness, seed: int) -> None:
    rng, sessions = random.Random(seed), dict[str, int]()
    for step in range(1, 200):
        state.time += rng.choice((0, SECOND))
        new = grant(state, step) if step % 2 else state.session(f"s{step}", lock_delay_ms=rng.choice((0, 1_500)))
        sessions[new] = state.index
        session, name = rng.choice(list(sessions)[-8:]), rng.choice("ab")
        key = rng.choice((f"{name}/.lock", f"{name}/{step:x}", *(pair.key for pair in pairs_at(state))))
        match rng.randrange(8):
            case 0 | 1:
                state.run(c.LockAcquire(name, session, wait_ms=rng.choice((1_000, 9_000))))
            case 2:
                state.run(c.ExpireSessions(1, tuple(sessions.items())) if step % 3 else TICK)
            case 3 | 4:
                assert_ranges_match_history(state, k.Put(key, b"", new if step % 2 else ""))
            case 5:
                assert_ranges_match_history(state, k.DeleteRange(key))
            case _:
                writes = c.KvDelete(key), c.KvPut(key, b"v", acquire=session), c.DestroySession(session)
                assert_read_matches_state(state, rng.choice(writes))
