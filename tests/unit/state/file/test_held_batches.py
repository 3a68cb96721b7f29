"""Held batches, which share one uncommitted SQLite transaction, behave like committed ones even if it fails."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from coordd.errors import DiskFullError, InvariantError, StorageError
from coordd.messages.command import KvPut, RegisterClient
from coordd.messages.query import KvGet, KvPairs
from coordd.state.file.connections import storage_error
from coordd.state.machine import Machine, applier
from tests.support.state.empty import open_state
from tests.support.state.harness import entry, result_of, rows
from tests.support.storage.raft_log import limit_growth
from tests.unit.state import recording

GARBAGE = [(1, b"no entry")]


def put(key: str, value: bytes = b"", number: int = 0) -> tuple[int, bytes]:
    return 1, entry(KvPut(key, value), 0, int(number > 0), number, number)


def started(path: Path) -> Machine:
    """Return a state machine with one key and one client committed, and three more writes held."""
    machine = Machine.open(str(path))
    machine.apply(1, [(1, entry(RegisterClient())), put("a", b"old", 1)])
    machine.apply(3, [put("a", b"new", 2)], held=True)
    machine.apply(4, [put("b", b"", 3), put("c", b"", 4)], held=True)
    return machine


def value(machine: Machine, key: str) -> bytes:
    return result_of(machine, KvPairs, KvGet(key)).pairs[0].value


def committed_index(path: Path) -> int:
    """Return the applied index that another connection sees."""
    with closing(sqlite3.connect(path)) as connection:
        (applied,) = connection.execute("SELECT applied FROM meta").fetchone()
    return int(applied)


@pytest.mark.slow
def test_held_batches_give_the_same_state_as_committed_ones(tmp_path: Path) -> None:
    """The log has every kind of command. Some batches first fail on an invalid entry."""
    log = list(recording.log())
    plain, held = open_state(), Machine.open(str(tmp_path / "state.db"))
    for index, logged in enumerate(log, 1):
        if index % 11 == 0:
            with pytest.raises(InvariantError):
                held.apply(index, [logged, *GARBAGE], held=True)
        assert held.apply(index, [logged], held=True) == plain.apply(index, [logged])
        assert held.changes == plain.changes
        if index % 7 == 0:
            assert held.digest == plain.digest
        if index % 50 == 0:
            held.commit()
    held.commit()
    assert rows(held) == rows(plain)
    assert held.verify()
    held.close()
    plain.close()


@pytest.mark.parametrize("commit", [Machine.commit, Machine.checkpoint])
def test_other_connections_see_only_committed_batches(tmp_path: Path, commit: Callable[[Machine], object]) -> None:
    path = tmp_path / "state.db"
    machine = started(path)
    changes, digest = machine.changes, machine.digest
    assert committed_index(path) == 2
    commit(machine)
    assert committed_index(path) == 5
    assert (machine.changes, machine.digest) == (changes, digest)
    machine.apply(6, [], held=True)
    assert machine.checkpoint()
    machine.close()


@pytest.mark.parametrize("setting", ["_HELD_ENTRIES", "max_held_bytes"])
def test_held_entries_and_bytes_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str) -> None:
    path = tmp_path / "state.db"
    machine = started(path)
    limited, limit = (applier, 4) if setting == "_HELD_ENTRIES" else (machine, 100_000)
    monkeypatch.setattr(limited, setting, limit)
    machine.apply(6, [put("d", bytes(100_000))], held=True)
    assert committed_index(path) == 6
    machine.apply(7, [put("e")], held=True)
    assert committed_index(path) == 6
    machine.close()


def test_full_disk_keeps_the_held_entries(tmp_path: Path) -> None:
    machine = started(tmp_path / "state.db")
    connection = machine._connection
    limit_growth(connection)
    digest = machine.digest
    with pytest.raises(DiskFullError):
        machine.apply(6, [put("d", bytes(100_000))])
    assert (machine.applied, machine.digest, value(machine, "a")) == (5, digest, b"new")
    connection.execute("PRAGMA max_page_count = 1000000")
    machine.apply(6, [put("d", bytes(100_000))], held=True)
    machine.commit()
    assert machine.verify()
    machine.close()


@pytest.mark.parametrize("is_translated", [True, False])
def test_full_disk_while_reapplying_held_entries_is_fatal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_translated: bool
) -> None:
    """`DiskFullError` would let the server continue with a state that has gone back."""
    machine = started(tmp_path / "state.db")
    full = sqlite3.OperationalError("database or disk is full")
    full.sqlite_errorname = "SQLITE_FULL"

    def fails(*_: object) -> None:
        machine._connection.execute("ROLLBACK")  # as SQLite may do without space
        raise storage_error(full, done="read") if is_translated else full

    monkeypatch.setitem(machine._commands._apply, KvPut, fails)
    with pytest.raises(StorageError) as caught:
        machine.apply(6, [put("d")], held=True)
    assert not isinstance(caught.value, DiskFullError)
    machine.close()


def test_digest_needs_no_disk_space(tmp_path: Path) -> None:
    """The digest is read outside a batch, where a failed write could not be rolled back."""
    machine = started(tmp_path / "state.db")
    connection = machine._connection
    limit_growth(connection)
    machine.apply(6, [put("a", b"newest", 5)], held=True)
    connection.set_trace_callback(lambda sql: written.append(sql) if not sql.startswith("SELECT") else None)
    written: list[str] = []
    digest = machine.digest
    assert not written
    connection.set_trace_callback(None)
    connection.execute("PRAGMA max_page_count = 1000000")
    machine.commit()
    assert machine.digest == digest
    assert machine.verify()
    machine.close()
