"""Both layouts of a state file give the same results, and a conversion loses nothing."""

import errno
import os
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from coordd.errors import DamagedError, StorageError
from coordd.inspection import Inspection
from coordd.messages import levels
from coordd.messages.command import KvDeleteTree, KvPut
from coordd.messages.key_bytes import spelled
from coordd.messages.keyspace import DeleteRange, KvChange, KvOutcome, KvRead, ListKvEvents, ReadRange, SetHistory
from coordd.messages.query import KvList, Query
from coordd.state.file import layout, tables
from coordd.state.machine import Machine
from coordd.storage.snapshot_store import SnapshotStore
from coordd_agent.etcd.keys import range_of
from tests.support.posix_acl import ACCESS, DEFAULT, NAMED_READER
from tests.support.seeds import seeded_rng
from tests.support.state.harness import StateHarness, execute_sql, rows
from tests.support.state.layouts import ROWID_TABLES, create_old_file, open_unconverted, rowid_tables
from tests.support.state.ranges import put_all, random_key, random_range, read, with_history
from tests.unit.state import recording

pytestmark = pytest.mark.slow


MIB = 1 << 20
NAME = f"state-0-{'0' * 32}.db"


def old_state(path: Path, auto_vacuum: str = "INCREMENTAL") -> StateHarness:
    create_old_file(path, auto_vacuum=auto_vacuum)
    state = StateHarness()
    state.close()
    state.machine = open_unconverted(path)
    state.raise_level(levels.SUPPORTED)
    state.done(SetHistory())
    return state


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return a closed file of the old layout, with keys and their history."""
    state = old_state(tmp_path / NAME, "NONE")
    for value in (b"first", bytes(3_000)):
        put_all(state, [b"b", b"a\xff", b"c", b"a"], value)
    state.close()
    return tmp_path / NAME


def content(path: Path) -> tuple[int, object]:
    with closing(open_unconverted(path)) as machine:
        return machine.digest, rows(machine)


def assert_stays_old(path: Path, before: object, reason: str) -> None:
    with closing(Machine.open(str(path))) as machine:
        assert re.search(reason, machine.file.conversion_obstacle)
        assert (machine.digest, rows(machine)) == before
    assert not rowid_tables(path)
    assert not list(path.parent.glob("snapshot-*"))


def test_old_file_is_converted_once(path: Path) -> None:
    before = content(path)
    path.chmod(0o640)
    os.setxattr(path.parent, DEFAULT, NAMED_READER)
    for is_first in (True, False):
        with closing(Machine.open(str(path))) as machine:
            assert (machine.file.was_converted, machine.file.conversion_obstacle) == (is_first, "")
            assert (machine.digest, rows(machine)) == before
    assert [(file.name, file.stat().st_mode & 0o777) for file in path.parent.glob("*.db")] == [(NAME, 0o640)]
    assert ACCESS not in os.listxattr(path)
    assert rowid_tables(path) == ROWID_TABLES


def test_converted_file_returns_free_pages(path: Path) -> None:
    state = StateHarness(str(path))
    state.done(SetHistory(enabled=False))
    for number in range(8):
        state.done(KvPut(f"k{number}", bytes(MIB // 2)))
    state.done(KvDeleteTree("k"))
    assert state.machine.file_usage().reclaimable >= 3 * MIB


def test_sql_shows_the_same_tables_and_columns(path: Path) -> None:
    def shown() -> object:
        with closing(sqlite3.connect(path)) as connection:
            return Inspection(connection).tables()

    before = shown()
    Machine.open(str(path)).close()
    assert shown() == before


def test_changes_in_the_wal_are_converted(tmp_path: Path) -> None:
    state = old_state(tmp_path / "running.db")
    put_all(state, [b"only in the log"])
    for suffix in ("", "-wal"):
        (tmp_path / f"killed.db{suffix}").write_bytes((tmp_path / f"running.db{suffix}").read_bytes())
    with closing(Machine.open(str(tmp_path / "killed.db"))) as machine:
        assert (machine.file.was_converted, machine.digest) == (True, state.machine.digest)


def test_missing_tables_are_added_and_those_of_a_later_version_are_kept(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            "DROP TABLE held_keys; DELETE FROM digests WHERE name = 'held_keys'; ANALYZE; CREATE TABLE later (name TEXT);"
            "INSERT INTO later VALUES ('x'); INSERT INTO digests VALUES ('later', '0')"
        )
    with closing(Machine.open(str(path))) as machine:
        assert machine.file.was_converted
        assert machine.file.rows.look("SELECT * FROM later JOIN digests ON digests.name = 'later'", ())


def test_file_is_kept_without_enough_space(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = content(path)
    monkeypatch.setattr("coordd.state.file.layout.free_bytes", lambda _: path.stat().st_size)
    assert_stays_old(path, before, r"needs \d+ MiB more disk space")


def test_file_is_kept_while_another_program_reads_it(path: Path) -> None:
    before = content(path)
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as reader:
        reader.execute("SELECT * FROM kv").fetchall()
        assert_stays_old(path, before, "another program")


def test_file_is_kept_if_a_program_opens_it_during_the_conversion(path: Path) -> None:
    with closing(sqlite3.connect(path)) as reader:

        def read(_: str) -> None:
            reader.execute("SELECT * FROM meta").fetchall()

        assert "another program" in layout.convert(str(path), read)
    assert not rowid_tables(path)


def failing_after(calls: int, function: Callable[..., object]) -> Callable[..., object]:
    left = iter(range(calls))

    def call(*arguments: object) -> object:
        if next(left, None) is None:
            raise OSError(errno.EIO, "injected error")
        return function(*arguments)

    return call


@pytest.mark.parametrize(("name", "calls"), [("statvfs", 0), ("fsync", 0), ("fsync", 1), ("replace", 0)])
def test_file_is_kept_after_an_error(path: Path, monkeypatch: pytest.MonkeyPatch, name: str, calls: int) -> None:
    before = content(path)
    monkeypatch.setattr(os, name, failing_after(calls, getattr(os, name)))
    assert_stays_old(path, before, "injected error")


def test_copy_is_synced_as_it_grows(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = list[int]()
    monkeypatch.setattr(layout, "_SYNC_BYTES", 1)
    monkeypatch.setattr(layout, "_SYNC_STEPS", 1)
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    Machine.open(str(path)).close()
    assert 0 < sizes[0] < path.stat().st_size


def test_file_is_kept_if_a_sync_fails_during_the_copy(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = content(path)
    monkeypatch.setattr(layout, "_SYNC_BYTES", 1)
    monkeypatch.setattr(layout, "_SYNC_STEPS", 1)
    monkeypatch.setattr(os, "fsync", failing_after(0, os.fsync))
    assert_stays_old(path, before, "injected error")


def test_ctrl_c_during_the_copy_stops_the_start(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python runs the signal's handler inside the progress handler, and `sqlite3` discards its exception."""

    def interrupted(_: int) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(layout, "_SYNC_BYTES", 1)
    monkeypatch.setattr(layout, "_SYNC_STEPS", 1)
    monkeypatch.setattr(os, "fsync", interrupted)
    with pytest.raises(KeyboardInterrupt):
        Machine.open(str(path))
    assert not rowid_tables(path)
    assert not list(path.parent.glob("snapshot-*"))


def test_file_is_kept_if_its_rows_cannot_be_copied(path: Path) -> None:
    execute_sql(path, "ALTER TABLE kv ADD COLUMN later")
    assert "columns" in layout.convert(str(path), lambda _: None)
    assert not rowid_tables(path)


def test_rename_that_may_not_be_durable_is_fatal(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", failing_after(2, os.fsync))
    with pytest.raises(StorageError, match="can't be synced"):
        Machine.open(str(path))


@pytest.mark.parametrize("user", [0, 1000])
def test_root_gives_the_copy_to_the_owner_of_the_file(path: Path, monkeypatch: pytest.MonkeyPatch, user: int) -> None:
    owners = list[tuple[int, int]]()
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "fchown", lambda _, *owner: owners.append(owner))
    Machine.open(str(path)).close()
    assert owners == ([] if user else [(path.stat().st_uid, path.stat().st_gid)])


def test_damaged_file_is_reported_and_kept(path: Path) -> None:
    execute_sql(path, "DELETE FROM kv WHERE key = 'b'")
    with pytest.raises(DamagedError, match=NAME):
        Machine.open(str(path), examined=True)
    assert not rowid_tables(path)


def test_copy_left_by_a_crash_is_deleted_with_unused_snapshots(path: Path) -> None:
    removed = list[str]()
    layout.convert(str(path), lambda _: removed.extend(SnapshotStore(path.parent).remove_all_but({NAME})))
    assert len(removed) == 1


@pytest.mark.parametrize(
    ("operation", "step"),
    [(ReadRange("", "", by="version"), 1), (ReadRange("", "", descending=True, least_modify=1), -1)],
)
def test_keys_with_the_same_bytes_are_ordered_as_by_their_index(
    monkeypatch: pytest.MonkeyPatch, operation: ReadRange, step: int
) -> None:
    """Keys from before level 7 may spell the same bytes differently. The order of rowids differs between servers."""
    monkeypatch.setattr(tables, "_FEW_ROWS", 0)
    keys = ["a", spelled(b"a")]
    for written in (keys, keys[::-1]):
        state = with_history(level=6)
        for key in written:
            state.done(KvPut(key, b""))
        state.raise_level()
        assert [pair.key for pair in read(state, operation).pairs] == keys[::step]


@pytest.mark.parametrize("level", [5, 7, 13, levels.SUPPORTED])
def test_recorded_log_has_the_same_digest_in_the_old_layout(tmp_path: Path, level: int) -> None:
    recorded = recording.load(recording.file_of(level))
    create_old_file(tmp_path / NAME)
    with closing(open_unconverted(tmp_path / NAME)) as machine:
        machine.apply(1, [(line.term, bytes.fromhex(line.entry)) for line in recorded])
        assert f"{machine.digest:032x}" == recorded[-1].digest


@pytest.mark.parametrize("is_text", [True, False])
def test_random_reads_agree_in_both_layouts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_text: bool) -> None:
    """The keys arrive in random order, so a statement that relies on the order of a scan gives other rows."""
    monkeypatch.setattr(tables, "_FEW_ROWS", 0)
    rng, old, new = seeded_rng(), old_state(tmp_path / NAME), with_history()
    for step in range(200):
        keys = {rng.randbytes(2).hex().encode() if is_text else random_key(rng) for _ in range(3)}
        key, end = range_of(*random_range(rng)) if rng.random() < 0.7 else ("", "")
        for state in (old, new):
            put_all(state, sorted(keys, reverse=True), b"%d" % (step % 7))
            if step % 40 == 39:
                state.run(KvChange(DeleteRange(key, end, previous=True)))
        revision = rng.randint(3, new.get(KvOutcome, KvRead(ReadRange("a"))).revision)
        wanted = ReadRange(
            key,
            end,
            rng.choice([0, revision]),
            limit=rng.choice([0, 3]),
            by=rng.choice(["key", "key", "version", "create", "modify", "value"]),
            descending=rng.random() < 0.3,
            least_modify=rng.choice([0, revision // 2]),
            skip=rng.choice([0, 0, 2]),
        )
        keys_only = msgspec.structs.replace(wanted, keys_only=True)
        queries: list[Query] = [
            KvRead(wanted),
            KvRead(keys_only),
            ListKvEvents(key, end, revision),
            KvList("", after=""),
        ]
        assert [old.ask(query) for query in queries] == [new.ask(query) for query in queries]
        assert old.run(KvChange(keys_only)) == new.run(KvChange(keys_only))
    assert old.machine.digest == new.machine.digest
