"""Lost and corrupted log data is detected at startup, and a refused data directory stays unchanged.

"Amnesia" means that the log is shorter than its acked index, which the high-water mark records.
"""

import os
import random
import shutil
import sqlite3
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from coordd.errors import DamagedError, StorageError
from coordd.storage.examine import examine
from coordd.storage.high_water import HighWater, Mark, read_mark
from coordd.storage.log_store import LogStore
from coordd.storage.wal import WalHeader, read_header
from coordd.types import Base, HardState, LogSlice, LogWrite, ServerId
from tests.support.state.harness import execute_sql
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
    fingerprint,
    mark_of,
    reopen,
    scribble,
)
from tests.support.storage.wal import read_frames

pytestmark = pytest.mark.slow


COUNT = 40
SIZE = 3000
"""The size of an entry: about a page, so that damage anywhere in the files hits data."""


@pytest.fixture
def crashed(tmp_path: Path) -> Path:
    """Return the data directory of a server that was killed with 40 entries in its WAL."""
    store = filled(tmp_path / "data", COUNT, size=SIZE)
    copied = copy_of(tmp_path / "data")
    store.close()
    assert (copied / "raft.db-wal").stat().st_size > COUNT * SIZE
    return copied


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """Return the data directory of a server that stopped cleanly with 40 entries."""
    filled(tmp_path / "stopped", COUNT, size=SIZE).close()
    return tmp_path / "stopped"


def assert_refused(directory: Path, text: str) -> None:
    """Assert that opening fails with a one-line message that names the path, and changes nothing.

    The message may advise an empty data directory only if it adds that other servers must have the data.
    """
    before = fingerprint(directory)
    with pytest.raises(DamagedError, match=text) as caught:
        LogStore.open(directory, NAME)
    assert str(directory) in str(caught.value)
    assert "\n" not in str(caught.value)
    assert ("empty data directory" in str(caught.value)) == ("if other servers have the data" in str(caught.value))
    assert fingerprint(directory) == before


def open_with_amnesia(directory: Path) -> tuple[int, LogStore]:
    """Open a log that must be a proper prefix of the acked entries. Return its last index and the store."""
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert recovered.promised == COUNT
    assert recovered.tail.last < COUNT
    assert contents(store) == [entry(f"e{index}", SIZE) for index in range(1, recovered.tail.last + 1)]
    return recovered.tail.last, store


def test_temporary_copy_of_a_killed_start_is_deleted_by_the_next(
    crashed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy is as large as the log, and each killed start would leave one."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    def killed(copy: Path, *_: object) -> None:
        shutil.copytree(copy.parent, f"{copy.parent}-left")
        raise CrashError

    with monkeypatch.context() as patch:
        patch.setattr("coordd.storage.examine._verify_file", killed)
        with pytest.raises(CrashError):
            LogStore.open(crashed, NAME)
    assert len(list(temporary.glob("*/raft.db"))) == 1
    LogStore.open(crashed, NAME)
    assert list(temporary.iterdir()) == []


# --- The WAL ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damage", [os.truncate, scribble])
@pytest.mark.parametrize("fraction", [0.1, 0.5, 0.9])
def test_truncated_or_corrupt_wal_is_amnesia_and_evidence_is_kept(
    crashed: Path, fraction: float, damage: Callable[[Path, int], None]
) -> None:
    wal = crashed / "raft.db-wal"
    damage(wal, int(wal.stat().st_size * fraction))
    damaged = wal.read_bytes()
    open_with_amnesia(crashed)
    assert (crashed / "raft.db-wal.damaged-1").read_bytes() == damaged


def test_evidence_is_bounded(crashed: Path) -> None:
    wal = crashed / "raft.db-wal"
    os.truncate(wal, wal.stat().st_size // 2)
    for number in range(6):
        again = crashed.with_name(f"again{number}")
        shutil.copytree(crashed, again)
        LogStore.open(again, NAME).close()
        for evidence in again.glob("*.damaged-*"):
            shutil.copy(evidence, crashed)
    assert len(list(crashed.glob("*.damaged-*"))) == 3


def test_garbage_after_the_acked_index_is_harmless(crashed: Path) -> None:
    wal = crashed / "raft.db-wal"
    end = read_frames(wal).end
    with wal.open("ab") as file:
        file.write(random.Random(1).randbytes(10_000))
    assert read_frames(wal).end == end
    store = LogStore.open(crashed, NAME)
    assert store.recover().promised == store.last == COUNT
    assert not list(crashed.glob("*.damaged-*"))


def test_corrupt_wal_header_is_refused(crashed: Path) -> None:
    wal = crashed / "raft.db-wal"
    scribble(wal, 0, 32)
    assert read_header(wal).header is WalHeader.DAMAGED
    assert_refused(crashed, "raft.db-wal is damaged")
    wal.write_bytes(bytes(wal.stat().st_size))
    assert_refused(crashed, "raft.db-wal is damaged")


def test_wrong_wal_header_without_loss_is_accepted(stopped: Path) -> None:
    (stopped / "raft.db-wal").write_bytes(b"not a WAL" * 100)
    store = LogStore.open(stopped, NAME)
    assert store.recover().promised == store.last == COUNT


def test_deleted_wal_is_amnesia(crashed: Path) -> None:
    (crashed / "raft.db-wal").unlink()
    last, _ = open_with_amnesia(crashed)
    assert last == 0


def test_wal_reader_agrees_with_sqlite_at_every_truncation_point(crashed: Path, tmp_path: Path) -> None:
    wal = (crashed / "raft.db-wal").read_bytes()
    rng = random.Random(7)
    for number in range(25):
        directory = tmp_path / f"cut{number}"
        directory.mkdir()
        shutil.copy(crashed / "raft.db", directory)
        (directory / "raft.db-wal").write_bytes(wal[: rng.randrange(len(wal))])
        ours = read_frames(directory / "raft.db-wal")
        with closing(sqlite3.connect(directory / "raft.db")) as connection:
            connection.execute("SELECT count(*) FROM entries")
            frames = connection.execute("PRAGMA wal_checkpoint").fetchone()[1]
        assert max(0, ours.end - 32) // (24 + 4096) == frames


# --- Catching up after amnesia ---


def test_acked_index_outlives_restarts_until_it_is_recovered(crashed: Path) -> None:
    wal = crashed / "raft.db-wal"
    os.truncate(wal, wal.stat().st_size // 2)
    last, store = open_with_amnesia(crashed)
    store.write([append(1, last - 1, ["new"], term=1)])  # A leader overwrites the last entries too.
    store = reopen(store, crashed)
    assert (store.recover().promised, store.last) == (COUNT, last - 1)
    store.write([append(2, last, ["new"] * (COUNT - last), term=1)])
    store = reopen(store, crashed)
    assert (store.recover().promised, store.last) == (COUNT, COUNT - 1)
    store.write([append(3, COUNT, ["new", "newer"], term=1)])
    store = reopen(store, crashed)
    assert (store.recover().promised, store.last) == (COUNT + 1, COUNT + 1)


def test_acked_index_is_cleared_by_an_entry_of_a_later_term(crashed: Path) -> None:
    """The later term's leader was elected without this server, so its earlier acknowledgements no longer matter."""
    (crashed / "raft.db-wal").unlink()
    _, store = open_with_amnesia(crashed)
    store.write([append(1, 1, ["old"], term=1)])
    assert store._high_water.mark.refilling
    store.write([append(2, 2, ["new"], term=2)])
    store = reopen(store, crashed)
    assert (store.recover().promised, store.last) == (2, 2)


def test_kill_between_resync_and_recording_it_is_not_new_amnesia(crashed: Path) -> None:
    (crashed / "raft.db-wal").unlink()
    _, store = open_with_amnesia(crashed)

    with crash_at(LogStore, "_raise_mark"):
        store.write([append(1, 1, ["other"] * (COUNT + 2), term=2)])
    store = LogStore.open(copy_of(crashed), NAME)
    assert (store.recover().promised, store.last) == (COUNT, COUNT + 2)


def test_installed_snapshot_completes_the_resync_only_if_it_reaches_the_acked_index(crashed: Path) -> None:
    (crashed / "raft.db-wal").unlink()
    _, store = open_with_amnesia(crashed)
    store.install(Base(COUNT - 1, 1, 77))
    store = reopen(store, crashed)
    assert store.recover().promised == COUNT
    store.install(Base(COUNT, 1, 78))
    store = reopen(store, crashed)
    assert store.recover().promised == store.last == COUNT
    store.write([append(1, COUNT + 1, ["a"], term=3)])
    store.write([append(2, COUNT + 1, ["b"], term=4)])
    mark = mark_of(crashed)
    assert not mark.refilling


def test_rolled_back_log_is_amnesia_even_if_it_is_longer(tmp_path: Path) -> None:
    """The old database is consistent, but lacks the entries that replaced its suffix."""
    directory = tmp_path / "data"
    filled(directory, 10).close()
    old = (directory / "raft.db").read_bytes()
    store = LogStore.open(directory, NAME)
    store.write([append(1, 5, ["x", "y", "z"], term=2)])
    store.close()
    (directory / "raft.db").write_bytes(old)
    store = LogStore.open(directory, NAME)
    recovered = store.recover()
    assert (recovered.promised, recovered.tail.last) == (7, 6)
    assert contents(store) == [entry(f"e{index}") for index in range(1, 7)]
    store = reopen(store, directory)
    assert (store.recover().promised, store.last) == (7, 6)


# --- Term and vote ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", [HardState(9, CANDIDATE), HardState(9), HardState(1, CANDIDATE)])
def test_lost_term_and_vote_are_recovered_from_the_mark(stopped: Path, state: HardState) -> None:
    old = (stopped / "raft.db").read_bytes()
    store = LogStore.open(stopped, NAME)
    store.write([LogWrite(1, state, None)])
    store.close()
    (stopped / "raft.db").write_bytes(old)
    store = LogStore.open(stopped, NAME)
    recovered = store.recover()
    assert recovered.hard_state == state
    assert recovered.promised == recovered.tail.last
    assert reopen(store, stopped).recover().hard_state == state


def test_two_different_votes_in_one_term_are_refused(stopped: Path) -> None:
    store = LogStore.open(stopped, NAME)
    store.write([LogWrite(1, HardState(2, CANDIDATE), None)])
    store.close()
    mark = mark_of(stopped)
    high_water = HighWater(stopped / "high_water")
    high_water.write(msgspec.structs.replace(mark, vote=ServerId("s3#" + "1" * 32)))
    high_water.close()
    assert_refused(stopped, "vote for s2")


# --- raft.db ----------------------------------------------------------------------------------------------------------


def test_flips_in_the_database_are_refused_or_change_nothing(stopped: Path, tmp_path: Path) -> None:
    rng = random.Random(3)
    size = (stopped / "raft.db").stat().st_size
    outcomes = {"refused": 0, "forgotten": 0, "harmless": 0}
    for number in range(80):
        directory = tmp_path / f"flip{number}"
        shutil.copytree(stopped, directory)
        offset = rng.randrange(size)
        scribble(directory / "raft.db", offset)
        before = fingerprint(directory)
        try:
            store = LogStore.open(directory, NAME)
        except StorageError:
            assert fingerprint(directory) == before, offset
            outcomes["refused"] += 1
            continue
        recovered = store.recover()
        assert contents(store) == [entry(f"e{index}", SIZE) for index in range(1, store.last + 1)], offset
        assert recovered.hard_state == HardState(1), offset
        assert recovered.promised == COUNT, offset
        outcomes["forgotten" if store.last < COUNT else "harmless"] += 1
        store.close()
    assert outcomes["refused"] > 50, outcomes


def test_free_list_with_a_live_page_is_refused(stopped: Path) -> None:
    """Reads are still correct, but the next writes would overwrite live entries."""
    store = LogStore.open(stopped, NAME)
    store.recover()
    store.compact(Base(30))
    store.close()
    header = (stopped / "raft.db").read_bytes()[:100]
    assert int.from_bytes(header[36:40], "big") > 1, "there are free pages"
    with (stopped / "raft.db").open("r+b") as file:
        file.seek(32)
        file.write((2).to_bytes(4, "big"))
    assert_refused(stopped, "raft.db is damaged")


@pytest.mark.parametrize("seed", range(12))
def test_damaged_checkpointed_wal_yields_no_mixed_log(tmp_path: Path, seed: int) -> None:
    """SQLite replays the WAL's valid prefix over newer pages, and the result must not be accepted."""
    rng = random.Random(seed)
    store = filled(tmp_path / "data", 30)
    for index in range(20, 31):
        store.write([append(index, index, ["x"] * (31 - index), term=index)])
    store.compact(Base(10))
    store.checkpoint()
    wanted = contents(store)
    directory = copy_of(tmp_path / "data")
    end = read_frames(directory / "raft.db-wal").end
    scribble(directory / "raft.db-wal", rng.randrange(32, end))
    before = fingerprint(directory)
    try:
        store = LogStore.open(directory, NAME)
    except DamagedError:
        assert fingerprint(directory) == before
        return
    recovered = store.recover()
    assert recovered.promised == 30
    if recovered.tail.last == 30:
        assert contents(store)[-len(wanted) :] == wanted


def test_files_are_synced_before_they_are_read(crashed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A kill leaves commits that no fsync has covered; the next start must not report them as durable."""
    synced, before_reading = set[str](), set[str]()

    def record_and_examine(directory: Path, used: bool, tail_bytes: int) -> object:
        before_reading.update(synced)
        return examine(directory, used, tail_bytes)

    monkeypatch.setattr("coordd.storage.files.sync_file", lambda _, path, data_only: synced.add(path.name))
    monkeypatch.setattr("coordd.storage.opening.examine", record_and_examine)
    LogStore.open(crashed, NAME)
    assert before_reading >= {"raft.db-wal", "raft.db"}


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE entries SET data = x'01ff' WHERE idx = 7",
        "UPDATE entries SET chain = chain + 1 WHERE idx = 7",
        "UPDATE entries SET chain = chain + 1 WHERE idx = 40",
        "UPDATE entries SET term = 0 WHERE idx = 7",
        "UPDATE entries SET kind = 0 WHERE idx = 7",
        "DELETE FROM entries WHERE idx = 7",
        "DELETE FROM entries WHERE idx = 1",
        "UPDATE hard_state SET term = 5",
        "UPDATE hard_state SET vote = 'x'",
        "DELETE FROM hard_state",
        "UPDATE base SET idx = 3",
        "UPDATE base SET state_file = 'other.db'",
        "UPDATE base SET state_file = CAST(x'ff' AS TEXT)",
        "DELETE FROM base",
        "DROP TABLE entries",
    ],
)
def test_changed_row_is_refused(stopped: Path, change: str) -> None:
    execute_sql(stopped / "raft.db", change)
    assert_refused(
        stopped,
        "raft.db is damaged.*entry 7 is missing"
        if change == "DELETE FROM entries WHERE idx = 7"
        else "raft.db is damaged",
    )


def _delete(name: str) -> Callable[[Path], object]:
    return lambda data_dir: (data_dir / name).unlink()


def _empty(name: str) -> Callable[[Path], object]:
    return lambda data_dir: (data_dir / name).write_bytes(b"")


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (_delete("raft.db"), "raft.db is missing, but high_water promises 40 entries"),
        (_empty("raft.db"), "raft.db is empty, but high_water promises 40 entries"),
        (_delete("high_water"), "high_water is missing or damaged"),
        (_empty("high_water"), "high_water is missing or damaged"),
        (lambda data_dir: (data_dir / "high_water").write_bytes(b"\xff" * 4608), "high_water is missing or damaged"),
        (_delete("identity.json"), "identity.json is missing"),
        (_empty("identity.json"), "identity.json is damaged"),
        (lambda data_dir: scribble(data_dir / "raft.db", 0, 16), "raft.db is damaged"),
        (lambda data_dir: scribble(data_dir / "raft.db", 16, 2), "raft.db is damaged"),
        (lambda data_dir: (data_dir / "raft.db").write_bytes(b"x" * 20), "raft.db is damaged"),
        (lambda data_dir: (data_dir / "raft.db-journal").write_bytes(b"x"), "raft.db-journal should not exist"),
    ],
)
@pytest.mark.parametrize("state", ["crashed", "stopped"])
def test_missing_and_foreign_files_are_refused(
    request: pytest.FixtureRequest, state: str, change: Callable[[Path], object], text: str
) -> None:
    directory: Path = request.getfixturevalue(state)
    change(directory)
    assert_refused(directory, text)


def test_identity_without_log_and_mark_is_refused(stopped: Path) -> None:
    (stopped / "raft.db").unlink()
    (stopped / "high_water").unlink()
    assert_refused(stopped, "raft.db is missing")


def test_refused_data_dir_keeps_no_new_lock_file(stopped: Path) -> None:
    (stopped / "lock").unlink()
    (stopped / "raft.db").write_bytes(b"")
    assert_refused(stopped, "raft.db is empty")


def test_newer_format_is_refused(stopped: Path) -> None:
    with closing(sqlite3.connect(stopped / "raft.db")) as connection:
        connection.execute("PRAGMA user_version = 2")
    before = fingerprint(stopped)
    with pytest.raises(StorageError, match="has format 2"):
        LogStore.open(stopped, NAME)
    assert fingerprint(stopped) == before


@pytest.mark.parametrize(
    "rot",
    [
        "UPDATE entries SET data = x'0178' WHERE idx = 3",
        "UPDATE entries SET term = 2 WHERE idx = 3",
        "UPDATE entries SET chain = chain + 1 WHERE idx = 3",
        "UPDATE entries SET chain = chain + 1 WHERE idx = 5",
        "DELETE FROM entries WHERE idx = 3",
        "DELETE FROM entries WHERE idx = 4",
        "DELETE FROM entries WHERE idx = 5",
        "DELETE FROM entries WHERE idx > 3",
        "UPDATE entries SET idx = 9 WHERE idx = 5",
        "UPDATE entries SET term = -1 WHERE idx = 5",
    ],
)
def test_entry_corrupted_at_run_time_is_not_sent(tmp_path: Path, rot: str) -> None:
    """The entry before the first one sent is verified too, because the message carries its term."""
    store = filled(tmp_path / "data", 5, per_write=5)
    store._connection.execute(rot)
    with pytest.raises(DamagedError, match=r"entry . (does not match its checksum|is missing)"):
        store.read(4, 1 << 20)
    store.abandon()


@pytest.mark.parametrize("index", [2, 3])
def test_checksum_chain_corrupted_at_run_time_validates_no_snapshot(tmp_path: Path, index: int) -> None:
    store = filled(tmp_path / "data", 5, per_write=5)
    store._connection.execute("UPDATE entries SET chain = chain + 1 WHERE idx = ?", (index,))
    with pytest.raises(DamagedError, match="entry 3"):
        store.chain_at(3)
    store.abandon()


def test_mark_is_lowered_before_entries_are_replaced(tmp_path: Path) -> None:
    """After a kill before the mark rises again, the shorter log must not count as amnesia."""
    store = filled(tmp_path / "data", 10)

    with crash_at(LogStore, "_raise_mark"):
        store.write([append(11, 4, ["x"], term=2)])
    killed = copy_of(tmp_path / "data")
    store = LogStore.open(killed, NAME)
    recovered = store.recover()
    assert (recovered.tail.last, recovered.promised) == (4, 3)


def test_kill_after_lowering_the_mark_keeps_the_old_log(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 10)

    with crash_at(LogStore, "_store"):
        store.write([append(11, 4, ["x"], term=2)])
    mark = mark_of(tmp_path / "data")
    assert mark.last == 3
    recovered = LogStore.open(copy_of(tmp_path / "data"), NAME).recover()
    assert (recovered.tail.last, recovered.promised) == (10, 3)


def test_write_returns_only_after_the_mark_is_raised(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 3)
    before = copy_of(tmp_path / "data")
    store.write([append(4, 4, ["acknowledged"])])
    shutil.copy(tmp_path / "data" / "high_water", before)
    recovered = LogStore.open(before, NAME).recover()
    assert (recovered.promised, recovered.tail.last) == (4, 3)


def test_install_killed_before_the_mark_rises_is_complete(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 10)

    for base in (Base(10, 5, 99), Base(7, 5, 98), Base(7, 5, 97), Base(30, 6, 96)):
        with crash_at(LogStore, "_raise_mark"):
            store.install(base)
        again = LogStore.open(copy_of(tmp_path / "data"), NAME)
        recovered = again.recover()
        assert (recovered.base, recovered.tail) == (base, LogSlice(base.index + 1, [], ()))
        assert recovered.promised <= base.index
        again.close()
        store._raise_mark()


# --- high_water -------------------------------------------------------------------------------------------------------


def test_torn_slot_falls_back_to_the_other_slot(tmp_path: Path) -> None:
    path = tmp_path / "high_water"
    HighWater.create(path, Mark(last=1))
    for last in range(2, 6):
        high_water = HighWater(path)
        high_water.write(Mark(last=last, vote=CANDIDATE))
        high_water.close()
        assert read_mark(path) == Mark(last=last, vote=CANDIDATE)
        torn = tmp_path / "torn"
        shutil.copy(path, torn)
        scribble(torn, (last - 1) % 2 * 4096 + 20)
        assert read_mark(torn) == (Mark(last=1) if last == 2 else Mark(last=last - 1, vote=CANDIDATE))


@pytest.mark.parametrize("offset", [0, 10, 30, 50, 200, 511])
def test_corruption_anywhere_in_a_slot_is_detected(tmp_path: Path, offset: int) -> None:
    path = tmp_path / "high_water"
    HighWater.create(path, Mark(last=1))
    scribble(path, offset)
    assert read_mark(path) is None


# --- Entries of a newer term that were replaced by older ones ---


def of_term(first: int, strings: list[str], term: int, now: int) -> LogWrite:
    """Return a write of entries of `term`, stored in the term `now`."""
    return LogWrite(9, HardState(now), append(1, first, strings, term).slice)


def with_lost_replacement(tmp_path: Path, last: int) -> Path:
    """Replace entries 4 to 6 of term 3 by entries 4 to `last` of term 2, and lose that write from the WAL."""
    store = filled(tmp_path / "data", 3)
    store.write([of_term(4, ["x", "y", "z"], 3, 3)])
    end = read_frames(tmp_path / "data" / "raft.db-wal").end
    store.write([of_term(4, [f"n{index}" for index in range(4, last + 1)], 2, 4)])
    directory = copy_of(tmp_path / "data")
    store.close()
    scribble(directory / "raft.db-wal", end + 100)
    return directory


@pytest.mark.parametrize("last", [5, 9])
def test_lost_replacement_of_newer_entries_is_amnesia(tmp_path: Path, last: int) -> None:
    directory = with_lost_replacement(tmp_path, last)
    for _ in range(2):
        store = LogStore.open(directory, NAME)
        assert store.recover().forgot
        store.close()


@pytest.mark.parametrize("last", [6, 20])
def test_snapshot_of_an_older_term_is_not_amnesia(tmp_path: Path, last: int) -> None:
    """The server is killed after the install, before the mark records it."""
    store = filled(tmp_path / "data", 3)
    store.write([of_term(4, ["x", "y", "z"], 3, 3)])

    with crash_at(LogStore, "_raise_mark"):
        store.install(Base(last, 2, 77))
    again = LogStore.open(copy_of(tmp_path / "data"), NAME)
    assert (again.last, again.recover().forgot) == (last, False)
    again.close()
