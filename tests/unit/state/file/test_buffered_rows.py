"""Tests that buffering changed keys between held batches affects no read, and survives a full disk or crash."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import DiskFullError, RequestError, StorageError
from coordd.messages.command import Command, KvDelete, KvDeleteTree, KvPut, RaiseFeatureLevel
from coordd.messages.keyspace import KvChange, KvRead, ListKvEvents, Put, ReadRange, SetHistory
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import KvList, KvPairs, Query
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import Machine
from coordd.types import Term
from tests.support.small_disk import fill, small_disk
from tests.support.state.empty import open_state
from tests.support.state.harness import entry, result_of, trace
from tests.support.storage.raft_log import limit_growth
from tests.unit.state import recording
from tests.unit.state.example_queries import QUERIES

pytestmark = pytest.mark.slow


KEYS = 200
SETUP = RaiseFeatureLevel(1, SUPPORTED), SetHistory()
PUTS = [KvPut(f"k{number:03}", bytes(1_000)) for number in range(KEYS)]


def entries(*commands: Command) -> list[tuple[Term, bytes]]:
    return [(1, entry(command)) for command in commands]


def hold(machine: Machine, *commands: Command, budget: int | None = None) -> None:
    machine.apply(machine.applied + 1, entries(*commands), held=True, budget=budget)


def opened(path: Path) -> Machine:
    machine = Machine.open(str(path))
    machine.count_steps()
    machine.apply(1, entries(*SETUP))
    machine.checkpoint()
    return machine


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with closing(opened(tmp_path / "state.db")) as machine:
        yield machine


def has_written(statements: list[str]) -> bool:
    return any(sql.startswith("INSERT INTO kv ") for sql in statements)


def key_count(machine: Machine) -> int:
    return len(result_of(machine, KvPairs, KvList("k")).pairs)


@pytest.mark.parametrize(("size", "buffered"), [(0, 511), (100_000, 5)])
def test_buffered_rows_and_bytes_are_bounded(machine: Machine, size: int, buffered: int) -> None:
    machine.apply(machine.applied + 1, entries(SetHistory(enabled=False)))
    statements = trace(machine)
    for number in range(buffered):
        hold(machine, KvPut(f"k{number}", bytes(size)))
    assert not has_written(statements)
    hold(machine, KvPut("last", bytes(size)))
    assert has_written(statements)


def test_old_values_in_events_count_as_buffered_bytes(machine: Machine) -> None:
    machine.apply(machine.applied + 1, entries(KvPut("a", bytes(300_000)), KvPut("b", bytes(300_000))))
    statements = trace(machine)
    hold(machine, KvPut("a", b""), KvPut("b", b""))
    assert has_written(statements)


@pytest.mark.parametrize(
    "query", [KvList("k"), KvRead(ReadRange("k", "l", revision=5)), ListKvEvents("k", "l", 2)], ids=type
)
def test_query_sees_buffered_rows(machine: Machine, query: Query) -> None:
    commands = *PUTS[:5], KvDelete("k001"), KvPut("k002", b"new")
    hold(machine, *commands)
    with closing(open_state()) as plain:
        plain.apply(1, entries(*SETUP, *commands))
        assert machine.digest == plain.digest
        assert machine.query(query, ALLOW_ALL) == plain.query(query, ALLOW_ALL)
        assert machine.digest == plain.digest


def test_every_query_has_the_same_result_with_buffered_rows() -> None:
    def outcome(machine: Machine, query: Query) -> object:
        try:
            return machine.query(query, ALLOW_ALL)
        except RequestError as error:
            return str(error)

    queries = cycle(QUERIES.values())
    with closing(open_state()) as plain, closing(open_state()) as held:
        for index, logged in enumerate(recording.log(), 1):
            plain.apply(index, [logged])
            held.apply(index, [logged], held=True)
            for query in islice(queries, 7):
                assert outcome(held, query) == outcome(plain, query)


def test_flush_is_not_charged_to_a_later_query(machine: Machine) -> None:
    hold(machine, *PUTS)
    answer = machine.meter.run(lambda: result_of(machine, KvPairs, KvList("k000")), 200)
    assert len(answer.pairs) == 1


def test_flush_is_not_charged_to_a_later_entry(machine: Machine) -> None:
    hold(machine, *PUTS)
    hold(machine, KvDeleteTree("k000"), budget=200)
    assert key_count(machine) == KEYS - 1


def test_large_changes_of_an_entry_are_charged_despite_buffered_rows(machine: Machine) -> None:
    hold(machine, KvPut("small", b""))
    with pytest.raises(OverBudgetError):
        hold(machine, KvChange(Put("large", bytes(1_200_000))), budget=1_000)


def test_aborted_entry_keeps_the_buffered_rows(machine: Machine) -> None:
    hold(machine, *PUTS)
    digest = machine.digest
    with pytest.raises(OverBudgetError):
        hold(machine, KvDeleteTree("k"), budget=200)
    assert (machine.digest, key_count(machine)) == (digest, KEYS)
    machine.commit()
    assert (machine.digest, machine.verify()) == (digest, True)


def test_flushes_for_queries_count_as_held_work(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed commit has to repeat them."""
    used = machine.meter.used
    hold(machine, *PUTS)
    monkeypatch.setattr(machine, "_max_held_work", machine.meter.used - used + 100)
    hold(machine)
    assert machine.held
    key_count(machine)
    hold(machine)
    assert not machine.held


@pytest.mark.needs("mounts")
@pytest.mark.parametrize("commits_first", [False, True])
def test_buffered_rows_are_readable_on_a_full_disk(tmp_path: Path, commits_first: bool) -> None:
    """The rows exceed the page cache, so SQLite would spill them to the WAL."""
    with small_disk(tmp_path / "small", 8) as small, closing(opened(small / "state.db")) as machine:
        machine._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        machine._connection.execute("PRAGMA cache_size = 10")
        ballast = fill(small)
        hold(machine, *PUTS)
        digest = machine.digest
        if commits_first:
            with pytest.raises(DiskFullError):
                machine.commit()
        assert key_count(machine) == KEYS
        with pytest.raises(DiskFullError):
            machine.apply(machine.applied + 1, entries(KvPut("large", bytes(300_000))))
        assert (machine.digest, key_count(machine)) == (digest, KEYS)
        ballast.unlink()
        machine.commit()
        assert (machine.digest, machine.verify()) == (digest, True)


def test_only_a_batch_that_is_not_held_spills_to_the_wal(tmp_path: Path, machine: Machine) -> None:
    machine._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    machine._connection.execute("PRAGMA cache_size = 10")
    wal = tmp_path / "state.db-wal"
    hold(machine, *PUTS)
    assert (key_count(machine), wal.stat().st_size) == (KEYS, 0)

    def batch() -> Iterator[tuple[Term, bytes]]:
        yield from entries(KvPut("large", bytes(300_000)), KvDeleteTree("none"))
        assert wal.stat().st_size

    machine.apply(machine.applied + 1, batch())


def test_held_entries_do_not_spill_after_an_undone_batch(tmp_path: Path, machine: Machine) -> None:
    """A server applies batches that are not held just when its disk is full."""
    machine._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    machine._connection.execute("PRAGMA cache_size = 10")
    hold(machine, *PUTS)
    with pytest.raises(OverBudgetError):
        machine.apply(machine.applied + 1, entries(KvPut("aborted", b"")), budget=1)
    assert (key_count(machine), (tmp_path / "state.db-wal").stat().st_size) == (KEYS, 0)


def test_failed_flush_for_a_query_is_fatal(tmp_path: Path, machine: Machine) -> None:
    """A caller that ignores the error must not be able to commit a state without the rows."""
    hold(machine, *PUTS)
    limit_growth(machine._connection)
    for use in (key_count, Machine.commit):
        with pytest.raises(StorageError) as caught:
            use(machine)
        assert not isinstance(caught.value, DiskFullError)
    with closing(Machine.open(str(tmp_path / "state.db"))) as reopened:
        assert reopened.applied == len(SETUP)


def test_lack_of_memory_in_a_flush_for_a_query_is_fatal(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server answers any other exception of a query with an internal error, and continues."""
    hold(machine, *PUTS)
    with monkeypatch.context() as patch:
        patch.setattr(machine._rows.undo, "_connection", Mock(executemany=Mock(side_effect=MemoryError)))
        with pytest.raises(StorageError, match="out of memory"):
            key_count(machine)
    with pytest.raises(StorageError):
        machine.commit()


@pytest.mark.parametrize("use", [key_count, Machine.commit])
def test_rollback_by_sqlite_is_fatal(tmp_path: Path, machine: Machine, use: Callable[[Machine], object]) -> None:
    hold(machine, *PUTS[:50])
    key_count(machine)
    hold(machine, *PUTS[50:])
    machine._connection.execute("ROLLBACK")  # as SQLite does if even a SELECT runs out of memory
    with pytest.raises(StorageError, match="rolled back"):
        use(machine)
    with closing(Machine.open(str(tmp_path / "state.db"))) as reopened:
        assert reopened.applied == len(SETUP)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_log_restores_buffered_rows_after_a_crash(tmp_path: Path, machine: Machine, is_flushed: bool) -> None:
    hold(machine, *PUTS[:50])
    machine.checkpoint()
    hold(machine, *PUTS[50:])
    if is_flushed:
        key_count(machine)
    shutil.copy(tmp_path / "state.db", tmp_path / "crashed.db")  # the WAL was not synced
    with closing(Machine.open(str(tmp_path / "crashed.db"))) as restarted:
        assert (restarted.applied, key_count(restarted)) == (len(SETUP) + 50, 50)
        hold(restarted, *PUTS[50:])
        assert restarted.digest == machine.digest
