"""The journal in front of raft.db: the power may go at any write, and no single damaged place loses or hides anything."""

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
from tests.unit.storage.support import (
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
    scribble,
)

BLOCK = 4096
MARK = "high_water"


def journaled(directory: Path, count: int = 0, stored: int = 0, full_bytes: int = COPY_BYTES) -> JournaledLog:
    """A log whose entries "e1", "e2", … are in raft.db up to `stored`, and behind that in the journal alone."""
    log = JournaledLog(filled(directory, stored), full_bytes)
    tend(log)
    for index in range(stored + 1, count + 1):
        log.write([append(index, index, [f"e{index}"])])
    return log


def tend(log: JournaledLog) -> None:
    while log.upkeep_due:
        log.upkeep()


def expected(count: int) -> list[bytes]:
    return [entry(f"e{index}") for index in range(1, count + 1)]


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """The folder of a server that was killed with three entries in raft.db and five in the journal."""
    log = journaled(tmp_path / "data", 8, stored=3)
    copied = copy_of(tmp_path / "data")
    log.close()
    return copied


def whole(directory: Path, count: int = 8) -> None:
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert contents(store) == expected(count)
    assert recovered.promised == count
    assert not recovered.forgot
    store.close()


def forgot(directory: Path, last: int, promised: int = 8) -> None:
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert recovered.forgot
    assert (recovered.promised, contents(store)) == (promised, expected(last))
    store.close()


# --- Writing and reading ----------------------------------------------------------------------------------------------


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no such advice")
def test_the_file_is_dropped_from_the_cache_whenever_it_is_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dropped = []
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, *advice: dropped.append(advice))
    for _ in range(2):  # a new file, and one that is there
        Journal(tmp_path / JOURNAL).close()
    assert dropped == [(0, 0, os.POSIX_FADV_DONTNEED)] * 2


def test_a_group_costs_one_sync_and_is_there_after_a_kill(tmp_path: Path) -> None:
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


def test_what_only_the_journal_has_can_be_read(tmp_path: Path) -> None:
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


def test_a_gap_is_refused(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 2)
    for group in ([append(3, 4, ["far"])], [append(3, 3, ["e3"]), append(4, 5, ["far"])]):
        with pytest.raises(InvariantError):
            log.write(group)
    assert contents(log) == expected(2)


def test_a_clean_stop_leaves_everything_in_raft_db(tmp_path: Path) -> None:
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
    whole(directory, log.last)


def test_the_wal_stays_small_although_each_write_fills_the_journal(tmp_path: Path) -> None:
    """One piece of upkeep comes after each write while others wait."""
    log = JournaledLog(filled(tmp_path / "data", 0, wal_limit=COPY_BYTES))
    tend(log)
    for index in range(1, 31):
        log.write([append(index, index, ["large"], size=COPY_BYTES * 2 // 3)])
        log.upkeep()
    assert (tmp_path / "data" / "raft.db-wal").stat().st_size < 5 * COPY_BYTES


def test_a_record_replaces_nothing_that_raft_db_has(tmp_path: Path) -> None:
    """Not even what had to go there to make room for it."""
    log = journaled(tmp_path / "data", 4, stored=3)
    log.write([append(5, 5, ["big"], size=COPY_BYTES // 2)])
    log.write([append(6, 4, ["x"], term=2, size=COPY_BYTES // 2)])
    assert log._store.last == 4
    directory = copy_of(tmp_path / "data")
    assert contents(LogStore.open(directory, NAME)) == [*expected(3), entry("x", COPY_BYTES // 2)]


def test_a_disk_with_little_left_has_no_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journaled_log, "_SCARCE", 1 << 60)
    log = journaled(tmp_path / "data", 3)
    assert not (tmp_path / "data" / JOURNAL).exists()
    assert not log.upkeep_due
    monkeypatch.undo()
    log.set_base(Base(2))
    tend(log)
    assert (tmp_path / "data" / JOURNAL).exists()
    log.close()
    assert LogStore.open(tmp_path / "data", NAME).recover().tail.last == 3


@pytest.mark.parametrize("name", ["high_water", JOURNAL, "raft.db", "raft.db-wal"])
def test_log_reader_misses_no_entry_that_moves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Into raft.db, after that file was copied."""
    log = journaled(tmp_path / "data", 8, stored=3)
    copy = shutil.copyfile

    def copyfile(source: Path, target: Path) -> None:
        copy(source, target)
        if source.name == name:
            log._flush()
            log.write([append(log.last + 1, log.last + 1, ["new"])])

    monkeypatch.setattr(shutil, "copyfile", copyfile)
    with open_log(tmp_path / "data") as found:
        rows, _ = found.query("SELECT max(idx) AS last FROM log", seconds=10, rows=1)
    assert rows[0]["last"] >= 8


# --- The power goes at any write --------------------------------------------------------------------------------------


class State(NamedTuple):
    """What a log amounts to."""

    base: int
    entries: tuple[bytes, ...]
    term: int
    vote: ServerId | None


class Cuts:
    """Takes a copy of the folder wherever the power could go: at each write of journal and mark, before and after, and of what was
    written since the last sync any part may be missing. SQLite's own writes are as they are by then, or its WAL is cut."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.allowed: tuple[State, ...] = ()
        self.found: list[tuple[Path, tuple[State, ...]]] = []
        self._rng = random.Random(1)
        self._pending: list[tuple[str, int, bytes, bytes]] = []
        self._wal = self._read("raft.db-wal")
        pwrite, fdatasync = os.pwrite, os.fdatasync

        def write(descriptor: int, data: bytes, place: int) -> int:
            self.take()
            name = Path(os.readlink(f"/proc/self/fd/{descriptor}")).name
            self._pending.append((name, place, os.pread(descriptor, len(data), place), data))
            return pwrite(descriptor, data, place)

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
        copy = self.directory.with_name(f"cut{len(self.found)}")
        shutil.copytree(self.directory, copy)
        if wal:
            (copy / "raft.db-wal").write_bytes(wal)
        for (name, place, before, after), share in zip(self._pending, arrived, strict=True):
            cut = int(share * len(after)) // 512 * 512
            with (copy / name).open("r+b") as file:
                file.seek(place)
                file.write(after[:cut] + before[cut:])
        self.found.append((copy, self.allowed))

    def _read(self, name: str) -> bytes:
        path = self.directory / name
        return path.read_bytes() if path.exists() else b""


def steps() -> Iterator[tuple[str, LogWrite | Base | None]]:
    """What is done to a log that has entries 1 to 3 in raft.db and 4 in the journal; each ends with what was acknowledged."""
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


def test_the_power_may_go_at_any_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = journaled(tmp_path / "data", 4, stored=3, full_bytes=1)
    state = State(0, tuple(expected(4)), 1, None)
    with monkeypatch.context() as patch:
        cuts = Cuts(tmp_path / "data", patch)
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
                    tend(log)
                case _:
                    log.close()
            cuts.take()
            state = following
            cuts.allowed = (state,)
            cuts.take()
    monkeypatch.setattr(os, "fsync", lambda _: None)  # the copies need no care
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    assert len(cuts.found) > 150
    for directory, allowed in cuts.found:
        store = LogStore.open(directory, NAME)
        recovered = store.recover()
        hard = recovered.hard_state
        assert State(store.base.index, tuple(contents(store)), hard.term, hard.vote) in allowed, directory
        assert not recovered.forgot, directory
        store.close()
        shutil.rmtree(directory)


# --- Damage -----------------------------------------------------------------------------------------------------------


def test_no_damaged_place_of_journal_or_mark_loses_anything(killed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One block that was lost, or one bit, in each copy of each record and each slot."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    places = [(JOURNAL, start + number * BLOCK) for start in (0, COPY_BYTES) for number in range(6)]
    for name, place in [*places, (MARK, 0), (MARK, BLOCK)]:
        for lost in (True, False):
            directory = killed.with_name("damaged")
            shutil.copytree(killed, directory)
            with (directory / name).open("r+b") as file:
                file.seek(place)
                file.write(bytes(512 if name == MARK else BLOCK) if lost else b"")
            if not lost:
                scribble(directory / name, place + 20)
            whole(directory)
            shutil.rmtree(directory)


def damage(directory: Path, *numbers: int) -> None:
    """Both copies of these records."""
    for number in numbers:
        for start in (0, COPY_BYTES):
            scribble(directory / JOURNAL, start + number * BLOCK + 30)


def test_a_record_lost_twice_is_missed(killed: Path) -> None:
    damage(killed, 2)
    forgot(killed, last=5)
    forgot(killed, last=5)  # its word outlives the start


def test_the_first_records_lost_are_missed(killed: Path) -> None:
    damage(killed, 0, 1)
    forgot(killed, last=3)


def test_a_raft_db_that_forgot_is_not_continued(tmp_path: Path) -> None:
    log = journaled(tmp_path / "data", 8, stored=3)
    directory = copy_of(tmp_path / "data")
    log.close()
    assert (directory / "raft.db-wal").stat().st_size
    (directory / "raft.db-wal").unlink()
    forgot(directory, last=0)


def test_a_raft_db_of_an_older_time_is_not_continued(tmp_path: Path) -> None:
    """It is as long as the journal expects, but holds another entry."""
    directory = tmp_path / "data"
    filled(directory, 3).close()
    old = (directory / "raft.db").read_bytes()
    store = LogStore.open(directory, NAME)
    store.write([append(4, 3, ["x"], term=2)])
    log = JournaledLog(store)
    tend(log)
    log.write([append(5, 4, ["y", "z"], term=2)])
    killed = copy_of(directory)
    log.close()
    (killed / "raft.db-wal").unlink()
    (killed / "raft.db").write_bytes(old)
    forgot(killed, last=3, promised=5)


def test_a_start_that_is_killed_is_repeated(killed: Path) -> None:
    """When the journal's entries are in raft.db, and the mark does not know yet."""
    with crash_at(LogStore, "_raise_mark"):
        LogStore.open(killed, NAME)
    whole(copy_of(killed))


def test_a_journal_that_is_gone_is_refused(killed: Path) -> None:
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
    whole(killed)


def test_versions_without_a_journal_refuse_the_data_dir(killed: Path) -> None:
    """They look for these letters in both slots."""
    content = (killed / MARK).read_bytes()
    assert b"coordHW2" not in content
    whole(killed)
    assert (killed / MARK).read_bytes().count(b"coordHW2") == 2


def test_a_log_given_up_keeps_the_word_of_its_journal(killed: Path) -> None:
    assert discard_log(killed, NAME) == 8
    forgot(killed, last=0)


def test_client_data_is_not_mistaken_for_a_record(tmp_path: Path) -> None:
    """A value may hold the bytes of an earlier journal's records: the number of this one was drawn."""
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


# --- Disks that fail --------------------------------------------------------------------------------------------------


def test_no_space_can_be_waited_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on file systems that need a new block to overwrite an old one; at each write in turn."""
    log = journaled(tmp_path / "data", 4, stored=3, full_bytes=1)
    pwrite, left = os.pwrite, [0]

    def write(descriptor: int, data: bytes, place: int) -> int:
        left[0] -= 1
        if left[0] < 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, place)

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
                assert recovered.tail.last in (last, last + 1), "one copy may be there of what was not acknowledged"
                left[0] = 100
                step()
    left[0] = 100
    assert log.last == 12
    whole(copy_of(tmp_path / "data"), 12)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (append(4, 4, ["e4"]), append(5, 5, ["big"] * 2, size=COPY_BYTES // 2)),
        (LogWrite(4, HardState(7, CANDIDATE), None), append(5, 3, ["other"], term=8)),
    ],
)
def test_what_found_no_space_does_not_count_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: LogWrite, second: LogWrite
) -> None:
    """One copy of its record is there, and the next group, with more in it, goes into raft.db."""
    log = journaled(tmp_path / "data", 3, stored=3)
    pwrite, places = os.pwrite, []

    def write(descriptor: int, data: bytes, place: int) -> int:
        places.append(place)
        if len(places) == 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, place)

    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(DiskFullError):
        log.write([first])
    log.write([first, second])
    store = LogStore.open(copy_of(tmp_path / "data"), NAME)
    assert contents(store) == contents(log)
    assert store.recover().hard_state == second.hard_state


def test_a_disk_that_takes_only_a_part_of_a_record_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = journaled(tmp_path / "data", 4)
    pwrite, left = os.pwrite, [4 * BLOCK]

    def write(descriptor: int, data: bytes, place: int) -> int:
        if not left[0]:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = pwrite(descriptor, data[: left[0]], place)
        left[0] -= taken
        return taken

    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(DiskFullError):
        log.write([append(5, 5, ["e5"], size=2 * BLOCK)])
    left[0] = 100 * BLOCK
    log.write([append(5, 5, ["e5"])])
    whole(copy_of(tmp_path / "data"), 5)


def test_the_mark_is_not_lowered_to_store_the_same_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The entries were stored, but there was no space to name the next journal in both slots."""
    log = journaled(tmp_path / "data", 8, stored=3)
    real, marked = high_water.HighWater.write, []

    def write(mark: high_water.HighWater, new: high_water.Mark) -> None:
        marked.append(new.last)
        if len(marked) == 3:
            raise DiskFullError("full")
        real(mark, new)

    monkeypatch.setattr(high_water.HighWater, "write", write)
    with pytest.raises(DiskFullError):
        log._flush()
    log.write([append(9, 9, ["e9"])])
    assert marked == [8] * 5
    whole(copy_of(tmp_path / "data"), 9)


def test_a_group_that_replaces_its_own_entries_can_be_written_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is in raft.db, which has become shorter by it, and there was no space to say so in the mark."""
    log = journaled(tmp_path / "data", 8, stored=8)
    group = [append(9, 7, ["x"], term=2), append(10, 3, ["e3"], term=3)]
    real, calls = high_water.HighWater.write, []

    def write(mark: high_water.HighWater, new: high_water.Mark) -> None:
        calls.append(new)
        if len(calls) == 2:
            raise DiskFullError("full")
        real(mark, new)

    monkeypatch.setattr(high_water.HighWater, "write", write)
    with pytest.raises(DiskFullError):
        log.write(group)
    log.write(group)
    whole(copy_of(tmp_path / "data"), 3)


@pytest.mark.parametrize("failing", ["fdatasync", "pwrite"])
def test_a_disk_error_at_the_journal_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str) -> None:
    log = journaled(tmp_path / "data", 4)

    with monkeypatch.context() as patched:
        patched.setattr(os, failing, Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(StorageError, match="journal") as caught:
            log.write([append(5, 5, ["x"])])
    assert not isinstance(caught.value, DiskFullError)
    log.abandon()


def test_a_journal_is_named_before_its_first_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In both slots: one may be damaged later."""
    log = journaled(tmp_path / "data", 4)
    real, count = high_water.HighWater.write, [0]

    def write(mark: high_water.HighWater, new: high_water.Mark) -> None:
        count[0] += 1
        if count[0] == 3:  # the entries are stored, one slot names the next journal
            raise CrashError
        real(mark, new)

    monkeypatch.setattr(high_water.HighWater, "write", write)
    with pytest.raises(CrashError):
        log._flush()
    monkeypatch.undo()
    assert not log._journal.can_append(b"")  # type: ignore[union-attr]
    for slot in (0, BLOCK):
        directory = copy_of(tmp_path / "data")
        scribble(directory / MARK, slot + 20)
        whole(directory, 4)
    found = examine(copy_of(tmp_path / "data"), True, 1 << 20)
    assert found is not None
    assert found[1].recovered.tail.last == 4
