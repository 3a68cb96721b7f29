"""A state file releases its free pages."""

import random
import sqlite3
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import StorageError
from coordd.messages.command import KvDeleteTree, KvPut
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness
from tests.unit.state.file.damage import after

MIB = 1 << 20


def fill_and_delete(state: StateHarness) -> None:
    for number in range(8):
        state.done(KvPut(f"k{number}", bytes(MIB // 2)))
    state.done(KvDeleteTree("k"))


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


def test_sqlite_errors_become_storage_errors() -> None:
    machine = Machine.open(":memory:")
    machine.close()
    with pytest.raises(StorageError):
        machine.file_usage()
    with pytest.raises(StorageError):
        machine.release_pages(MIB, lambda: False)
