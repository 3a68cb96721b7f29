"""A state file releases its free pages."""

from pathlib import Path

import pytest

from coordd.errors import StorageError
from coordd.messages.command import KvDeleteTree, KvPut
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness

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
    state.machine.release_pages(MIB)
    assert state.machine.file_usage().reclaimable == before.reclaimable - MIB
    assert state.machine.verify()


def test_sqlite_errors_become_storage_errors() -> None:
    machine = Machine.open(":memory:")
    machine.close()
    with pytest.raises(StorageError):
        machine.file_usage()
    with pytest.raises(StorageError):
        machine.release_pages(MIB)
