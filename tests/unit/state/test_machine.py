"""The state machine as a whole: batches, errors, its file and its row cache."""

import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import CoorddError, DamagedError, DiskFullError, InvariantError, StorageError, UnsupportedError
from coordd.messages.command import DestroySession, Done, Failure, KvPut, LockAcquire, RegisterClient, Step, Transaction
from coordd.messages.entry import NOOP_ENTRY, encode_configuration
from coordd.messages.lock import AcquireLocks, WantedLock
from coordd.messages.query import KvGet, KvList, KvPairs, ListLocks, Locks
from coordd.state.file import connections, row_cache
from coordd.state.file.scrub import Scrub
from coordd.state.keys.kv import put
from coordd.state.machine import Machine, StateFile, examine
from coordd.state.rows import Rows
from coordd.state.schema import ADDED
from coordd.types import Configuration
from tests.support.state.harness import (
    CONFIGURATION,
    SECOND,
    StateHarness,
    checksums,
    entry,
    execute_sql,
    result_of,
    rows,
    trace,
)

pytestmark = pytest.mark.slow


def filled(path: str) -> StateHarness:
    state = StateHarness(path)
    client = state.done(RegisterClient()).index
    for number in range(1, 20):
        state.run(KvPut(f"k{number % 7}", bytes([number])), client, number)
    state.session("s1")
    state.session("s2")
    state.grant(LockAcquire("l", "s1"))
    state.grant(LockAcquire("l", "s2", wait_ms=60_000))
    return state


def test_state_time_never_decreases(state: StateHarness) -> None:
    state.time = 9 * SECOND
    state.done(KvPut("a", b""))
    state.time = 3 * SECOND
    state.done(KvPut("a", b""))
    assert state.machine.state_time == 9 * SECOND


@pytest.mark.parametrize("first", [0, 2, 3])
def test_log_is_applied_in_order(state: StateHarness, first: int) -> None:
    with pytest.raises(InvariantError):
        state.machine.apply(first, [(1, NOOP_ENTRY)])


# --- errors ---


@pytest.mark.parametrize(
    "bad",
    [
        b"",
        b"\x07",
        b"\x01",
        b"\x01short",
        entry(KvPut("a", b""))[:-1],
        entry(KvPut("a", b""))[:33] + msgspec.msgpack.encode(["zz", 1, 2]),
        entry(KvPut("a", b""))[:33] + msgspec.msgpack.encode(["kp", 1, 2]),
        b"\x02nonsense",
        entry(KvPut("key", b"")).replace(b"key", b"k\xff\xfe"),
        encode_configuration(Configuration("name", "", ())).replace(b"\xa4name", b"\xa4na\xff\xfe"),
    ],
)
def test_unreadable_entry_stops_and_changes_nothing(state: StateHarness, bad: bytes) -> None:
    state.done(KvPut("a", b"1"))
    before, digest = rows(state.machine), state.machine.digest
    with pytest.raises(InvariantError):
        state.machine.apply(2, [(1, entry(KvPut("a", b"2"))), (1, bad)])
    assert (rows(state.machine), state.machine.digest, state.machine.applied) == (before, digest, 1)


def test_failing_batch_is_rolled_back_as_a_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = filled(str(tmp_path / "state.db"))
    machine = state.machine
    before, digest, applied = rows(machine), machine.digest, machine.applied

    def breaks(table: Rows, command: KvPut) -> object:
        if command.key == "bug":
            table.flush()  # Part of the batch is already in the file.
            raise InvariantError("planted")
        return put(table, command)

    monkeypatch.setitem(machine._commands._apply, KvPut, breaks)
    batch = [(1, entry(KvPut("k1", b"lost"), 90 * SECOND, 1, 20, 20)), (1, entry(KvPut("bug", b"")))]
    with pytest.raises(InvariantError, match="planted"):
        machine.apply(applied + 1, batch)
    with pytest.raises(InvariantError, match="planted"):
        machine.apply(applied + 1, [(1, entry(Transaction((Step(change=KvPut("bug", b"")),))))])
    assert (rows(machine), machine.digest, machine.applied) == (before, digest, applied)
    assert machine.verify()
    assert result_of(machine, KvPairs, KvGet("k1")).pairs[0].value != b"lost"
    machine.apply(applied + 1, batch[:1])
    assert machine.verify()
    value = result_of(machine, KvPairs, KvGet("k1"))
    assert value.pairs[0].value == b"lost", "the rollback must also forget the sequence number"


def test_command_that_hits_an_internal_error_is_rolled_back_alone(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the entry would crash every server, again after each restart."""

    def breaks(table: Rows, command: KvPut) -> object:
        done = put(table, command)
        if command.key == "bug":
            raise RecursionError
        return done

    machine = state.machine
    monkeypatch.setitem(machine._commands._apply, KvPut, breaks)
    assert isinstance(state.run(RegisterClient()), Done)
    bug = KvPut("bug", b"")
    batch = [KvPut("a", b""), bug, KvPut("b", b""), Transaction((Step(change=bug),)), bug]
    applied = machine.apply(
        2, iter([(1, entry(command, 0, 1, 1 + n, 1)) for n, command in enumerate(batch)]), held=True
    )
    codes = [item.result.code if isinstance(item.result, Failure) else "done" for item in applied]
    assert codes == ["done", "internal", "done", "internal", "internal"]
    assert machine.changes == {("kv", "a"), ("kv", "b")}
    assert isinstance(machine.fault, RecursionError)
    machine.commit()
    assert [row[0] for row in rows(machine)["kv"]] == ["a", "b"]
    assert machine.verify()
    (again,) = machine.apply(7, [(1, entry(bug, 0, 1, 2, 1))])
    assert again.result == applied[1].result, "a retry gets the same result"


def test_commands_next_to_an_internal_error_do_not_depend_on_batching(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock request is refused, but still ends an expired lock delay. The digest must be the same however the
    entries are batched."""

    def breaks(table: Rows, command: KvPut) -> object:
        raise RecursionError

    state.raise_level(5)
    for name in "ab":
        state.session(name, lock_delay_ms=1_000)
    assert state.grant(LockAcquire("l", "a")).token
    state.grant(LockAcquire("l", "b", wait_ms=60_000))
    state.done(DestroySession("a"))
    late = 5 * SECOND
    both = AcquireLocks("b", (WantedLock("l"), WantedLock("m")))
    batch = [(1, entry(KvPut("bug", b""))), (1, entry(both, late))]
    digests = set()
    for cuts in ([batch], [batch[:1], batch[1:]]):
        machine = Machine.open(":memory:")
        machine.apply(1, state.log)
        monkeypatch.setitem(machine._commands._apply, KvPut, breaks)
        for entries in cuts:
            applied = machine.apply(machine.applied + 1, entries)
        assert isinstance(applied[-1].result, Failure)
        value = result_of(machine, Locks, ListLocks("l"))
        assert [(lock.holder, lock.token) for lock in value.locks] == [("b", machine.applied)]
        digests.add(machine.digest)
        machine.close()
    assert len(digests) == 1


# --- the file -----------------------------------------------------------------------------------------------------------


def test_reopened_file_resumes_where_it_stopped(tmp_path: Path) -> None:
    """A twin that is never closed applies the same log."""
    path = str(tmp_path / "state.db")
    filled(path).close()
    opened, twin = StateHarness(path), filled(":memory:")
    opened.time = twin.time = 90 * SECOND  # The waiter's deadline passes, so its timer must have been restored.
    for state in (opened, twin):
        state.machine.apply(state.index + 1, [(1, encode_configuration(CONFIGURATION))])
        state.run(KvPut("k1", b"again"), 1, 19)
        state.run(KvPut("k1", b"more"), 1, 20)
    assert rows(opened.machine) == rows(twin.machine)
    assert opened.machine.digest == twin.machine.digest
    assert opened.ask(ListLocks()) == twin.ask(ListLocks())
    opened.close()
    again = StateHarness(path)
    assert again.machine.configuration == CONFIGURATION
    assert (again.machine.applied, again.machine.applied_term) == (twin.machine.applied, 1)
    assert again.machine.state_time == 90 * SECOND
    assert again.machine.row_counts == twin.machine.row_counts
    twin.close()


def _empty(path: Path) -> None:
    path.write_bytes(b"")


def _received(path: Path) -> None:
    execute_sql(path, "PRAGMA journal_mode = DELETE")


def _of_an_older_version(path: Path) -> None:
    execute_sql(path, "DROP TABLE settings")
    execute_sql(path, "DELETE FROM digests WHERE name = 'settings'")


def _without_an_index(path: Path) -> None:
    execute_sql(path, "DROP INDEX kv_of_bytes")


@pytest.mark.parametrize(
    ("prepare", "passes"),
    [(None, 1), (_empty, 1), (_received, 2), (_of_an_older_version, 2), (_without_an_index, 2)],
)
def test_file_is_verified_once_unless_it_is_migrated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prepare: Callable[[Path], None] | None, passes: int
) -> None:
    """A pass over a million keys takes seconds. A migrated file is verified before and after."""
    path, read = tmp_path / "state.db", list[str]()
    filled(str(path)).close()
    if prepare is not None:
        prepare(path)
    before = path.read_bytes()
    require = StateFile._load_verified

    def noted(file: StateFile, path: str) -> object:
        read.append(path)
        return require(file, path)

    monkeypatch.setattr(StateFile, "_load_verified", noted)
    unchanged = Machine.open_as_it_is(str(path))
    assert (unchanged is not None) == (prepare is None)
    assert path.read_bytes() == before
    machine = unchanged or Machine.open(str(path), examined=True)
    assert len(read) == passes
    machine.apply(machine.applied + 1, [(1, entry(KvPut("k", b"")))])
    assert machine.verify()
    machine.close()


def test_inspecting_a_missing_state_creates_nothing(tmp_path: Path) -> None:
    examine(str(tmp_path / "state.db"))
    assert Machine.open_as_it_is(str(tmp_path / "state.db")) is None
    assert not list(tmp_path.iterdir())


def test_crash_during_file_creation_leaves_an_empty_state(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    execute_sql(path, "PRAGMA journal_mode = WAL")
    assert path.stat().st_size > 0
    machine = Machine.open(str(path))
    assert machine.applied == 0
    machine.close()


@pytest.mark.parametrize("received", [False, True])
def test_open_creates_no_rollback_journal(tmp_path: Path, received: bool) -> None:
    """A kill would leave the journal behind. The file name has room for "-wal", but not for "-journal"."""
    path = tmp_path / "state.db".rjust(os.pathconf(tmp_path, "PC_NAME_MAX") - len("-wal"), "x")
    if received:
        filled(str(tmp_path / "sent.db")).close()
        execute_sql(tmp_path / "sent.db", "PRAGMA journal_mode = DELETE")
        (tmp_path / "sent.db").rename(path)
    machine = Machine.open(str(path), examined=True)
    assert bool(machine.applied) == received
    machine.apply(machine.applied + 1, [(1, entry(KvPut("k", b"")))])
    machine.close()


def test_hot_rollback_journal_is_rolled_back(tmp_path: Path) -> None:
    """A read-only connection cannot roll it back, which once made every start fail."""
    path, copy = tmp_path / "state.db", tmp_path / "copy.db"
    state = filled(str(path))
    state.close()
    execute_sql(path, "PRAGMA journal_mode = DELETE")
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA cache_size = 1")  # This forces writes to the file before the commit.
        connection.execute("BEGIN")
        connection.executemany("INSERT INTO digests VALUES (?, '')", [(f"{n:0500}",) for n in range(100)])
        for suffix in ("", "-journal"):
            shutil.copy(f"{path}{suffix}", f"{copy}{suffix}")
    examine(str(copy))
    machine = Machine.open(str(copy), examined=True)
    assert machine.digest == state.machine.digest
    machine.close()


@pytest.mark.needs("sqlite3")
def test_sqlite3_program_reads_the_file_of_a_running_server(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    state = filled(str(path))

    def shell(sql: str) -> str:
        command = ["sqlite3", "-readonly", str(path), sql]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=600).stdout.strip()

    assert shell("SELECT key, version FROM kv ORDER BY key LIMIT 2") == "k0|2\nk1|3"
    assert shell("SELECT applied FROM meta") == str(state.index)
    assert shell("SELECT name, holder, mode FROM locks") == "l|s1|exclusive"
    state.done(KvPut("seen", b"at once"))
    assert shell("SELECT value FROM kv WHERE key = 'seen'") == "at once"


def scribbled(path: Path) -> None:
    path.write_bytes(b"no database at all, but long enough" * 100)


def without_rows(path: Path) -> None:
    execute_sql(path, "DROP TABLE kv")


def without_digests(path: Path) -> None:
    execute_sql(path, "DELETE FROM digests")


def with_odd_digests(path: Path) -> None:
    execute_sql(path, "UPDATE digests SET digest = 'odd'")


def of_another_version(path: Path) -> None:
    execute_sql(path, "PRAGMA user_version = 99")


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (scribbled, DamagedError),
        (without_rows, DamagedError),
        (without_digests, DamagedError),
        (with_odd_digests, DamagedError),
        (of_another_version, UnsupportedError),
    ],
)
def test_unusable_file_is_refused_unchanged(
    tmp_path: Path, damage: Callable[[Path], None], error: type[CoorddError]
) -> None:
    path = tmp_path / "state.db"
    filled(str(path)).close()
    damage(path)
    before = checksums(tmp_path)
    with pytest.raises(error, match=r"state\.db"):
        Machine.open(str(path))
    assert checksums(tmp_path) == before


def test_foreign_database_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    execute_sql(path, "CREATE TABLE theirs (x)")
    before = checksums(tmp_path)
    with pytest.raises(DamagedError, match="no replicated state"):
        Machine.open(str(path))
    assert checksums(tmp_path) == before


def test_missing_directory_is_a_storage_error(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="nowhere"):
        Machine.open(str(tmp_path / "nowhere" / "state.db"))


def test_file_without_wal_support_is_refused() -> None:
    """SQLite silently keeps another journal mode then, as it does for a temporary database."""
    with pytest.raises(StorageError, match="write-ahead log"):
        Machine.open("", examined=True)


def test_file_locked_by_another_process_is_not_reported_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "_BUSY_S", 0.0)
    path = tmp_path / "state.db"
    state = filled(str(path))
    state.close()
    other = sqlite3.connect(path, isolation_level=None)
    other.execute("PRAGMA locking_mode = EXCLUSIVE")
    other.execute("BEGIN EXCLUSIVE")
    with pytest.raises(StorageError, match="locked") as raised:
        Machine.open(str(path), examined=True)
    assert not isinstance(raised.value, DamagedError)
    other.close()


def test_read_only_file_is_a_storage_error(tmp_path: Path) -> None:
    state = filled(str(tmp_path / "state.db"))
    applied = state.machine.applied
    state.machine._connection.execute("PRAGMA query_only = 1")
    with pytest.raises(StorageError, match="readonly") as raised:
        state.machine.apply(applied + 1, [(1, entry(KvPut("k", b"")))])
    assert not isinstance(raised.value, DiskFullError)
    assert state.machine.applied == applied


def test_failed_checkpoint_is_a_storage_error(tmp_path: Path) -> None:
    state = filled(str(tmp_path / "state.db"))
    state.machine._connection.execute("BEGIN IMMEDIATE")
    with pytest.raises(StorageError, match="locked"):
        state.machine.checkpoint()
    state.machine._connection.execute("ROLLBACK")
    assert state.machine.checkpoint()


def test_corrupted_value_is_never_returned(tmp_path: Path) -> None:
    """The state is larger than its page cache."""
    path = tmp_path / "state.db"
    machine = Machine.open(str(path), cache_mib=8)
    for first in range(1, 2001, 500):
        machine.apply(
            first, [(1, entry(KvPut(f"k{n:04}", f"<{n:04}>".encode() * 900))) for n in range(first, first + 500)]
        )
        machine.checkpoint()
    content, corrupted = path.read_bytes(), range(5, 2000, 100)
    with path.open("r+b") as file:
        for n in corrupted:
            file.seek(content.index(f"<{n:04}>".encode() * 100))
            file.write(b"?")
    noticed = 0
    for n in corrupted:
        try:
            result = machine.query(KvGet(f"k{n:04}"), ALLOW_ALL).value
        except DamagedError:
            noticed += 1
        else:
            assert isinstance(result, KvPairs)
            assert result.pairs[0].value == f"<{n:04}>".encode() * 900
    assert noticed
    machine.close()


def test_corrupted_checksum_is_damage(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    filled(str(path)).machine.close()
    execute_sql(path, "UPDATE kv SET checksum = checksum + 1")
    with pytest.raises(DamagedError):
        Machine.open(str(path))


def test_row_cache_is_bounded(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_cache, "CACHED_ROWS", 3)
    for number in range(10):
        state.done(KvPut(f"k{number}", bytes([number])))
    assert len(state.machine._rows.kv._cache.rows) == 3
    for number in range(10):
        value = state.get(KvPairs, KvGet(f"k{number}"))
        assert value.pairs[0].value == bytes([number])
    assert len(state.machine._rows.kv._cache.rows) == 3


def test_full_cache_evicts_many_rows_at_once(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Finding the oldest key of a dict gets slower with each deletion, which once doubled the cost of a write."""
    monkeypatch.setattr(row_cache, "CACHED_ROWS", 160)
    for number in range(161):
        state.done(KvPut(f"k{number}", b""))
    assert len(state.machine._rows.kv._cache.rows) == 150


def test_only_the_last_large_value_is_cached(state: StateHarness) -> None:
    for number in range(30):
        state.done(KvPut(f"big{number}", bytes(100_000)))
    state.ask(KvList("big"))
    assert set(state.machine._rows.kv._cache.rows) == {("big29",)}


def test_large_value_is_read_once_when_it_is_replaced(state: StateHarness) -> None:
    for key in ("a", "b"):
        state.done(KvPut(key, bytes(10_000)))
    seen = trace(state.machine)
    state.done(KvPut("a", bytes(20_000)))
    assert sum(text.startswith("SELECT key") for text in seen) == 1


def test_grown_value_invalidates_its_cached_row(state: StateHarness) -> None:
    state.done(KvPut("a", b"small"))
    state.done(KvPut("a", bytes(10_000)))
    value = state.get(KvPairs, KvGet("a"))
    assert (len(value.pairs[0].value), value.pairs[0].version) == (10_000, 2)


def _without_added_tables(path: Path) -> None:
    """Reduce the file to the tables of feature level 1."""
    connection = sqlite3.connect(path, isolation_level=None)
    for name in ADDED:
        connection.execute(f"DROP TABLE {name}")
        connection.execute("DELETE FROM digests WHERE name = ?", (name,))
    connection.close()


def test_file_of_an_older_version_gets_the_tables_that_it_lacks(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    machine = Machine.open(str(path))
    machine.apply(1, [(1, entry(KvPut("a", b"1")))])
    before = machine.digest
    machine.close()
    _without_added_tables(path)
    examine(str(path))
    assert Scrub(path).step(lambda: False) == ""
    machine = Machine.open(str(path))
    assert machine.digest == before
    assert machine.row_counts.keys() >= ADDED
    machine.apply(2, [(1, entry(KvPut("b", b"2")))])
    assert machine.verify()
    machine.close()
