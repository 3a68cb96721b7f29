"""The log store keeps its entries across restarts, truncation, compaction and snapshot installs."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError, InvariantError, StorageError
from coordd.messages.entry import encode_configuration
from coordd.storage import log_store
from coordd.storage.checksum import chain_of
from coordd.storage.high_water import read_mark
from coordd.storage.log_store import LogStore
from coordd.types import Base, Configuration, HardState, LogSlice, LogWrite
from tests.support.storage.raft_log import (
    CANDIDATE,
    NAME,
    append,
    contents,
    entry,
    filled,
    mark_of,
    reopen,
    rows,
    run_upkeep,
)

CONFIGURATION = Configuration("c1", "test", ())


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "data"


def test_gap_is_refused(directory: Path) -> None:
    store = filled(directory, 2)
    with pytest.raises(InvariantError):
        store.write([append(3, 4, ["far"])])
    assert contents(store) == [entry("e1"), entry("e2")]


def test_vote_without_entries_is_durable(directory: Path) -> None:
    store = filled(directory, 1)
    store.write([LogWrite(2, HardState(7, CANDIDATE), None)])
    mark = mark_of(directory)
    assert (mark.term, mark.vote, mark.last) == (7, CANDIDATE, 1)
    assert reopen(store, directory).recover().hard_state == HardState(7, CANDIDATE)


def test_group_costs_two_syncs_however_large(directory: Path) -> None:
    store = filled(directory, 0)
    before = store.fdatasyncs
    store.write([append(index, index, [f"e{index}"]) for index in range(1, 101)])
    assert store.fdatasyncs == before + 2


def test_read_gives_at_least_one_entry_and_the_term_before(directory: Path) -> None:
    store = filled(directory, 3)
    store.write([append(4, 4, ["a", "b"], term=2)])
    assert store.read(4, 1) == (1, LogSlice(4, [entry("a")], ((4, 2),)))
    assert store.read(3, 1000) == (1, LogSlice(3, [*map(entry, ["e3", "a", "b"])], ((3, 1), (4, 2))))
    assert store.read(6, 1000) == (2, LogSlice(6, [], ()))


def test_compaction_drops_a_prefix_and_keeps_its_last_term(directory: Path) -> None:
    store = filled(directory, 2000, per_write=500)
    base = store.compact(Base(1500, configuration=CONFIGURATION, configuration_index=1, state_file="state-x.db"))
    assert base.term == 1
    assert base.chain != 0
    assert store.read(1500, 100) is None
    answer = store.read(1501, 1)
    assert answer is not None
    assert answer[0] == 1
    store.write([append(2001, 2001, ["on"])])
    store.close()
    assert rows(directory / "raft.db", "SELECT min(idx), max(idx) FROM entries") == [(1501, 2001)]
    recovered = LogStore.open(directory, NAME).recover()
    assert recovered.base == base
    assert recovered.tail.first == 1501


def test_interrupted_compaction_is_finished_later(directory: Path) -> None:
    store = filled(directory, 2000, per_write=500)
    store.set_base(Base(1900))
    again = reopen(store, directory)
    assert again.recover().tail.first == 1901
    run_upkeep(again)
    again.close()
    assert rows(directory / "raft.db", "SELECT min(idx) FROM entries") == [(1901,)]


def test_base_of_another_history_is_refused(directory: Path) -> None:
    store = filled(directory, 5)
    with pytest.raises(InvariantError):
        store.compact(Base(3, term=9))
    with pytest.raises(InvariantError):
        store.compact(Base(6))


def test_repeated_compaction_reuses_the_space(directory: Path) -> None:
    store = filled(directory, 0, wal_limit=1 << 20)
    sizes = []
    for turn in range(20):
        first = turn * 1000 + 1
        store.write([append(turn, first, [str(index) for index in range(1000)], size=1000)])
        store.compact(Base(first + 899))
        run_upkeep(store)
        sizes.append(sum(path.stat().st_size for path in directory.iterdir()))
    assert max(sizes[10:]) <= max(sizes[:5]) * 1.2, sizes


def test_installed_base_empties_the_log(directory: Path) -> None:
    store = filled(directory, 5)
    base = Base(100, 4, 12345, CONFIGURATION, 90, "state-100.db")
    store.install(base)
    assert store.read(100, 1) is None
    store.write([append(6, 101, ["after"], term=4)])
    recovered = reopen(store, directory).recover()
    assert recovered.base == base
    assert recovered.tail == LogSlice(101, [entry("after")], ((101, 4),))
    assert recovered.tail_previous_term == 4
    assert recovered.hard_state.commit == 100


def test_configurations_and_a_bounded_tail_are_recovered(directory: Path) -> None:
    store = filled(directory, 3)
    write = LogSlice(4, [encode_configuration(CONFIGURATION)], ((4, 2),))
    store.write([LogWrite(4, HardState(2), write)])
    store.write([append(5, 5, ["a", "b"], term=3, size=100)])
    store.close()
    store = LogStore.open(directory, NAME, tail_bytes=150)
    assert store.recover().tail.first == 1, "uncommitted entries stay in the tail, regardless of its limit"
    store.write([LogWrite(6, HardState(3, None, commit=6), None)])
    store.write([LogWrite(7, HardState(4, None, commit=6), None)])
    store.close()
    recovered = LogStore.open(directory, NAME, tail_bytes=150).recover()
    assert recovered.configurations == ((4, CONFIGURATION),)
    assert recovered.tail == LogSlice(6, [entry("b", 100)], ((6, 3),))
    assert recovered.tail_previous_term == 3
    assert recovered.earlier_runs == ((1, 1), (4, 2), (5, 3))


def test_checksum_chain_covers_every_part_of_every_entry(directory: Path) -> None:
    reference = chain_of(0, 1, 1, b"x")
    others = [chain_of(5, 1, 1, b"x"), chain_of(0, 2, 1, b"x"), chain_of(0, 1, 2, b"x"), chain_of(0, 1, 1, b"y")]
    assert len({reference, *others}) == 5
    store = filled(directory, 2)
    store.close()
    first = chain_of(0, 1, 1, entry("e1"))
    expected = [(first,), (chain_of(first, 2, 1, entry("e2")),)]
    assert rows(directory / "raft.db", "SELECT chain FROM entries ORDER BY idx") == expected


def settings_of(store: LogStore) -> list[object]:
    names = ("synchronous", "journal_mode", "locking_mode", "wal_autocheckpoint")
    return [store._connection.execute(f"PRAGMA {name}").fetchone()[0] for name in names]


def test_every_commit_is_synced_and_autocheckpoint_is_off(directory: Path) -> None:
    store = filled(directory, 1000, per_write=100)
    assert settings_of(store) == [2, "wal", "exclusive", 0]
    store.compact(Base(900))
    assert settings_of(store) == [2, "wal", "exclusive", 0]


def test_database_without_wal_mode_is_refused(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.storage.opening._WANTED_MODE", "MEMORY")
    with pytest.raises(StorageError, match="can't be used in WAL mode"):
        LogStore.open(directory, NAME)


@pytest.mark.slow
def test_wal_stays_near_its_limit(directory: Path) -> None:
    store = filled(directory, 0, wal_limit=400_000)
    for index in range(1, 1500):
        store.write([append(index, index, ["x"], size=100 if index % 2 else 5000)])
        if store.upkeep_due:
            store.upkeep()
    assert (directory / "raft.db-wal").stat().st_size < 600_000


@pytest.mark.parametrize("failing", ["fdatasync", "pwrite"])
def test_disk_error_at_the_mark_is_fatal_and_nothing_is_acked(
    directory: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    store = filled(directory, 3)
    mark = read_mark(directory / "high_water")

    with monkeypatch.context() as patched:
        patched.setattr(os, failing, Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(StorageError, match="high_water") as caught:
            store.write([append(4, 4, ["x"])])
    assert not isinstance(caught.value, DiskFullError)
    assert failing == "fdatasync" or read_mark(directory / "high_water") == mark


def test_write_can_be_retried_after_enospc_at_the_mark(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copy-on-write file systems need a new block even to overwrite one."""
    store = filled(directory, 3)

    write = append(4, 4, ["x"], vote=CANDIDATE)
    with monkeypatch.context() as patched:
        patched.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        for _ in range(2):
            with pytest.raises(DiskFullError):
                store.write([write])
    store.write([write])
    recovered = reopen(store, directory).recover()
    assert (recovered.promised, recovered.tail.last, recovered.hard_state.vote) == (4, 4, CANDIDATE)


def test_connection_stays_open_after_a_failed_close(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing the connection would make SQLite checkpoint again, on a disk that has just failed."""
    store = filled(directory, 3)

    with monkeypatch.context() as patched:
        patched.setattr(store, "checkpoint", Mock(side_effect=StorageError("raft.db: the disk fails")))
        with pytest.raises(StorageError, match="the disk fails"):
            store.close()
    assert store._connection in log_store._abandoned
    store._connection.execute("SELECT 1")  # not closed
