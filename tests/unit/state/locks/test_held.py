"""Several batches in one transaction: nobody who asks the machine can tell, whatever happens to the transaction."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import DiskFullError, InvariantError, StorageError
from coordd.messages.command import KvPut, RegisterClient
from coordd.messages.query import KvGet, KvPairs
from coordd.state import machine as machine_module
from coordd.state.file.connections import storage_error
from coordd.state.machine import Machine
from tests.unit.state import recording
from tests.unit.state.harness import entry, rows

GARBAGE = [(1, b"no entry")]


def put(key: str, value: bytes = b"", number: int = 0) -> tuple[int, bytes]:
    return 1, entry(KvPut(key, value), 0, int(number > 0), number, number)


def started(path: Path) -> Machine:
    """With one key and one client committed, and three more writes held."""
    machine = Machine.open(str(path))
    machine.apply(1, [(1, entry(RegisterClient())), put("a", b"old", 1)])
    machine.apply(3, [put("a", b"new", 2)], held=True)
    machine.apply(4, [put("b", b"", 3), put("c", b"", 4)], held=True)
    return machine


def value(machine: Machine, key: str) -> bytes:
    found = machine.query(KvGet(key), ALLOW_ALL).value
    assert isinstance(found, KvPairs)
    return found.pairs[0].value


def leave_no_space(connection: sqlite3.Connection) -> None:
    (pages,) = connection.execute("PRAGMA page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count = {pages}")


def seen(path: Path) -> int:
    """Up to where others find the state applied."""
    with closing(sqlite3.connect(path)) as connection:
        (applied,) = connection.execute("SELECT applied FROM meta").fetchone()
    return int(applied)


def test_the_state_is_the_same_however_long_its_batches_are_held(tmp_path: Path) -> None:
    """Of a log with every kind of command; some batches are first tried with an entry that makes them fail."""
    log = list(recording.log())
    plain, held = Machine.open(":memory:"), Machine.open(str(tmp_path / "state.db"))
    for index, one in enumerate(log, 1):
        if index % 11 == 0:
            with pytest.raises(InvariantError):
                held.apply(index, [one, *GARBAGE], held=True)
        assert held.apply(index, [one], held=True) == plain.apply(index, [one])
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
def test_others_see_what_is_committed(tmp_path: Path, commit: Callable[[Machine], object]) -> None:
    path = tmp_path / "state.db"
    machine = started(path)
    changes, digest = machine.changes, machine.digest
    assert seen(path) == 2
    commit(machine)
    assert seen(path) == 5
    assert (machine.changes, machine.digest) == (changes, digest)
    machine.apply(6, [], held=True)
    assert machine.checkpoint()
    machine.close()


@pytest.mark.parametrize("most", ["_HELD_ENTRIES", "max_held_bytes"])
def test_no_more_is_held_than_may_be(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most: str) -> None:
    path = tmp_path / "state.db"
    machine = started(path)
    limited, limit = (machine_module, 4) if most == "_HELD_ENTRIES" else (machine, 100_000)
    monkeypatch.setattr(limited, most, limit)
    machine.apply(6, [put("d", bytes(100_000))], held=True)
    assert seen(path) == 6
    machine.apply(7, [put("e")], held=True)
    assert seen(path) == 6
    machine.close()


def test_a_full_disk_undoes_nothing_that_was_applied(tmp_path: Path) -> None:
    machine = started(tmp_path / "state.db")
    connection = machine._connection
    leave_no_space(connection)
    digest = machine.digest
    with pytest.raises(DiskFullError):
        machine.apply(6, [put("d", bytes(100_000))], held=True)
    assert (machine.applied, machine.digest, value(machine, "a")) == (5, digest, b"new")
    connection.execute("PRAGMA max_page_count = 1000000")
    machine.apply(6, [put("d", bytes(100_000))], held=True)
    machine.commit()
    assert machine.verify()
    machine.close()


@pytest.mark.parametrize("told", [True, False])
def test_applying_stops_without_space_to_apply_it_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, told: bool
) -> None:
    """As if after a DiskFullError: the state would have gone back. `told`: the row layer has met it, and given it its name."""
    machine = started(tmp_path / "state.db")
    full = sqlite3.OperationalError("database or disk is full")
    full.sqlite_errorname = "SQLITE_FULL"

    def fails(*_: object) -> None:
        raise storage_error(full, done="read") if told else full

    monkeypatch.setitem(machine._commands._apply, KvPut, fails)
    with pytest.raises(StorageError) as caught:
        machine.apply(6, [put("d")], held=True)
    assert not isinstance(caught.value, DiskFullError)
    machine.close()


def test_the_digest_needs_no_space(tmp_path: Path) -> None:
    """It is asked for outside of a batch, where nothing could be undone."""
    machine = started(tmp_path / "state.db")
    connection = machine._connection
    leave_no_space(connection)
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
