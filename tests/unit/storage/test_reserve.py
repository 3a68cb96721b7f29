"""The disk space that a server reserves for recovering from a full disk."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.storage.reserve import Reserve, available_bytes, reserve_bytes
from tests.support.descriptors import no_descriptors
from tests.support.small_disk import fill, free, small_disk

MIB = 1024 * 1024


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Yield a disk of 16 MiB, on which the reserve has 2 MiB."""
    with small_disk(tmp_path / "disk", 16) as mount:
        yield mount


def test_reserve_is_at_most_an_eighth_of_the_disk() -> None:
    assert reserve_bytes(64 * MIB, 1000 * MIB) == 64 * MIB
    assert reserve_bytes(64 * MIB, 16 * MIB) == 2 * MIB


@pytest.mark.needs("mounts")
def test_reserve_is_allocated_and_released(disk: Path) -> None:
    reserve = Reserve(disk, 64 * MIB)
    reserve.renew(1.0)
    assert reserve.whole
    assert free(disk) == 14 * MIB
    fill(disk)
    assert reserve.give_up()
    assert free(disk) == 2 * MIB
    assert not reserve.give_up()
    assert not reserve.whole


@pytest.mark.needs("mounts")
def test_reserve_is_renewed_once_enough_space_is_free(disk: Path) -> None:
    ballast = fill(disk)
    reserve = Reserve(disk, 64 * MIB)
    reserve.renew(1.0)
    assert not reserve.whole
    os.truncate(ballast, 13 * MIB)
    reserve.renew(1.5)  # Attempts are rate-limited.
    reserve.renew(2.5)
    assert not reserve.whole, "it would take nearly all free space"
    assert free(disk) == 3 * MIB
    os.truncate(ballast, 12 * MIB)
    reserve.renew(4.0)
    assert reserve.whole


@pytest.mark.needs("mounts")
def test_released_reserve_does_not_count_as_available(disk: Path) -> None:
    assert available_bytes(disk, 64 * MIB) == 14 * MIB
    reserve = Reserve(disk, 64 * MIB)
    reserve.renew(1.0)
    assert available_bytes(disk, 64 * MIB) == free(disk) == 14 * MIB
    fill(disk)
    reserve.give_up()
    assert (available_bytes(disk, 64 * MIB), free(disk)) == (0, 2 * MIB)
    assert available_bytes(disk, 0) == 2 * MIB


@pytest.mark.needs("mounts")
def test_reserve_is_whole_only_with_free_space_beside_it(disk: Path) -> None:
    """The free space lets commands that delete data run before the reserve is released."""
    reserve = Reserve(disk, 64 * MIB)
    reserve.renew(1.0)
    ballast = fill(disk)
    os.truncate(ballast, 13 * MIB)
    reserve.renew(1.1)
    assert reserve.whole, "half as much is enough"
    os.truncate(ballast, 13 * MIB)
    fill(disk)
    reserve.renew(1.2)
    assert not reserve.whole
    for start in (reserve, Reserve(disk, 64 * MIB)):
        start.renew(3.0)
        assert not start.whole
    os.truncate(ballast, 12 * MIB)
    reserve.renew(5.0)
    assert reserve.whole


def test_check_is_due_after_a_sixteenth_of_the_reserve_is_written(tmp_path: Path) -> None:
    """A new server creates its `Reserve` before its data directory."""
    reserve = Reserve(tmp_path / "data", 16_000)
    (tmp_path / "data").mkdir()
    for now in (1.0, 1.1):
        reserve.renew(now)
        assert [reserve.count_write(400) for _ in range(3)] == [False, False, True]
    assert not Reserve(tmp_path, 0).count_write(MIB)


def test_zero_reserve_creates_no_file(tmp_path: Path) -> None:
    reserve = Reserve(tmp_path, 0)
    reserve.renew(1.0)
    assert not reserve.give_up()
    assert reserve.whole
    assert list(tmp_path.iterdir()) == []


def test_file_system_that_cannot_reserve_space_still_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(95, "not supported")))
    reserve = Reserve(tmp_path, MIB)
    reserve.renew(1.0)
    assert reserve.whole


@pytest.mark.slow
def test_reserve_is_created_later_if_descriptors_run_out(tmp_path: Path) -> None:
    reserve = Reserve(tmp_path, MIB)
    with no_descriptors():
        reserve.renew(1.0)
    assert not reserve.whole
    reserve.renew(3.0)
    assert reserve.give_up()


def test_work_is_retried_once_in_the_reserves_space(tmp_path: Path) -> None:
    reserve = Reserve(tmp_path, MIB)
    reserve.renew(1.0)
    attempts = []

    def work() -> int:
        attempts.append(reserve.whole)
        if reserve.whole or len(attempts) > 2:
            raise DiskFullError("no space")
        return 7

    assert reserve.spend_on(work) == 7
    assert attempts == [True, False]
    with pytest.raises(DiskFullError):
        reserve.spend_on(work)
    assert len(attempts) == 3
