"""A state file releases its free pages, even if an earlier version created it."""

import os
import random
import sqlite3
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coordd.errors import StorageError
from coordd.messages.command import KvDeleteTree, KvPut
from coordd.state.file import free_pages
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness
from tests.unit.state.file.damage import after

MIB = 1 << 20


def fill_and_delete(state: StateHarness) -> None:
    for number in range(8):
        state.done(KvPut(f"k{number}", bytes(MIB // 2)))
    state.done(KvDeleteTree("k"))


def old_file(path: Path) -> int:
    """Create a file without incremental vacuum and the newest tables. Return its digest."""
    state = StateHarness(str(path))
    state.done(KvPut("stays", b"value"))
    state.close()
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            "DROP TABLE held_keys; DELETE FROM digests WHERE name = 'held_keys'; PRAGMA auto_vacuum = NONE; VACUUM"
        )
    return state.machine.digest


def test_usage_excludes_free_pages_and_release_drops_them(tmp_path: Path) -> None:
    state = StateHarness(str(tmp_path / "state.db"))
    fill_and_delete(state)
    before = state.machine.file_usage()
    assert before.used < 2 * MIB < 4 * MIB <= before.reclaimable
    state.machine.release_pages(MIB, lambda: False)
    assert state.machine.file_usage().reclaimable == before.reclaimable - MIB
    assert state.machine.verify()


def test_release_can_end_after_each_page(tmp_path: Path) -> None:
    """With random keys, the cost of one page says nothing about the next."""
    state = StateHarness(str(tmp_path / "state.db"))
    for number in random.Random(1).sample(range(100), 100):
        state.done(KvPut(f"{number % 3}/{number}", bytes(20_000)))
    state.done(KvDeleteTree("1/"))
    for pages in (1, 1, 7, 30):
        before = state.machine.file_usage().reclaimable
        state.machine.release_pages(MIB, after(pages))
        assert before - state.machine.file_usage().reclaimable == pages * 4096
    assert state.machine.verify()


def test_failed_release_leaves_no_transaction(tmp_path: Path) -> None:
    state = StateHarness(str(tmp_path / "state.db"))
    fill_and_delete(state)
    before = state.machine.file_usage()
    with pytest.raises(StorageError):
        state.machine.release_pages(MIB, Mock(side_effect=sqlite3.OperationalError("disk I/O error")))
    assert state.machine.file_usage() == before
    state.done(KvPut("k", b"v"))


def test_old_file_is_converted_when_it_is_opened(tmp_path: Path) -> None:
    digest = old_file(tmp_path / "state.db")
    state = StateHarness(str(tmp_path / "state.db"))
    assert (state.machine.digest, state.machine.verify()) == (digest, True)
    fill_and_delete(state)
    assert state.machine.file_usage().reclaimable >= 4 * MIB


def test_old_file_is_not_converted_without_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old_file(tmp_path / "state.db")
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=1, f_frsize=4096))
    state = StateHarness(str(tmp_path / "state.db"))
    fill_and_delete(state)
    assert state.machine.file_usage().reclaimable == 0


@pytest.mark.parametrize("name", ["SQLITE_FULL", "SQLITE_IOERR_FSYNC"])
def test_conversion_ignores_only_a_lack_of_space(tmp_path: Path, name: str) -> None:
    class Failing(sqlite3.Connection):
        def executescript(self, script: str, /) -> sqlite3.Cursor:
            if not script.startswith("VACUUM"):
                return super().executescript(script)
            error = sqlite3.OperationalError(name)
            error.sqlite_errorname = name
            raise error

    old_file(path := tmp_path / "state.db")
    outcome = nullcontext() if name == "SQLITE_FULL" else pytest.raises(sqlite3.OperationalError, match=name)
    with closing(sqlite3.connect(path, factory=Failing)) as connection, outcome:
        free_pages.convert(connection, str(path))


def test_sqlite_errors_become_storage_errors() -> None:
    machine = Machine.open(":memory:")
    machine.close()
    with pytest.raises(StorageError):
        machine.file_usage()
    with pytest.raises(StorageError):
        machine.release_pages(MIB, lambda: False)
