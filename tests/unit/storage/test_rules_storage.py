"""The storage rules of docs/dev/rules.md that have no other test."""

import hashlib
import os
import sqlite3
import sys
from pathlib import Path

import pytest

from coordd.errors import StorageError
from coordd.messages.entry import encode_configuration
from coordd.storage import failures, files, log_store, opening, snapshot_store
from coordd.storage.log_schema import connect
from coordd.storage.log_store import LogStore
from coordd.storage.snapshot_store import SnapshotStore
from coordd.types import Base, Configuration, HardState, LogSlice, LogWrite, SnapshotMeta
from tests.support.storage.raft_log import CANDIDATE, NAME, append, copy_of, crash_at, filled, mark_of, reopen

CONFIGURATION = Configuration("c", "c", ())


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[tuple[str, frozenset[str]]]:
    """Record each synced path, with the names in the directory at that moment."""
    seen: list[tuple[str, frozenset[str]]] = []
    sync_file, sync_path = failures.sync_file, files.sync_path

    def note(path: Path) -> None:
        seen.append((path.name, frozenset(child.name for child in tmp_path.iterdir())))

    def noted_file(descriptor: int, path: Path, data_only: bool = True) -> None:
        sync_file(descriptor, path, data_only)
        note(path)

    def noted_path(path: Path) -> None:
        sync_path(path)
        note(path)

    monkeypatch.setattr(files, "sync_file", noted_file)
    monkeypatch.setattr(snapshot_store, "sync_path", noted_path)
    return seen


def test_rule_9_name_of_a_new_file_is_synced_after_the_file(
    synced: list[tuple[str, frozenset[str]]], tmp_path: Path
) -> None:
    files.write_durably(tmp_path / "identity.json", b"{}")
    assert synced == [
        ("identity.json.new", frozenset({"identity.json.new"})),
        (tmp_path.name, frozenset({"identity.json"})),
    ]


def test_rule_9_name_of_a_received_snapshot_is_synced_after_its_content(
    synced: list[tuple[str, frozenset[str]]], tmp_path: Path
) -> None:
    content = b"a snapshot"
    meta = SnapshotMeta(7, 2, 0, CONFIGURATION, 1, len(content), hashlib.sha256(content).hexdigest())
    incoming = SnapshotStore(tmp_path).receive(meta)
    assert incoming.write(0, content)
    name = incoming.finish()
    assert name is not None
    assert synced[0][0] == name
    assert synced[-1] == (tmp_path.name, frozenset({name}))


def test_rule_8_received_snapshot_that_could_not_be_synced_is_not_received_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a restart would find it complete, and a second fsync would falsely report it as durable."""
    content = b"a snapshot"
    meta = SnapshotMeta(7, 2, 0, CONFIGURATION, 1, len(content), hashlib.sha256(content).hexdigest())
    incoming = SnapshotStore(tmp_path).receive(meta)
    assert incoming.write(0, content)

    def failing(path: Path) -> None:
        raise StorageError(f"{path} can't be made durable")

    monkeypatch.setattr(snapshot_store, "sync_path", failing)
    with pytest.raises(StorageError, match="durable"):
        incoming.finish()
    restarted = SnapshotStore(tmp_path)
    restarted.remove_all_but(())
    assert restarted.receive(meta).offset == 0


@pytest.mark.skipif(sys.platform != "linux", reason="needs posix_fadvise")
def test_rule_8_start_reads_from_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`tests/e2e/disks/test_unwritable_blocks.py` shows the effect on a failing disk."""
    filled(tmp_path / "data", 3)
    killed = copy_of(tmp_path / "data")
    for name in ("state-7.db", "journal"):
        (killed / name).touch()
    dropped = set[str]()

    def advise(descriptor: int, start: int, length: int, advice: int) -> None:
        if (start, length, advice) == (0, 0, os.POSIX_FADV_DONTNEED):
            dropped.add(Path(os.readlink(f"/proc/self/fd/{descriptor}")).name)

    monkeypatch.setattr(os, "posix_fadvise", advise)
    LogStore.open(killed, NAME).close()
    assert dropped == {"raft.db", "raft.db-wal", "journal", "high_water", "state-7.db"}


def test_rule_8_new_log_is_synced_before_its_connection_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite ignores errors while it closes a connection."""
    statements: list[str] = []

    def traced(path: Path, parameters: str) -> sqlite3.Connection:
        connection = connect(path, parameters)
        connection.set_trace_callback(statements.append)
        return connection

    monkeypatch.setattr(opening, "connect", traced)
    opening.create(tmp_path)
    assert statements[-1] == "PRAGMA wal_checkpoint(TRUNCATE)"


def test_rule_3_entry_is_never_stored_without_its_term(tmp_path: Path) -> None:
    """The kill comes after the entries are stored, before the high-water mark records the term."""
    store = filled(tmp_path / "data", 3)

    with crash_at(LogStore, "_raise_mark"):
        store.write([append(4, 4, ["x"], term=5, vote=CANDIDATE)])
    recovered = LogStore.open(copy_of(tmp_path / "data"), NAME).recover()
    assert recovered.tail.last == 4
    assert (recovered.hard_state.term, recovered.hard_state.vote) == (5, CANDIDATE)


def test_rule_74_configuration_is_recovered_committed_or_not(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 3)
    piece = LogSlice(4, [encode_configuration(CONFIGURATION)], ((4, 1),))
    store.write([LogWrite(4, HardState(1, None, 2), piece)])
    recovered = reopen(store, tmp_path / "data").recover()
    assert recovered.hard_state.commit == 2
    assert recovered.configurations == ((4, CONFIGURATION),)


def test_rule_111_mark_never_runs_ahead_of_the_log(tmp_path: Path) -> None:
    """The kill comes before the entries are stored, so they were never acked."""
    store = filled(tmp_path / "data", 3)

    with crash_at(LogStore, "_transaction"):
        store.write([append(4, 4, ["x"])])
    mark = mark_of(tmp_path / "data")
    assert mark.last == 3
    recovered = LogStore.open(copy_of(tmp_path / "data"), NAME).recover()
    assert (recovered.tail.last, recovered.promised) == (3, 3)


def test_rule_79_install_is_atomic(tmp_path: Path) -> None:
    """The kill comes after the old entries are deleted, before the new base is stored."""
    store = filled(tmp_path / "data", 3)

    with crash_at(log_store, "store_base"):
        store.install(Base(30, 6, 96))
    recovered = LogStore.open(copy_of(tmp_path / "data"), NAME).recover()
    assert (recovered.base.index, recovered.tail.last) == (0, 3)
