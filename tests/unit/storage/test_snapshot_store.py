"""Snapshots: built from a state in use, received in pieces over restarts, verified before anybody hears of them."""

import errno
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DamagedError, DiskFullError, InvariantError, StorageError
from coordd.storage import snapshot_store
from coordd.storage.snapshot_store import SnapshotFile, SnapshotStore, digest_of
from coordd.storage.throttle import Throttle
from coordd.types import Configuration, SnapshotMeta
from tests.support.descriptors import no_descriptors
from tests.unit.storage.support import rows, scribble


@pytest.fixture
def store(tmp_path: Path) -> SnapshotStore:
    return SnapshotStore(tmp_path)


@pytest.fixture
def live(store: SnapshotStore) -> Iterator[tuple[str, sqlite3.Connection]]:
    """A state file in use, with part of its content still in the WAL."""
    name = store.new_name(7)
    with closing(sqlite3.connect(store.path(name), isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA wal_autocheckpoint=0")
        connection.execute("PRAGMA synchronous=OFF")
        connection.execute("CREATE TABLE kv (key INTEGER PRIMARY KEY, value BLOB)")
        connection.executemany("INSERT INTO kv VALUES (?, randomblob(500))", ((key,) for key in range(2000)))
        yield name, connection


def meta(file: SnapshotFile) -> SnapshotMeta:
    return SnapshotMeta(7, 2, 0, Configuration("c", "c", ()), 1, file.size, file.digest)


def send(store: SnapshotStore, file: SnapshotFile, other: SnapshotStore, chunk: int = 100_000) -> str | None:
    incoming = other.receive(meta(file))
    while not incoming.complete:
        assert incoming.write(incoming.offset, store.read_chunk(file.name, incoming.offset, chunk))
    return incoming.finish()


def test_a_build_holds_what_was_committed_while_others_write(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection]
) -> None:
    name, connection = live
    connection.execute("BEGIN")
    connection.execute("DELETE FROM kv")
    built = store.build(name)
    connection.execute("ROLLBACK")
    path = store.path(built.name)
    assert (built.size, built.digest) == (path.stat().st_size, digest_of(path, Throttle()))
    assert path.stat().st_mode & 0o777 == 0o600
    assert rows(path, "SELECT count(*) FROM kv") == [(2000,)]


def test_a_build_ends_when_the_source_grows_too_much(
    tmp_path: Path, live: tuple[str, sqlite3.Connection], often: None
) -> None:
    outgrow_caches(live[1])
    store = SnapshotStore(tmp_path, Writing(live[1]).pace(1_000_000))
    with pytest.raises(StorageError, match="given up: its log of changes grew too large"):
        store.build(live[0], wal_limit=10_000)
    assert list(tmp_path.glob("snapshot-*")) == []


def test_large_earlier_wal_does_not_abort_a_build(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], often: None
) -> None:
    """Emptied by a checkpoint it stays as large until somebody writes: an idle leader could make no snapshot."""
    name, connection = live
    assert connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()[0] == 0
    assert store.path(f"{name}-wal").stat().st_size > 1000
    assert store.build(name, wal_limit=1000).size > 0


def test_a_build_of_a_missing_file_leaves_nothing(store: SnapshotStore) -> None:
    with pytest.raises(StorageError):
        store.build("state-1-none.db")
    assert list(store.directory.iterdir()) == []


def test_a_copy_that_cant_be_synced_is_a_failed_disk(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], often: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And not a log of changes that grew too large."""
    name, connection = live
    outgrow_caches(connection)
    monkeypatch.setattr("coordd.storage.snapshot_store._SYNC_BYTES", 1)
    monkeypatch.setattr("os.fdatasync", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(StorageError, match="can't be made durable"):
        store.build(name)


def test_a_damaged_state_is_named_and_the_copy_whose_disk_may_have_failed(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection]
) -> None:
    name, connection = live
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    path = store.path(name)
    with path.open("r+b") as file:
        file.seek(4096 * 5)
        file.write(b"\xff" * 4096 * 20)
    with pytest.raises(DamagedError, match=rf"{name} is damaged, or .*snapshot-\w+\.db can't be read"):
        store.build(name)


def test_a_damaged_index_is_not_copied(store: SnapshotStore) -> None:
    """Found by seed 46: the rows had their digest, and the follower that got the copy ended when it opened it."""
    name = store.new_name(7)
    path = store.path(name)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE sessions (id TEXT PRIMARY KEY, node TEXT) WITHOUT ROWID")
        connection.execute("CREATE INDEX sessions_by_node ON sessions (node, id)")
        connection.execute("INSERT INTO sessions VALUES ('one', 'a-node')")
        connection.commit()
    content = path.read_bytes()
    path.write_bytes(content.replace(b"a-nodeone", b"b-nodeone"))  # in this order only in the index
    assert path.read_bytes() != content
    with pytest.raises(DamagedError, match="is damaged"):
        store.build(name)


def test_the_wal_of_a_state_in_use_is_written_out(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a disk makes of it: `tests/e2e/disks/test_unwritable_blocks.py`."""
    begun = list[Path]()
    monkeypatch.setattr(snapshot_store, "start_writeback", begun.append)
    store.start_writeback(live[0])
    assert begun == [Path(f"{store.path(live[0])}-wal")]


def test_what_cant_be_written_out_early_is_left_to_the_next_sync(
    store: SnapshotStore, live: tuple[str, object]
) -> None:
    store.start_writeback(store.new_name(7))  # it has no WAL
    with no_descriptors():
        store.start_writeback(live[0])


def test_a_state_in_use_is_synced_and_stays_locked(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the lock another program that only reads it would take itself for the last one, and delete the WAL."""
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


def test_a_state_that_cant_be_opened_is_synced_by_sqlite_alone(store: SnapshotStore, live: tuple[str, object]) -> None:
    store.sync_state(store.new_name(7))
    with no_descriptors():
        store.sync_state(live[0])


def test_a_snapshot_arrives_whole_under_a_new_name(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], tmp_path: Path
) -> None:
    built = store.build(live[0])
    (tmp_path / "other").mkdir()
    other = SnapshotStore(tmp_path / "other")
    name = send(store, built, other)
    assert name is not None
    assert name.startswith("state-7-")
    assert other.path(name).read_bytes() == store.path(built.name).read_bytes()
    assert other.path(name).stat().st_mode & 0o777 == 0o600
    assert [path.name for path in other.directory.iterdir()] == [name]
    assert send(store, built, other) != name


def test_transfer_resumes_after_a_restart(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], tmp_path: Path
) -> None:
    built = store.build(live[0])
    content = store.path(built.name).read_bytes()
    (tmp_path / "other").mkdir()
    other = SnapshotStore(tmp_path / "other")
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


def test_a_part_longer_than_the_snapshot_is_begun_again(store: SnapshotStore) -> None:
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


def test_a_snapshot_that_differs_is_deleted(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], tmp_path: Path
) -> None:
    built = store.build(live[0])
    scribble(store.path(built.name), built.size // 2)
    (tmp_path / "other").mkdir()
    other = SnapshotStore(tmp_path / "other")
    assert send(store, built, other) is None
    assert list(other.directory.iterdir()) == []


def test_only_one_snapshot_arrives_at_a_time(store: SnapshotStore) -> None:
    one = SnapshotFile("x", 10, "aa")
    two = SnapshotFile("y", 10, "bb")
    store.receive(meta(one)).close()
    store.receive(meta(two)).close()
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


# --- beside the daily work --------------------------------------------------------------------------------------------


class Waits:
    """A clock that goes on only while somebody waits."""

    def __init__(self) -> None:
        self.now = 100.0

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def pace(self, bytes_per_second: float) -> Throttle:
        return Throttle(bytes_per_second, clock=lambda: self.now, wait=self.wait)


def outgrow_caches(source: sqlite3.Connection) -> None:
    """What a copying connection can keep in memory is written at its end, and waits for nothing until then."""
    source.execute("INSERT INTO kv SELECT key + 2000, randomblob(2000) FROM kv")


class Writing(Waits):
    """Somebody writes to the source while a copy of it waits."""

    def __init__(self, source: sqlite3.Connection) -> None:
        super().__init__()
        self._source = source

    def wait(self, seconds: float) -> None:
        super().wait(seconds)
        self._source.execute("UPDATE kv SET value = randomblob(500) WHERE key < 100")


@pytest.fixture
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.storage.snapshot_store._PROGRESS_STEPS", 100)


def test_rule_100_a_copy_keeps_to_the_rate(
    tmp_path: Path, live: tuple[str, sqlite3.Connection], often: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.storage.snapshot_store._SYNC_BYTES", 100_000)
    synced: list[int] = []
    monkeypatch.setattr("os.fdatasync", synced.append)
    outgrow_caches(live[1])
    waits = Waits()
    built = SnapshotStore(tmp_path, waits.pace(1_000_000)).build(live[0])
    reading = built.size / 1_000_000
    copying = waits.now - 100.0 - reading
    assert reading / 2 < copying <= reading + 0.01  # what stays in SQLite's cache to the end is written at once
    assert len(synced) >= 10


def test_rule_100_reading_a_file_keeps_to_the_rate(store: SnapshotStore, live: tuple[str, sqlite3.Connection]) -> None:
    path = store.path(store.build(live[0]).name)
    waits = Waits()
    digest_of(path, waits.pace(100_000))
    assert waits.now - 100.0 == pytest.approx(
        min(path.stat().st_size / 100_000, 1.0 * -(-path.stat().st_size // (1 << 20)))
    )


def test_rule_100_a_copy_hurries_when_changes_pile_up(
    tmp_path: Path, live: tuple[str, sqlite3.Connection], often: None
) -> None:
    outgrow_caches(live[1])
    waits = Writing(live[1])
    store = SnapshotStore(tmp_path, waits.pace(1_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordd.storage.snapshot_store.digest_of", lambda path, pace: "")
        size = store.build(live[0], wal_limit=200_000).size
    assert 100.0 < waits.now < 105.0 < 100.0 + size / 1_000


def test_a_paced_work_ends_with_the_server(tmp_path: Path, live: tuple[str, sqlite3.Connection], often: None) -> None:
    store = SnapshotStore(tmp_path)
    whole = store.path(store.build(live[0]).name)
    pace = Throttle(1.0)
    pace.stop()
    with pytest.raises(StorageError, match="given up: the server ends"):
        SnapshotStore(tmp_path, pace).build(live[0])
    with pytest.raises(StorageError, match="the server ends"):
        digest_of(whole, pace)
    assert list(tmp_path.glob("snapshot-*")) == [whole]


def test_copy_needs_space_for_the_live_data_not_for_the_file_size(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, connection = live
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.execute("DELETE FROM kv")
    size = store.path(name).stat().st_size
    monkeypatch.setattr(SnapshotStore, "room", lambda store: size // 2)
    store.build(name)


def test_copy_needs_space_for_what_is_still_in_the_wal(
    store: SnapshotStore, live: tuple[str, sqlite3.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SnapshotStore, "room", lambda store: 500_000)
    with pytest.raises(DiskFullError, match="no space left"):
        store.build(live[0])
    assert not list(store.directory.glob("snapshot-*"))
