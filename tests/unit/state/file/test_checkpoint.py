"""Checkpoints of the state file's WAL on a separate connection."""

from itertools import pairwise
from pathlib import Path

import pytest

from coordd.errors import BusyError, DamagedError, DiskFullError, StorageError
from coordd.messages.command import KvPut
from coordd.state.file import checkpoint
from coordd.state.file.checkpoint import checkpoint_file, log_bytes, pending_growth, shrink_wal
from coordd.state.machine import Machine
from tests.support.descriptors import no_descriptors
from tests.support.small_disk import fill, small_disk
from tests.support.state.harness import entry as command_entry


def test_pending_growth_predicts_the_file_size(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    machine = Machine.open(str(path))
    checkpoint_file(path)
    assert pending_growth(machine) == 0
    machine.apply(1, [(1, command_entry(KvPut("k", b"x" * 100_000)))])
    pending, before = pending_growth(machine), path.stat().st_size
    checkpoint_file(path)
    assert path.stat().st_size - before == pending > 90_000
    path.unlink()
    assert pending_growth(machine) == pending_growth(Machine.open(":memory:")) == 0
    machine.close()


def test_large_wal_is_shrunk_gradually(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Truncating it at once would block the event loop for longer than an election timeout."""
    kept = 2_000_000
    monkeypatch.setattr(checkpoint, "_GIVEN_BACK_BYTES", 1_000_000)
    path, wal = tmp_path / "state.db", tmp_path / "state.db-wal"
    machine = Machine.open(str(path))
    assert shrink_wal(machine, kept, at_once=False) == kept
    for number in range(60):
        machine.apply(machine.applied + 1, [(1, command_entry(KvPut("k", bytes([number]) * 100_000)))])
    sizes = [wal.stat().st_size]
    for _ in range(8):
        checkpoint_file(path)
        maximum = shrink_wal(machine, kept, at_once=False)
        machine.apply(machine.applied + 1, [(1, command_entry(KvPut("k", b"")))])
        sizes.append(wal.stat().st_size)
        assert log_bytes(machine) == sizes[-1] <= maximum
    assert [before - after for before, after in pairwise(sizes)][:3] == [1_000_000] * 3
    assert sizes[-1] == 2_000_000
    for number in range(60):
        machine.apply(machine.applied + 1, [(1, command_entry(KvPut("k", bytes([number]) * 100_000)))])
    checkpoint_file(path)
    shrink_wal(machine, kept, at_once=True)  # the disk is full
    machine.apply(machine.applied + 1, [(1, command_entry(KvPut("k", b"")))])
    assert wal.stat().st_size == 2_000_000
    machine.close()
    shrink_wal(Machine.open(":memory:"), kept, at_once=True)


@pytest.mark.needs("mounts")
def test_checkpoint_on_a_full_disk_makes_room_for_the_pending_commit(tmp_path: Path) -> None:
    """SQLite resets the WAL only when a transaction begins, so one more commit fails first."""

    def entries(value: bytes) -> list[tuple[int, bytes]]:
        return [(1, command_entry(KvPut(f"k{number}", 100_000 * value))) for number in range(10)]

    with small_disk(tmp_path / "disk", 16) as disk:
        machine = Machine.open(str(disk / "state.db"))
        machine.apply(1, entries(b"a") + entries(b"b"))
        assert machine.checkpoint()
        for first, value in ((21, b"c"), (31, b"d"), (41, b"e")):
            machine.apply(first, entries(value))
        fill(disk)
        machine.apply(51, entries(b"f"), held=True)
        with pytest.raises(DiskFullError):
            machine.commit()
        assert checkpoint_file(disk / "state.db")
        with pytest.raises(DiskFullError):
            machine.commit()
        machine.commit()
        assert not machine.held
        machine.close()


def test_file_that_was_replaced_meanwhile_is_not_recreated(tmp_path: Path) -> None:
    path = tmp_path / "gone.db"
    with pytest.raises(StorageError, match=r"gone\.db"):
        checkpoint_file(path)
    assert not path.exists()


@pytest.mark.slow
def test_checkpoint_without_file_descriptors_can_be_retried(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    machine = Machine.open(str(path))
    with no_descriptors(), pytest.raises(BusyError, match="too many open files"):
        checkpoint_file(path)
    checkpoint_file(path)
    machine.close()


def test_checkpoint_reports_a_corrupt_file(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    Machine.open(str(path)).close()
    with path.open("r+b") as file:
        file.seek(100)
        file.write(b"\xff" * 8)
    with pytest.raises(DamagedError, match="is damaged"):
        checkpoint_file(path)
