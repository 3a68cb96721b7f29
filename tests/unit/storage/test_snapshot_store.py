"""Snapshot files: building one from a live state, resumable transfer, verification and throttling."""

import errno
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count, pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DamagedError, DiskFullError, InvariantError, StorageError
from coordd.storage import snapshot_store
from coordd.storage.snapshot_store import SnapshotFile, SnapshotStore, digest_of, wal_bytes
from coordd.storage.throttle import Throttle
from coordd.types import Configuration, SnapshotMeta
from tests.support.descriptors import no_descriptors
from tests.support.storage.raft_log import rows, scribble

pytestmark = pytest.mark.slow


LiveFile = tuple[str, sqlite3.Connection]


@pytest.fixture
def store(tmp_path: Path) -> SnapshotStore:
    return SnapshotStore(tmp_path)


@pytest.fixture
def live(store: SnapshotStore) -> Iterator[LiveFile]:
    """Yield a live state file with part of its content still in the WAL."""
    name = store.new_name(7)
    with closing(sqlite3.connect(store.path(name), isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA wal_autocheckpoint=0")
        connection.execute("PRAGMA synchronous=OFF")
        connection.execute("CREATE TABLE kv (key INTEGER PRIMARY KEY, value BLOB)")
        connection.executemany("INSERT INTO kv VALUES (?, randomblob(500))", ((key,) for key in range(2000)))
        yield name, connection


@pytest.fixture
def other(tmp_path: Path) -> SnapshotStore:
    (tmp_path / "other").mkdir()
    return SnapshotStore(tmp_path / "other")


def meta(file: SnapshotFile) -> SnapshotMeta:
    return SnapshotMeta(7, 2, 0, Configuration("c", "c", ()), 1, file.size, file.digest)


def send(store: SnapshotStore, file: SnapshotFile, other: SnapshotStore, chunk: int = 100_000) -> str | None:
    incoming = other.receive(meta(file))
    while not incoming.complete:
        assert incoming.write(incoming.offset, store.read_chunk(file.name, incoming.offset, chunk))
    return incoming.finish()


def test_build_contains_only_committed_data(store: SnapshotStore, live: LiveFile) -> None:
    name, connection = live
    connection.execute("BEGIN")
    connection.execute("DELETE FROM kv")
    built = store.build(name)
    connection.execute("ROLLBACK")
    path = store.path(built.name)
    assert (built.size, built.digest) == (path.stat().st_size, digest_of(path, Throttle()))
    assert path.stat().st_mode & 0o777 == 0o600
    assert rows(path, "SELECT count(*) FROM kv") == [(2000,)]


def test_build_continues_beyond_the_wal_limit(tmp_path: Path, live: LiveFile) -> None:
    outgrow_caches(live[1])
    store = SnapshotStore(tmp_path, WritingClock(live[1]).throttle(1_000_000))
    before = wal_bytes(store.path(live[0]))
    built = store.build(live[0], wal_limit=10_000)
    assert wal_bytes(store.path(live[0])) - before > 10_000
    assert rows(store.path(built.name), "SELECT count(*) FROM kv") == [(4000,)]


def test_build_is_aborted_when_the_wal_outgrows_the_disk(
    tmp_path: Path, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    outgrow_caches(live[1])
    store = SnapshotStore(tmp_path, WritingClock(live[1]).throttle(1_000_000))
    monkeypatch.setattr(store, "room", Mock(side_effect=[1 << 30, 10_000]))
    with pytest.raises(StorageError, match="given up: its write-ahead log has grown by"):
        store.build(live[0], wal_limit=10_000)
    assert list(tmp_path.glob("snapshot-*")) == []


def test_large_earlier_wal_does_not_abort_a_build(
    store: SnapshotStore, live: LiveFile, frequent_progress: None
) -> None:
    """A checkpointed WAL keeps its size until the next write, which once kept an idle leader from making a snapshot."""
    name, connection = live
    assert connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()[0] == 0
    assert store.path(f"{name}-wal").stat().st_size > 1000
    assert store.build(name, wal_limit=1000).size > 0


def test_build_of_a_missing_file_leaves_nothing(store: SnapshotStore) -> None:
    with pytest.raises(StorageError):
        store.build("state-1-none.db")
    assert list(store.directory.iterdir()) == []


def test_failed_sync_of_the_copy_is_a_disk_error(
    store: SnapshotStore, live: LiveFile, frequent_progress: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not be reported as a WAL that grew too large."""
    name, connection = live
    outgrow_caches(connection)
    monkeypatch.setattr("coordd.storage.snapshot_store._SYNC_BYTES", 1)
    monkeypatch.setattr("os.fdatasync", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(StorageError, match="can't be made durable"):
        store.build(name)


def test_corruption_error_names_the_state_and_the_copy(store: SnapshotStore, live: LiveFile) -> None:
    name, connection = live
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    path = store.path(name)
    with path.open("r+b") as file:
        file.seek(4096 * 5)
        file.write(b"\xff" * 4096 * 20)
    with pytest.raises(DamagedError, match=rf"{name} is damaged, or .*snapshot-\w+\.db can't be read"):
        store.build(name)


def test_damaged_index_is_not_copied(store: SnapshotStore) -> None:
    """Seed 46 found this: the rows matched their digest, and the follower crashed when it opened the copy."""
    name = store.new_name(7)
    path = store.path(name)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE sessions (id TEXT PRIMARY KEY, node TEXT) WITHOUT ROWID")
        connection.execute("CREATE INDEX sessions_by_node ON sessions (node, id)")
        connection.execute("INSERT INTO sessions VALUES ('one', 'a-node')")
        connection.commit()
    content = path.read_bytes()
    path.write_bytes(content.replace(b"a-nodeone", b"b-nodeone"))  # Only the index has the columns in this order.
    assert path.read_bytes() != content
    with pytest.raises(DamagedError, match="is damaged"):
        store.build(name)


def test_writeback_is_started_for_the_wal_of_a_live_state(
    store: SnapshotStore, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`tests/e2e/disks/test_unwritable_blocks.py` shows the effect on a failing disk."""
    begun = list[Path]()
    monkeypatch.setattr(snapshot_store, "start_writeback", begun.append)
    store.start_writeback(live[0])
    assert begun == [Path(f"{store.path(live[0])}-wal")]


def test_failed_writeback_is_ignored(store: SnapshotStore, live: LiveFile) -> None:
    store.start_writeback(store.new_name(7))  # it has no WAL
    with no_descriptors():
        store.start_writeback(live[0])


def test_live_state_is_synced_and_stays_locked(
    store: SnapshotStore, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the lock, an external reader would consider itself the last connection and delete the WAL."""
    name, connection = live
    synced: list[int] = []
    monkeypatch.setattr(snapshot_store, "sync_file", lambda descriptor, path: synced.append(descriptor))
    for _ in range(2):
        store.sync_state(name)
    assert len(synced) == 2
    assert len(set(synced)) == 1
    assert os.path.samestat(os.fstat(synced[0]), store.path(name).stat())
    read = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('SELECT count(*) FROM kv').fetchone()"
    subprocess.run([sys.executable, "-c", read, store.path(name)], check=True)
    assert Path(f"{store.path(name)}-wal").exists()
    connection.close()
    store.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(synced[0])


def test_sync_of_a_state_that_cannot_be_opened_is_skipped(store: SnapshotStore, live: LiveFile) -> None:
    store.sync_state(store.new_name(7))
    with no_descriptors():
        store.sync_state(live[0])


def test_snapshot_arrives_whole_under_a_new_name(store: SnapshotStore, live: LiveFile, other: SnapshotStore) -> None:
    built = store.build(live[0])
    name = send(store, built, other)
    assert name is not None
    assert name.startswith("state-7-")
    assert other.path(name).read_bytes() == store.path(built.name).read_bytes()
    assert other.path(name).stat().st_mode & 0o777 == 0o600
    assert [path.name for path in other.directory.iterdir()] == [name]
    assert send(store, built, other) != name


def test_transfer_resumes_after_a_restart(store: SnapshotStore, live: LiveFile, other: SnapshotStore) -> None:
    built = store.build(live[0])
    content = store.path(built.name).read_bytes()
    first = other.receive(meta(built))
    assert first.write(0, content[:1000])
    assert not first.write(0, content[:1000]), "a repeated chunk is not the next one"
    assert not first.write(2000, content[2000:3000]), "a gap"
    assert not first.write(1000, content), "more than was announced"
    with pytest.raises(InvariantError):
        first.finish()
    first.close()
    again = SnapshotStore(other.directory).receive(meta(built))
    assert again.offset == 1000
    assert again.write(1000, content[1000:])
    assert again.finish() is not None


def test_oversized_partial_file_restarts_the_transfer(store: SnapshotStore) -> None:
    store.path("incoming-aa.part").write_bytes(bytes(100))
    incoming = store.receive(meta(SnapshotFile("x", 10, "aa")))
    assert incoming.offset == 0
    assert incoming.write(0, b"01234")
    assert store.path("incoming-aa.part").read_bytes() == b"01234"
    incoming.discard()
    assert list(store.directory.iterdir()) == []


def test_only_the_missing_part_of_a_snapshot_needs_space(store: SnapshotStore, monkeypatch: pytest.MonkeyPatch) -> None:
    store.path("incoming-aa.part").write_bytes(bytes(60))
    monkeypatch.setattr(store, "room", lambda: 40)
    store.receive(meta(SnapshotFile("x", 100, "aa"))).close()
    with pytest.raises(DiskFullError, match="free 1 bytes"):
        store.receive(meta(SnapshotFile("x", 101, "aa")))
    assert list(store.directory.iterdir()) == []


def test_obsolete_part_makes_room_for_the_next_snapshot_at_once(
    store: SnapshotStore, live: LiveFile, other: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    built = store.build(live[0])
    (obsolete := other.path("incoming-0.part")).write_bytes(b"x")
    monkeypatch.setattr(snapshot_store, "delete_gradually", lambda path: None)  # its space is still taken
    monkeypatch.setattr(other, "room", lambda: built.size - obsolete.exists())
    assert send(store, built, other) is not None


def test_resumed_transfer_detects_damage_of_the_earlier_part(
    store: SnapshotStore, live: LiveFile, other: SnapshotStore
) -> None:
    built = store.build(live[0])
    other.path(f"incoming-{built.digest}.part").write_bytes(bytes(1000))
    assert send(store, built, other) is None


def test_snapshot_with_a_wrong_digest_is_deleted(store: SnapshotStore, live: LiveFile, other: SnapshotStore) -> None:
    built = store.build(live[0])
    scribble(store.path(built.name), built.size // 2)
    assert send(store, built, other) is None
    assert list(other.directory.iterdir()) == []


def test_only_one_snapshot_arrives_at_a_time(store: SnapshotStore) -> None:
    first = SnapshotFile("x", 10, "aa")
    second = SnapshotFile("y", 10, "bb")
    store.receive(meta(first)).close()
    store.receive(meta(second)).close()
    assert [path.name for path in store.directory.iterdir()] == ["incoming-bb.part"]


def test_unreferenced_files_are_removed(store: SnapshotStore) -> None:
    kept, old = store.new_name(9), store.new_name(8)
    others = [
        "raft.db",
        "raft.db-wal",
        "high_water",
        "identity.json",
        "server.key",
        "incoming-aa.part",
        "state-notes.txt",
    ]
    snapshot = f"snapshot-{'0' * 32}.db"
    for name in [kept, f"{kept}-wal", f"{kept}-shm", old, f"{old}-wal", snapshot, *others]:
        store.path(name).touch()
    assert store.remove_all_but([kept]) == sorted([old, f"{old}-wal", snapshot])
    assert {path.name for path in store.directory.iterdir()} == {kept, f"{kept}-wal", f"{kept}-shm", *others}
    store.remove(kept)
    assert {path.name for path in store.directory.iterdir()} == set(others)


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_full_disk_is_distinguished(store: SnapshotStore) -> None:
    store.path("incoming-aa.part").symlink_to("/dev/full")
    incoming = store.receive(meta(SnapshotFile("x", 10, "aa")))
    with pytest.raises(DiskFullError):
        incoming.write(0, b"0123456789")
    incoming.close()


# --- throttling ---


class FakeClock:
    """A clock that advances only during waits."""

    def __init__(self) -> None:
        self.now = 100.0

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def throttle(self, bytes_per_second: float, disk_reads: Callable[[], int] = lambda: 0) -> Throttle:
        return Throttle(bytes_per_second, clock=lambda: self.now, wait=self.wait, disk_reads=disk_reads)


def outgrow_caches(source: sqlite3.Connection) -> None:
    """Grow the source beyond SQLite's page cache, since a copy that fits there is written at the end, unthrottled."""
    source.execute("INSERT INTO kv SELECT key + 2000, randomblob(2000) FROM kv")


class WritingClock(FakeClock):
    """A clock that writes to the source during each wait."""

    def __init__(self, source: sqlite3.Connection) -> None:
        super().__init__()
        self._source = source

    def wait(self, seconds: float) -> None:
        super().wait(seconds)
        self._source.execute("UPDATE kv SET value = randomblob(500) WHERE key < 100")


@pytest.fixture
def frequent_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.storage.snapshot_store._PROGRESS_STEPS", 100)


def test_rule_100_copy_keeps_to_the_rate(
    tmp_path: Path, live: LiveFile, frequent_progress: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.storage.snapshot_store._SYNC_BYTES", 100_000)
    synced: list[int] = []
    monkeypatch.setattr("os.fdatasync", synced.append)
    outgrow_caches(live[1])
    clock = FakeClock()
    built = SnapshotStore(tmp_path, clock.throttle(1_000_000)).build(live[0])
    seconds = built.size / 1_000_000
    assert seconds / 2 < clock.now - 100.0 <= seconds + 0.01  # The last cached pages are written unthrottled.
    assert len(synced) >= 10


def test_rule_100_few_large_rows_are_synced_incrementally(
    store: SnapshotStore, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite reports progress by rows, whatever their size."""
    monkeypatch.setattr("coordd.storage.snapshot_store._SYNC_BYTES", 1 << 20)
    sizes = [0]
    monkeypatch.setattr("os.fdatasync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    live[1].execute("UPDATE kv SET value = zeroblob(10000) WHERE key < 1000")
    sizes.append(store.build(live[0]).size)
    assert max(after - before for before, after in pairwise(sizes)) < 4 << 20


def test_rule_100_reading_a_file_keeps_to_the_rate(store: SnapshotStore, live: LiveFile) -> None:
    path = store.path(store.build(live[0]).name)
    clock = FakeClock()
    digest_of(path, clock.throttle(100_000))
    assert clock.now == 100.0, "the file is in the page cache"
    digest_of(path, clock.throttle(100_000, disk_reads=count(step=50_000).__next__))
    assert clock.now - 100.0 == pytest.approx(0.5 * -(-path.stat().st_size // (1 << 20)))


def test_rule_100_integrity_check_keeps_to_the_rate(
    tmp_path: Path, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_store, "_CHECK_STEPS", 100)
    monkeypatch.setattr(snapshot_store, "digest_of", lambda path, throttle: "")
    clock = FakeClock()
    SnapshotStore(tmp_path, clock.throttle(1e9, disk_reads=count(step=10**9).__next__)).build(live[0])
    assert clock.now > 110.0


def test_rule_100_copy_speeds_up_when_the_wal_grows(tmp_path: Path, live: LiveFile, frequent_progress: None) -> None:
    outgrow_caches(live[1])
    clock = WritingClock(live[1])
    store = SnapshotStore(tmp_path, clock.throttle(1_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordd.storage.snapshot_store.digest_of", lambda path, throttle: "")
        size = store.build(live[0], wal_limit=200_000).size
    assert 100.0 < clock.now < 105.0 < 100.0 + size / 1_000


def test_throttled_work_is_cancelled_at_shutdown(tmp_path: Path, live: LiveFile, frequent_progress: None) -> None:
    store = SnapshotStore(tmp_path)
    whole = store.path(store.build(live[0]).name)
    throttle = Throttle(1.0)
    throttle.stop()
    with pytest.raises(StorageError, match="given up: the server is shutting down"):
        SnapshotStore(tmp_path, throttle).build(live[0])
    with pytest.raises(StorageError, match="the server is shutting down"):
        digest_of(whole, throttle)
    assert list(tmp_path.glob("snapshot-*")) == [whole]


def test_copy_needs_space_for_the_live_data_not_for_the_file_size(
    store: SnapshotStore, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, connection = live
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.execute("DELETE FROM kv")
    size = store.path(name).stat().st_size
    monkeypatch.setattr(SnapshotStore, "room", lambda store: size // 2)
    store.build(name)


def test_copy_needs_space_for_data_in_the_wal(
    store: SnapshotStore, live: LiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SnapshotStore, "room", lambda store: 500_000)
    with pytest.raises(DiskFullError, match="no space left"):
        store.build(live[0])
    assert not list(store.directory.glob("snapshot-*"))
