"""The journal in front of raft.db survives a power loss at any write, and any single damaged block."""

import errno
import os
import random
import shutil
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from coordd.errors import DamagedError, DiskFullError, InvariantError, StorageError
from coordd.inspection import open_log
from coordd.storage import high_water, journaled_log
from coordd.storage.examine import examine
from coordd.storage.journal import COPY_BYTES, JOURNAL, Journal, read_journal
from coordd.storage.journaled_log import JournaledLog
from coordd.storage.log_store import LogStore
from coordd.storage.resync import discard_log
from coordd.types import Base, HardState, LogSlice, LogWrite, ServerId
from tests.support.storage.raft_log import (
    CANDIDATE,
    NAME,
    CrashError,
    append,
    contents,
    copy_of,
    crash_at,
    entry,
    filled,
    mark_of,
    run_upkeep,
    scribble,
)

pytestmark = pytest.mark.slow


BLOCK = 4096
MARK = "high_water"
LARGE = journaled_log._LARGE_BYTES


def journaled(directory: Path, count: int = 0, stored: int = 0, full_bytes: int = COPY_BYTES) -> JournaledLog:
    """Return a log with `count` entries, of which `stored` are in raft.db and the rest only in the journal."""
    log = JournaledLog(filled(directory, stored), full_bytes)
    run_upkeep(log)
    for index in range(stored + 1, count + 1):
        log.write([append(index, index, [f"e{index}"])])
    return log


def fail_mark_write(monkeypatch: pytest.MonkeyPatch, number: int, error: BaseException) -> list[int]:
    """Let the write of the mark with this number fail. Return a list that collects each write's last index."""
    real, marked = high_water.HighWater.write, []

    def write(mark: high_water.HighWater, new: high_water.Mark) -> None:
        marked.append(new.last)
        if len(marked) == number:
            raise error
        real(mark, new)

    monkeypatch.setattr(high_water.HighWater, "write", write)
    return marked


def expected(count: int) -> list[bytes]:
    return [entry(f"e{index}") for index in range(1, count + 1)]


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """Return the data directory of a server that was killed with three entries in raft.db and five in the journal."""
    log = journaled(tmp_path / "data", 8, stored=3)
    copied = copy_of(tmp_path / "data")
    log.close()
    return copied


def assert_complete(directory: Path, count: int = 8) -> None:
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert contents(store) == expected(count)
    assert recovered.promised == count
    assert not recovered.forgot
    store.close()


def assert_amnesia(directory: Path, last: int, promised: int = 8) -> None:
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert recovered.forgot
    assert (recovered.promised, contents(store)) == (promised, expected(last))
    store.close()


# --- Writing and reading ----------------------------------------------------------------------------------------------


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no such advice")
def test_journal_is_dropped_from_the_page_cache_on_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dropped = []
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, *advice: dropped.append(advice))
    for _ in range(2):  # First a new file, then an existing one.
        Journal(tmp_path / JOURNAL).close()
    assert dropped == [(0, 0, os.POSIX_FADV_DONTNEED)] * 2


def test_group_commit_costs_one_sync_and_survives_a_kill(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 2, stored=1)
    before = log.fdatasyncs
    log.write([append(index, index, [f"e{index}"], vote=CANDIDATE) for index in range(3, 9)])
    assert log.fdatasyncs == before + 1
    log.write([LogWrite(9, HardState(7, CANDIDATE), None)])
    assert log.fdatasyncs == before + 2
    directory = copy_of(tmp_path / "data")
    recovered = LogStore.open(directory, NAME).recover()
    assert recovered.tail == LogSlice(1, expected(8), ((1, 1),))
    assert recovered.hard_state == HardState(7, CANDIDATE)


def test_large_batch_bypasses_an_empty_journal(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 1, stored=1)
    before = (tmp_path / "data" / JOURNAL).read_bytes()
    log.write([append(2, 2, ["large"], size=LARGE)])
    assert (tmp_path / "data" / JOURNAL).read_bytes() == before
    log.write([append(3, 3, ["e3"])])
    assert log._store.last == 2
    recovered = LogStore.open(copy_of(tmp_path / "data"), NAME)
    assert contents(recovered) == [entry("e1"), entry("large", LARGE), entry("e3")]


def test_large_batches_join_a_used_journal_until_it_is_full(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 1)
    before = log.fdatasyncs
    log.write([append(2, 2, ["large"], size=LARGE)])
    assert (log.fdatasyncs, log._store.last) == (before + 1, 0)
    for index in range(3, 3 + COPY_BYTES // LARGE):
        log.write([append(index, index, ["large"], size=LARGE)])
    assert log._store.last == log.last


def test_entries_only_in_the_journal_can_be_read(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 4, stored=2)
    log.write([append(5, 4, ["x", "y"], term=2)])
    assert log.read(1, 1 << 20) == (0, LogSlice(1, expected(2), ((1, 1),)))
    assert log.read(3, 1 << 20) == (1, LogSlice(3, [entry("e3"), entry("x"), entry("y")], ((3, 1), (4, 2))))
    assert log.read(4, 1) == (1, LogSlice(4, [entry("x")], ((4, 2),)))
    assert log.read(5, 1) == (2, LogSlice(5, [entry("y")], ((5, 2),)))
    assert log.read(6, 1) == (2, LogSlice(6, [], ()))
    chains = [log.chain_at(index) for index in range(1, 7)]
    log.close()
    store = LogStore.open(tmp_path / "data", NAME)
    assert chains == [*(store.chain_at(index) for index in range(1, 6)), None]


def test_gap_is_refused(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 2)
    for group in ([append(3, 4, ["far"])], [append(3, 3, ["e3"]), append(4, 5, ["far"])]):
        with pytest.raises(InvariantError):
            log.write(group)
    assert contents(log) == expected(2)


def test_clean_stop_leaves_everything_in_raft_db(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 8, stored=3)
    log.write([LogWrite(9, HardState(1, None, 6), None)])
    log.close()
    (tmp_path / "data" / JOURNAL).unlink()
    mark = mark_of(tmp_path / "data")
    assert (mark.last, mark.journal) == (8, 0)
    assert LogStore.open(tmp_path / "data", NAME).recover().hard_state.commit == 6


def test_full_journal_wraps_around(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data")
    for index in range(1, 2 * COPY_BYTES // BLOCK + 10):
        log.write([append(index, index, [f"e{index}"])])
    assert log._store.last >= COPY_BYTES // BLOCK
    directory = copy_of(tmp_path / "data")
    assert_complete(directory, log.last)


@pytest.mark.parametrize("large_bytes", [LARGE, COPY_BYTES], ids=["bypassed", "journaled"])
def test_wal_stays_small_although_each_write_fills_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_bytes: int
) -> None:
    """Under load, the server runs only one maintenance step between two writes."""
    monkeypatch.setattr(journaled_log, "_LARGE_BYTES", large_bytes)
    log = JournaledLog(filled(tmp_path / "data", 0, wal_limit=COPY_BYTES))
    run_upkeep(log)
    for index in range(1, 31):
        log.write([append(index, index, ["large"], size=COPY_BYTES * 2 // 3)])
        log.upkeep()
    assert (tmp_path / "data" / "raft.db-wal").stat().st_size < 5 * COPY_BYTES


def test_journal_record_never_replaces_entries_of_raft_db(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries that were just flushed to make room for the record must survive too."""
    monkeypatch.setattr(journaled_log, "_LARGE_BYTES", COPY_BYTES)
    log = journaled(tmp_path / "data", 4, stored=3)
    log.write([append(5, 5, ["big"], size=COPY_BYTES // 2)])
    log.write([append(6, 4, ["x"], term=2, size=COPY_BYTES // 2)])
    assert log._store.last == 4
    directory = copy_of(tmp_path / "data")
    assert contents(LogStore.open(directory, NAME)) == [*expected(3), entry("x", COPY_BYTES // 2)]


def test_nearly_full_disk_gets_no_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journaled_log, "_SCARCE", 1 << 60)
    log = journaled(tmp_path / "data", 3)
    assert not (tmp_path / "data" / JOURNAL).exists()
    assert not log.upkeep_due
    monkeypatch.undo()
    log.set_base(Base(2))
    run_upkeep(log)
    assert (tmp_path / "data" / JOURNAL).exists()
    log.close()
    assert LogStore.open(tmp_path / "data", NAME).recover().tail.last == 3


@pytest.mark.parametrize("name", ["high_water", JOURNAL, "raft.db", "raft.db-wal"])
def test_log_reader_misses_no_entry_that_is_flushed_while_it_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    log = journaled(tmp_path / "data", 8, stored=3)
    copy = shutil.copyfile

    def copyfile(source: Path, target: Path) -> None:
        copy(source, target)
        if source.name == name:
            log._flush()
            log.write([append(log.last + 1, log.last + 1, ["new"])])

    monkeypatch.setattr(shutil, "copyfile", copyfile)
    with open_log(tmp_path / "data") as reader:
        rows, _ = reader.query("SELECT max(idx) AS last FROM log", seconds=10, rows=1)
    assert rows[0]["last"] >= 8


# --- Power loss ---


class State(NamedTuple):
    """The logical content of a log."""

    base: int
    entries: tuple[bytes, ...]
    term: int
    vote: ServerId | None


class PowerCuts:
    """Copies the data directory at every point where the power could fail.

    These points are before and after each write of the journal or the mark, where any part of the unsynced data may
    be missing. SQLite's own writes are complete, or its WAL is truncated.
    """

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.allowed: tuple[State, ...] = ()
        self.copies: list[tuple[Path, tuple[State, ...]]] = []
        self._rng = random.Random(1)
        self._pending: list[tuple[str, int, bytes, bytes]] = []
        self._wal = self._read("raft.db-wal")
        pwrite, fdatasync = os.pwrite, os.fdatasync

        def write(descriptor: int, data: bytes, offset: int) -> int:
            self.take()
            name = Path(os.readlink(f"/proc/self/fd/{descriptor}")).name
            self._pending.append((name, offset, os.pread(descriptor, len(data), offset), data))
            return pwrite(descriptor, data, offset)

        def sync(descriptor: int) -> None:
            self.take()
            fdatasync(descriptor)
            self._pending.clear()
            self.take()

        monkeypatch.setattr(os, "pwrite", write)
        monkeypatch.setattr(os, "fdatasync", sync)

    def take(self) -> None:
        wal = self._read("raft.db-wal")
        for arrived in product((0.0, 0.5, 1.0), repeat=len(self._pending)):
            self._keep(arrived, wal)
        if wal != self._wal and wal[:32] == self._wal[:32]:
            self._keep((1.0,) * len(self._pending), wal[: self._rng.randrange(len(self._wal), len(wal) + 1)])
        self._wal = wal

    def _keep(self, arrived: tuple[float, ...], wal: bytes) -> None:
        copy = self.directory.with_name(f"cut{len(self.copies)}")
        shutil.copytree(self.directory, copy)
        if wal:
            (copy / "raft.db-wal").write_bytes(wal)
        for (name, offset, before, after), fraction in zip(self._pending, arrived, strict=True):
            cut = int(fraction * len(after)) // 512 * 512
            with (copy / name).open("r+b") as file:
                file.seek(offset)
                file.write(after[:cut] + before[cut:])
        self.copies.append((copy, self.allowed))

    def _read(self, name: str) -> bytes:
        path = self.directory / name
        return path.read_bytes() if path.exists() else b""


def steps() -> Iterator[tuple[str, LogWrite | Base | None]]:
    """Yield operations for a log that has entries 1 to 3 in raft.db and entry 4 in the journal."""
    yield "write", append(5, 5, ["a", "b"], term=2)
    yield "write", LogWrite(6, HardState(3, CANDIDATE), None)
    yield "write", append(7, 6, ["c", "d"], term=3, vote=CANDIDATE)
    yield "base", Base(2)
    yield "upkeep", None
    yield "write", append(8, 8, ["e"], term=3, vote=CANDIDATE, size=9000)
    yield "write", append(9, 4, ["f"], term=4)
    yield "write", append(10, 5, ["g"], term=4)
    yield "base", Base(5)
    yield "write", append(11, 6, ["h"], term=5)
    yield "install", Base(20, 5, 77)
    yield "write", append(12, 21, ["i"], term=6)
    yield "upkeep", None
    yield "write", append(13, 22, ["bypasses the journal"], term=7, vote=CANDIDATE, size=LARGE)
    yield "write", append(14, 23, ["j"], term=7, vote=CANDIDATE)
    yield "write", append(15, 24, ["joins the journal"], term=7, vote=CANDIDATE, size=LARGE)
    yield "close", None


def after(state: State, step: LogWrite | Base | None, installed: bool) -> State:
    if isinstance(step, Base):
        return State(step.index, () if installed else state.entries[step.index - state.base :], state.term, state.vote)
    if step is None:
        return state
    entries = state.entries
    if step.slice:
        entries = (*entries[: step.slice.first - 1 - state.base], *step.slice.entries)
    return State(state.base, entries, step.hard_state.term, step.hard_state.vote)


def test_power_loss_at_any_write_loses_nothing_acked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = journaled(tmp_path / "data", 4, stored=3, full_bytes=1)
    state = State(0, tuple(expected(4)), 1, None)
    with monkeypatch.context() as patch:
        cuts = PowerCuts(tmp_path / "data", patch)
        for name, step in steps():
            following = after(state, step, installed=name == "install")
            cuts.allowed = (state, following)
            match name, step:
                case "write", LogWrite():
                    log.write([step])
                case "base", Base():
                    log.set_base(step)
                case "install", Base():
                    log.install(step)
                case "upkeep", _:
                    run_upkeep(log)
                case _:
                    log.close()
            cuts.take()
            state = following
            cuts.allowed = (state,)
            cuts.take()
    monkeypatch.setattr(os, "fsync", lambda _: None)  # The copies need not be durable.
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    assert len(cuts.copies) > 150
    for directory, allowed in cuts.copies:
        store = LogStore.open(directory, NAME)
        recovered = store.recover()
        hard = recovered.hard_state
        assert State(store.base.index, tuple(contents(store)), hard.term, hard.vote) in allowed, directory
        assert not recovered.forgot, directory
        store.close()
        shutil.rmtree(directory)


# --- Damage -----------------------------------------------------------------------------------------------------------


def test_single_damaged_block_of_journal_or_mark_loses_nothing(killed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    offsets = [(JOURNAL, start + number * BLOCK) for start in (0, COPY_BYTES) for number in range(6)]
    for name, offset in [*offsets, (MARK, 0), (MARK, BLOCK)]:
        for lost in (True, False):
            directory = killed.with_name("damaged")
            shutil.copytree(killed, directory)
            with (directory / name).open("r+b") as file:
                file.seek(offset)
                file.write(bytes(512 if name == MARK else BLOCK) if lost else b"")
            if not lost:
                scribble(directory / name, offset + 20)
            assert_complete(directory)
            shutil.rmtree(directory)


def damage(directory: Path, *numbers: int) -> None:
    """Damage both copies of these records."""
    for number in numbers:
        for start in (0, COPY_BYTES):
            scribble(directory / JOURNAL, start + number * BLOCK + 30)


def test_record_damaged_in_both_copies_is_amnesia(killed: Path) -> None:
    damage(killed, 2)
    assert_amnesia(killed, last=5)
    assert_amnesia(killed, last=5)  # The acked index survives the restart.


def test_damaged_first_records_are_amnesia(killed: Path) -> None:
    damage(killed, 0, 1)
    assert_amnesia(killed, last=3)


def test_journal_is_not_replayed_onto_a_truncated_raft_db(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 8, stored=3)
    directory = copy_of(tmp_path / "data")
    log.close()
    assert (directory / "raft.db-wal").stat().st_size
    (directory / "raft.db-wal").unlink()
    assert_amnesia(directory, last=0)


def test_journal_is_not_replayed_onto_a_rolled_back_raft_db(tmp_path: Path) -> None:
    """The database has the expected length, but another last entry."""
    directory = tmp_path / "data"
    filled(directory, 3).close()
    old = (directory / "raft.db").read_bytes()
    store = LogStore.open(directory, NAME)
    store.write([append(4, 3, ["x"], term=2)])
    log = JournaledLog(store)
    run_upkeep(log)
    log.write([append(5, 4, ["y", "z"], term=2)])
    killed = copy_of(directory)
    log.close()
    (killed / "raft.db-wal").unlink()
    (killed / "raft.db").write_bytes(old)
    assert_amnesia(killed, last=3, promised=5)


def test_killed_replay_is_repeated(killed: Path) -> None:
    """The kill comes after the journal's entries reach raft.db, before the mark records that."""
    with crash_at(LogStore, "_raise_mark"):
        LogStore.open(killed, NAME)
    assert_complete(copy_of(killed))


def test_missing_or_truncated_journal_is_refused(killed: Path) -> None:
    content = (killed / JOURNAL).read_bytes()
    (killed / JOURNAL).write_bytes(content[:-1])
    with pytest.raises(DamagedError, match="journal is damaged"):
        LogStore.open(killed, NAME)
    (killed / JOURNAL).unlink()
    with pytest.raises(DamagedError, match=r"journal is missing.* --resync"):
        LogStore.open(killed, NAME)
    with pytest.raises(DamagedError, match="journal is missing"):
        discard_log(killed, NAME)
    (killed / JOURNAL).write_bytes(content)
    assert_complete(killed)


def test_versions_without_a_journal_refuse_the_data_dir(killed: Path) -> None:
    """Those versions require the magic `coordHW2` in a slot."""
    content = (killed / MARK).read_bytes()
    assert b"coordHW2" not in content
    assert_complete(killed)
    assert (killed / MARK).read_bytes().count(b"coordHW2") == 2


def test_resync_keeps_the_acked_index_of_the_journal(killed: Path) -> None:
    assert discard_log(killed, NAME) == 8
    assert_amnesia(killed, last=0)


def test_client_data_is_not_mistaken_for_a_record(tmp_path: Path) -> None:
    """A value may contain the records of another journal, but each journal has a random id."""
    log = journaled(tmp_path / "data", 3)
    record = (tmp_path / "data" / JOURNAL).read_bytes()[: 3 * BLOCK]
    log.close()
    log = journaled(tmp_path / "again", 1)
    log.write([append(2, 2, [record[start:].decode("latin1") for start in range(0, BLOCK, 512)])])
    directory = copy_of(tmp_path / "again")
    log.close()
    for start in (0, COPY_BYTES):
        scribble(directory / JOURNAL, start + BLOCK + 30)
    mark = mark_of(directory)
    assert len(read_journal(directory / JOURNAL, mark).intact) == 1
    assert not read_journal(directory / JOURNAL, mark).gap


# --- Disk errors ---


def test_write_can_be_retried_after_enospc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copy-on-write file systems need a new block even to overwrite one. Each write fails in turn."""
    log = journaled(tmp_path / "data", 4, stored=3, full_bytes=1)
    pwrite, left = os.pwrite, [0]

    def write(descriptor: int, data: bytes, offset: int) -> int:
        left[0] -= 1
        if left[0] < 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    for room in range(8):
        for step in (log.upkeep, lambda: log.write([append(9, log.last + 1, [f"e{log.last + 1}"])])):
            left[0], last = room, log.last
            try:
                step()
            except DiskFullError:
                assert log.last == last
                assert contents(log) == expected(last)
                left[0] = 100
                recovered = LogStore.open(copy_of(tmp_path / "data"), NAME).recover()
                assert not recovered.forgot
                assert recovered.tail.last in (last, last + 1), "one copy of an unacked record may exist"
                left[0] = 100
                step()
    left[0] = 100
    assert log.last == 12
    assert_complete(copy_of(tmp_path / "data"), 12)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (append(4, 4, ["e4"]), append(5, 5, ["big"] * 2, size=COPY_BYTES // 2)),
        (LogWrite(4, HardState(7, CANDIDATE), None), append(5, 3, ["other"], term=8)),
    ],
)
def test_half_written_record_is_ignored_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: LogWrite, second: LogWrite
) -> None:
    """One copy of the record exists, and the next, larger group goes directly into raft.db."""
    log = journaled(tmp_path / "data", 3, stored=3)
    pwrite, offsets = os.pwrite, []

    def write(descriptor: int, data: bytes, offset: int) -> int:
        offsets.append(offset)
        if len(offsets) == 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(DiskFullError):
        log.write([first])
    log.write([first, second])
    store = LogStore.open(copy_of(tmp_path / "data"), NAME)
    assert contents(store) == contents(log)
    assert store.recover().hard_state == second.hard_state


def test_short_write_is_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = journaled(tmp_path / "data", 4)
    pwrite, left = os.pwrite, [4 * BLOCK]

    def write(descriptor: int, data: bytes, offset: int) -> int:
        if not left[0]:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = pwrite(descriptor, data[: left[0]], offset)
        left[0] -= taken
        return taken

    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(DiskFullError):
        log.write([append(5, 5, ["e5"], size=2 * BLOCK)])
    left[0] = 100 * BLOCK
    log.write([append(5, 5, ["e5"])])
    assert_complete(copy_of(tmp_path / "data"), 5)


def test_mark_is_not_lowered_when_a_flush_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first flush stores the entries, and then runs out of space while it updates the high-water mark."""
    log = journaled(tmp_path / "data", 8, stored=3)
    marked = fail_mark_write(monkeypatch, 3, DiskFullError("full"))
    with pytest.raises(DiskFullError):
        log._flush()
    log.write([append(9, 9, ["e9"])])
    assert marked == [8] * 5
    assert_complete(copy_of(tmp_path / "data"), 9)


def test_group_that_replaces_its_own_entries_can_be_written_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group has shortened raft.db, and there was no space to record that in the mark."""
    log = journaled(tmp_path / "data", 8, stored=8)
    group = [append(9, 7, ["x"], term=2), append(10, 3, ["e3"], term=3)]
    fail_mark_write(monkeypatch, 2, DiskFullError("full"))
    with pytest.raises(DiskFullError):
        log.write(group)
    log.write(group)
    assert_complete(copy_of(tmp_path / "data"), 3)


@pytest.mark.parametrize("failing", ["fdatasync", "pwrite"])
def test_disk_error_at_the_journal_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str) -> None:
    log = journaled(tmp_path / "data", 4)

    with monkeypatch.context() as patched:
        patched.setattr(os, failing, Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(StorageError, match="journal") as caught:
            log.write([append(5, 5, ["x"])])
    assert not isinstance(caught.value, DiskFullError)
    log.abandon()


def test_journal_id_is_in_both_slots_before_its_first_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The id must survive if one slot is damaged later."""
    log = journaled(tmp_path / "data", 4)
    fail_mark_write(monkeypatch, 3, CrashError())  # the entries are stored, and one slot names the next journal
    with pytest.raises(CrashError):
        log._flush()
    monkeypatch.undo()
    assert not log._journal.can_append(b"")
    for slot in (0, BLOCK):
        directory = copy_of(tmp_path / "data")
        scribble(directory / MARK, slot + 20)
        assert_complete(directory, 4)
    verdict = examine(copy_of(tmp_path / "data"), True, 1 << 20)
    assert verdict is not None
    assert verdict[1].recovered.tail.last == 4
