"""Tests that buffering changed locks between held batches affects no command or query."""

from contextlib import closing
from pathlib import Path

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.command import Command, CreateSession, RaiseFeatureLevel
from coordd.messages.levels import SUPPORTED
from coordd.messages.lock import AcquireLocks, GetLockGraph, ListSessionLocks, ReleaseLocks, WantedLock
from coordd.messages.query import KvList, ListLocks, Query
from coordd.messages.timeline import ListTimeline
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from coordd.state.schema import LockGrantRow
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, StateHarness, entry, rows, trace
from tests.unit.state.locks.random_locks import LIMITS, SESSIONS, locks, random_lock_command

QUERIES: list[Query] = [
    ListLocks(),
    GetLockGraph(),
    KvList(""),
    ListTimeline(lock=""),
    *map(ListSessionLocks, SESSIONS),
]
SETUP = [
    (1, entry(command))
    for command in (RaiseFeatureLevel(1, SUPPORTED), CreateSession("s", "", ttl_ms=60_000, node_checks=()))
]


def hold(machine: Machine, command: Command) -> None:
    machine.apply(machine.applied + 1, [(1, entry(command, SECOND))], held=True)


def written_tables(statements: list[str]) -> set[str]:
    return {sql.split()[2] for sql in statements if sql.startswith(("INSERT INTO", "DELETE FROM"))}


def test_lock_that_is_released_soon_writes_only_its_grant_and_topics() -> None:
    with closing(open_state()) as machine:
        machine.apply(1, SETUP)
        statements = trace(machine)
        hold(machine, AcquireLocks("s", (WantedLock("a"),)))
        hold(machine, ReleaseLocks("s", ("a",)))
        assert not written_tables(statements)
        machine.commit()
        assert written_tables(statements) - {"meta"} == {"lock_grants", "topics"}


def test_buffered_lock_rows_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.rows._MAX_BUFFERED_ROWS", 30)
    with closing(open_state()) as machine:
        machine.apply(1, SETUP)
        statements = trace(machine)
        for number in range(8):  # three rows each, and three that they share
            hold(machine, AcquireLocks("s", (WantedLock(f"a{number}"),)))
        assert not written_tables(statements)
        for number in range(8, 13):
            hold(machine, AcquireLocks("s", (WantedLock(f"a{number}"),)))
            assert written_tables(statements) == {"lock_grants"}
        hold(machine, AcquireLocks("s", (WantedLock("last"),)))
        assert "locks" in written_tables(statements)


def test_busy_lock_and_the_leaders_timer_read_nothing() -> None:
    with closing(open_state()) as machine:
        machine.apply(1, SETUP)
        for number in range(30):
            if number == 12:
                statements = trace(machine)
            hold(machine, AcquireLocks("s", (WantedLock("a"),)))
            assert machine.lock_deadlines() is None
            hold(machine, ReleaseLocks("s", ("a",)))
            if number % 5 == 0:
                machine.commit()
        assert [sql for sql in statements if sql.startswith("SELECT")] == []
        assert machine.row_counts["lock_grants"] == Limits().past_holders_of_one_lock


def test_tokens_that_are_ahead_of_the_index_keep_rising_after_a_restart(tmp_path: Path) -> None:
    with closing(StateHarness(str(tmp_path / "state"), level=SUPPORTED)) as state:
        state.run(AcquireLocks(state.session("writer"), (WantedLock("a"),)))
        for number in range(10):
            state.run(AcquireLocks(state.session(f"r{number}"), (WantedLock("a", shared=True),), wait_ms=60_000))
        state.done(ReleaseLocks("writer", ("a",)))
        last = state.index + 9
        state.machine.close()
        state.machine = open_state(str(tmp_path / "state"))
        for session in ("writer", state.session("late")):
            last += 1
            assert state.run(AcquireLocks(session, (WantedLock("a", shared=True),))).token == last


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("readers", [12, 20, 40])
def test_lock_with_many_holders_keeps_its_newest_past_holders(readers: int, is_held: bool) -> None:
    sessions = [f"r{number}" for number in range(readers)]
    with closing(open_state()) as machine:
        machine.apply(1, SETUP)
        hold(machine, AcquireLocks("s", (WantedLock("a"),)))
        for session in sessions:
            hold(machine, CreateSession(session, "", ttl_ms=60_000, node_checks=()))
            hold(machine, AcquireLocks(session, (WantedLock("a", shared=True),), wait_ms=60_000))
        for session in ("s", *reversed(sessions)):
            machine.apply(machine.applied + 1, [(1, entry(ReleaseLocks(session, ("a",)), SECOND))], held=is_held)
        assert [row[2] for row in sorted(rows(machine)["lock_grants"])] == sessions[-8:]


def test_cached_groups_are_bounded_and_follow_an_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.file.tables._MAX_GROUPS", 2)
    with closing(open_state()) as machine:
        machine.apply(1, SETUP)
        for name in "aabbccd":
            hold(machine, AcquireLocks("s", (WantedLock(name),)))
            hold(machine, ReleaseLocks("s", (name,)))
        grants = machine._rows.lock_grants
        assert list(grants._groups) == ["c"]
        before, depth = sorted(grants.group("c")), machine._rows.mark()
        grants.add(LockGrantRow("c", 99, "s"))
        grants.flush()
        assert sorted(grants.group("c")) == [*before, LockGrantRow("c", 99, "s")]
        machine._rows.undo.undo(depth)
        assert sorted(grants.group("c")) == before


@pytest.mark.slow
def test_random_lock_requests_have_the_same_results_with_buffered_rows() -> None:
    rng, tokens, time = seeded_rng(), dict[str, int](), SECOND
    with (
        closing(open_state(limits=LIMITS)) as plain,
        closing(open_state(limits=LIMITS)) as held,
    ):
        command: Command = RaiseFeatureLevel(1, SUPPORTED)
        for index in range(1, 500):
            entries = [(1, entry(command, time))]
            assert held.apply(index, entries, held=True) == plain.apply(index, entries)
            assert held.digest == plain.digest
            if rng.random() < 0.3:
                query = rng.choice(QUERIES)
                assert held.query(query, ALLOW_ALL) == plain.query(query, ALLOW_ALL)
            if rng.random() < 0.1:
                assert held.lock_deadlines() == plain.lock_deadlines()
            tokens |= {name: holder.token for name, lock in locks(plain).items() for holder in lock.holders}
            time += rng.choice([0, 0, 0, 1, 2]) * SECOND
            command = random_lock_command(rng, tokens)
        held.commit()
        assert held.verify()


def test_group_omits_deleted_rows_and_is_unknown_if_it_is_large() -> None:
    with closing(open_state()) as machine:
        grants = machine._rows.lock_grants
        grants.add_all([LockGrantRow("large", token, "s") for token in range(17)])
        grants.flush()
        grants.add_all([LockGrantRow(name, token, "s") for name in ("large", "small") for token in (20, 21)])
        grants.delete("small", 20)
        assert (grants.group("large"), grants.group("small")) == (None, [LockGrantRow("small", 21, "s")])
        grants.flush()
        assert grants.group("large") is None
