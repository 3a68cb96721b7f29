"""The log on a full disk: no write is half done, and writing resumes once there is space."""

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.storage import identity, vacuum
from coordd.storage.failures import storing
from coordd.storage.high_water import read_mark
from coordd.storage.log_store import LogStore
from coordd.storage.reserve import Reserve, available_bytes
from coordd.types import Base, HardState
from tests.support.small_disk import fill, free, small_disk
from tests.support.storage.raft_log import (
    CANDIDATE,
    NAME,
    append,
    contents,
    copy_of,
    entry,
    filled,
    limit_growth,
    reopen,
    run_upkeep,
)


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """Yield a file system of one MiB."""
    with small_disk(tmp_path / "small", 1) as mount:
        yield mount


def test_write_that_does_not_fit_changes_nothing(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 10)
    mark = read_mark(tmp_path / "data" / "high_water")
    limit_growth(store._connection)
    write = append(11, 4, ["big"] * 100, term=2, vote=CANDIDATE, size=4000)
    with pytest.raises(DiskFullError):
        store.write([write])
    assert contents(store) == [entry(f"e{index}") for index in range(1, 11)]
    assert read_mark(tmp_path / "data" / "high_water") == mark
    store._connection.execute("PRAGMA max_page_count = 100000")
    store.write([write])
    recovered = reopen(store, tmp_path / "data").recover()
    assert recovered.tail.last == recovered.promised == 103
    assert recovered.hard_state == HardState(2, CANDIDATE)


def test_no_space_for_the_wal_index_is_a_full_disk() -> None:
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorname = "SQLITE_IOERR_SHMSIZE"
    with pytest.raises(DiskFullError, match="no space left for log"), storing(Path("log")):
        raise error


def write_until_full(store: LogStore) -> None:
    for index in range(store.last + 1, 10_000):
        store.write([append(index, index, [f"e{index}"], size=3000)])
        if store.upkeep_due:
            store.upkeep()


@pytest.mark.needs("mounts")
def test_log_survives_a_full_disk_and_a_restart_on_it(small: Path) -> None:
    directory = small / "data"
    store = filled(directory, 20, size=3000)
    ballast = fill(small)
    with pytest.raises(DiskFullError, match=str(directory)):
        write_until_full(store)
    index = store.last + 1
    assert len(contents(store)) == store.last
    store = reopen(store, directory)
    assert store.recover().promised == store.last == index - 1
    assert len(contents(store)) == index - 1
    with pytest.raises(DiskFullError):
        store.write([append(index, index, ["x"] * 100, size=3000)])
    ballast.unlink()
    store.write([append(index, index, [f"e{index}"], size=3000)])
    store.compact(Base(index - 5))
    again = reopen(store, directory)
    assert again.recover().promised == again.last == index
    again.close()


@pytest.mark.needs("mounts")
def test_log_that_filled_its_disk_frees_the_space_when_compacted(tmp_path: Path) -> None:
    """The state file and the reserve need that space."""
    with small_disk(tmp_path / "small", 16) as small:
        reserve = Reserve(small, 2 << 20)
        reserve.renew(1.0)
        store = LogStore.open(small / "data", NAME, wal_limit=1 << 20)
        with pytest.raises(DiskFullError):
            write_until_full(store)
        reserve.give_up()
        last = store.last
        store.set_base(Base(last - 10))
        run_upkeep(store)
        reserve.renew(3.0)
        assert reserve.whole
        assert len(contents(store)) == 10
        again = reopen(store, small / "data")
        assert again.recover().tail.last == last


def test_log_is_not_used_until_its_identity_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Later starts once took such a log for one with a lost identity, and refused it permanently."""
    full = Mock(side_effect=DiskFullError("no space"))
    with monkeypatch.context() as patch:
        patch.setattr(identity, "write_durably", full)
        with pytest.raises(DiskFullError):
            LogStore.open(tmp_path / "data", NAME)
    directory = copy_of(tmp_path / "data")  # The process exits here.
    filled(directory, 3).close()
    with monkeypatch.context() as patch:  # A later start only updates the boot number, which the mark also has.
        patch.setattr(identity, "write_durably", full)
        store = LogStore.open(directory, NAME)
    assert store.last == 3
    assert reopen(store, directory).identity.boot > store.identity.boot > 1


def test_damaged_wal_is_not_kept_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = filled(tmp_path / "data", 10, size=3000)
    directory = copy_of(tmp_path / "data")
    store.close()
    os.truncate(directory / "raft.db-wal", 20_000)

    copy = shutil.copyfile

    def cramped(source: Path, target: Path) -> None:
        copy(source, target)
        if target.parent == directory:
            raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(shutil, "copyfile", cramped)
    recovered = LogStore.open(directory, NAME).recover()
    assert recovered.tail.last < recovered.promised == 10
    assert not list(directory.glob("*.damaged-*"))


@pytest.mark.needs("mounts")
def test_no_space_for_a_new_data_dir_is_reported(small: Path) -> None:
    fill(small)
    with pytest.raises(DiskFullError, match="no space left"):
        LogStore.open(small / "data", NAME)


@pytest.mark.needs("mounts")
def test_start_on_a_full_disk_uses_the_reserve(tmp_path: Path) -> None:
    """After a snapshot install, the start must still store the commit index."""
    with small_disk(tmp_path / "small", 16) as small:
        reserve = Reserve(small, 1 << 20)
        reserve.renew(1.0)
        store = filled(small / "data", 20)
        store.install(Base(50, 1, 7))
        store.close()
        fill(small)
        store = reserve.spend_on(lambda: LogStore.open(small / "data", NAME))
        assert store.recover().hard_state.commit == 50
        store.close()


@pytest.mark.slow
@pytest.mark.needs("mounts")
def test_compaction_needs_little_free_space(tmp_path: Path) -> None:
    """A third of a 24 MiB log is compacted with 5 MiB free."""
    with small_disk(tmp_path / "small", 32) as small:
        reserve = Reserve(small, 4 << 20)
        reserve.renew(1.0)
        assert reserve.whole
        store = LogStore.open(small / "data", NAME, wal_limit=1 << 20)
        store.recover()
        while free(small) > 5 << 20:
            store.write([append(store.last + 1, store.last + 1, ["e"], size=3000)])
            run_upkeep(store)
        store.set_base(Base(store.last // 3))
        while store.upkeep_due:
            with suppress(DiskFullError):  # The writer thread does the same.
                store.upkeep()
        assert free(small) > 4 << 20
        reserve.give_up()  # The state machine does this on a full disk.
        reserve.renew(3.0)
        assert reserve.whole, "writes are refused until the reserve is restored"
        store.close()


def test_wal_is_truncated_if_a_vacuum_does_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "some.db"
    monkeypatch.setattr(vacuum, "is_due", lambda connection, directory: False)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE t AS SELECT zeroblob(100000) AS b")
        connection.commit()
        wal = Path(f"{path}-wal")
        assert wal.stat().st_size > 100_000
        vacuum.shrink(path, vacuum.endless_slice)
        assert wal.stat().st_size == 0


@pytest.mark.parametrize("first", [True, False])
def test_free_pages_at_the_end_are_dropped_within_the_wal(tmp_path: Path, first: bool) -> None:
    """Free pages at the end of the database are dropped before the checkpoint, so that the file need not grow for
    them."""
    path, wal = tmp_path / "some.db", tmp_path / "some.db-wal"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
        for number in range(20):
            connection.execute("INSERT INTO t VALUES (?, zeroblob(100000))", (number,))
        assert vacuum.drop_end(path, 0, vacuum.endless_slice) > 0, "nothing is unused"
        connection.execute("DELETE FROM t WHERE n < 10" if first else "DELETE FROM t WHERE n >= 10")
        (before,), size = connection.execute("PRAGMA page_count").fetchone(), path.stat().st_size
        minimum = vacuum.drop_end(path, 0, vacuum.endless_slice)
        (after,) = connection.execute("PRAGMA page_count").fetchone()
        assert after < before
        assert path.stat().st_size == size
        assert (minimum > 0) == first
        written = wal.stat().st_size
        vacuum.drop_end(path, minimum, vacuum.endless_slice)
        assert (wal.stat().st_size == written) == first
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)


@pytest.mark.needs("mounts")
def test_checkpoint_that_cannot_fit_is_not_attempted(tmp_path: Path) -> None:
    """An attempt would use up the remaining space, which the next start needs."""
    with small_disk(tmp_path / "small", 16) as small:
        store = filled(small / "data", 1000, size=3000)
        ballast = fill(small)
        os.truncate(ballast, ballast.stat().st_size - (1 << 20))
        left = free(small)
        with pytest.raises(DiskFullError, match=r"free \d+ bytes"):
            store.checkpoint()
        assert free(small) == left
        store.close()


def test_file_system_without_a_reported_size_is_not_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Unknown:
        f_blocks = f_bfree = f_bavail = 0
        f_frsize = 4096

    store = filled(tmp_path / "data", 1000, size=3000)
    monkeypatch.setattr("os.statvfs", lambda path: Unknown)
    store.checkpoint()
    store.close()
    assert available_bytes(tmp_path, 64 << 20) > 1 << 40  # for a snapshot


@pytest.mark.slow
def test_start_without_space_reports_how_much_it_needs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = filled(tmp_path / "data", 1000, size=3000)
    directory = copy_of(tmp_path / "data")
    store.close()

    monkeypatch.setattr(LogStore, "_apply_verdict", Mock(side_effect=DiskFullError("no space")))
    with pytest.raises(DiskFullError, match=r"raft.db: free \d MiB on its disk, or enlarge the disk"):
        LogStore.open(directory, NAME)
