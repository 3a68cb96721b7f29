"""Tests that buffering changed locks between held batches affects no command or query."""

from contextlib import closing

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.command import Command, CreateSession, RaiseFeatureLevel
from coordd.messages.levels import SUPPORTED
from coordd.messages.lock import AcquireLocks, GetLockGraph, ListSessionLocks, ReleaseLocks, WantedLock
from coordd.messages.query import KvList, ListLocks, Query
from coordd.messages.timeline import ListTimeline
from coordd.state.machine import Machine
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry, trace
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
        hold(machine, AcquireLocks("s", (WantedLock("last"),)))
        assert "locks" in written_tables(statements)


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
