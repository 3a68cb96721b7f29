"""Classification of SQLite errors, and detection of corruption in the state file."""

import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordd.errors import DamagedError, DiskFullError, StorageError, UnsupportedError
from coordd.messages.command import KvPut, Register, RegisterClient, ServiceDefinition
from coordd.messages.keyspace import KvRead, ReadRange, SetHistory
from coordd.messages.query import KvList, ServiceHealth
from coordd.state.backups.loading import load
from coordd.state.file.checkpoint import checkpoint_file
from coordd.state.file.connections import storage_error
from coordd.state.file.scrub import Inspection
from coordd.state.machine import Machine, examine
from coordd.state.rows import Rows
from tests.support.seeds import seeded_rng
from tests.support.small_disk import fill, small_disk
from tests.support.state.harness import StateHarness, execute_sql
from tests.unit.state import recording


def test_only_lack_of_space_is_a_disk_full_error() -> None:
    error = sqlite3.OperationalError("database or disk is full")
    assert not isinstance(storage_error(error), DiskFullError)
    error.sqlite_errorname = "SQLITE_FULL"
    full = storage_error(error, "/data/state.db")
    assert isinstance(full, DiskFullError)
    assert str(full) == "no space left for /data/state.db: free some, nothing was changed"
    error.sqlite_errorname = "SQLITE_IOERR_SHMSIZE"  # for the index of the write-ahead log
    assert isinstance(storage_error(error), DiskFullError)
    error.sqlite_errorname = "SQLITE_IOERR_FSYNC"
    assert not isinstance(storage_error(error), DiskFullError)
    assert "check the disk" in str(storage_error(error))


@pytest.mark.needs("mounts")
def test_open_on_a_full_disk_raises_disk_full_error(tmp_path: Path) -> None:
    """SQLite reports the lack of space for the WAL index as an I/O error."""
    uses: tuple[Callable[[str], object], ...] = (examine, Machine.open)
    with small_disk(tmp_path / "small", 2) as small:
        path = small / "state.db"
        StateHarness(str(path)).close()
        fill(small)
        for use in uses:
            with pytest.raises(DiskFullError, match=f"no space left for {path}"):
                use(str(path))


def test_io_error_during_load_is_a_storage_error(tmp_path: Path) -> None:
    def chunks() -> Iterator[bytes]:
        raise sqlite3.OperationalError("disk I/O error")
        yield b""

    with pytest.raises(StorageError, match="disk I/O error"):
        load(tmp_path / "state.db", chunks())


def test_path_that_is_not_a_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="can't be opened") as caught:
        examine(str(tmp_path))
    assert str(tmp_path) in str(caught.value)


def test_corruption_is_damage_but_an_io_error_is_not() -> None:
    error = sqlite3.OperationalError("disk I/O error")
    assert "can't be read (disk" in str(storage_error(error, "it", "read"))
    error.sqlite_errorname = "SQLITE_CORRUPT_INDEX"
    assert isinstance(storage_error(error, "it"), DamagedError)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE meta SET configuration = CAST(x'7bff7d' AS TEXT)",
        "UPDATE meta SET feature_level = 'one'",
        "UPDATE meta SET feature_level = 257",
    ],
)
def test_malformed_meta_row_is_damage(tmp_path: Path, damage: str) -> None:
    """Seed 1969 found the first case: the server crashed at every start, and never fetched a snapshot."""
    state = StateHarness(str(tmp_path / "state.db"))
    state.done(KvPut("key", b"value"))
    state.close()
    execute_sql(tmp_path / "state.db", damage)
    with pytest.raises(DamagedError, match=r"damaged|can't be read as replicated state"):
        examine(str(tmp_path / "state.db"))


def test_unreadable_first_page_is_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server must fetch a snapshot instead of failing at every start."""
    path = str(tmp_path / "state.db")
    StateHarness(path).close()
    error = sqlite3.OperationalError("disk I/O error")

    def failing(rows: Rows) -> int:
        raise error

    monkeypatch.setattr(Rows, "version", failing)
    error.sqlite_errorname = "SQLITE_IOERR_READ"
    with pytest.raises(DamagedError, match="can't be read"):
        examine(path)
    error.sqlite_errorname = "SQLITE_IOERR_WRITE"
    with pytest.raises(StorageError, match="can't be opened"):
        examine(path)


def test_missing_column_is_damage(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    state = StateHarness(str(path))
    state.done(KvPut("key", b"value"))
    state.close()
    path.write_bytes(path.read_bytes().replace(b"applied_term", b"applied_tdrm"))
    with pytest.raises(DamagedError, match=r"table meta .* is damaged"):
        examine(str(path))


def inspected(path: Path) -> str | None:
    return Inspection(path).run()


@pytest.mark.parametrize("use", [lambda path: examine(str(path)), inspected, checkpoint_file])
def test_undecodable_schema_error_counts_as_damage(tmp_path: Path, use: Callable[[Path], object]) -> None:
    """Seed 2077 found that SQLite's message quotes the schema's invalid UTF-8, which Python fails to decode."""
    path = tmp_path / "state.db"
    state = StateHarness(str(path))
    state.machine.checkpoint()
    path.write_bytes(path.read_bytes().replace(b"CREATE TABLE kv (key", b"CREATE TABLE kv (\xe5'\xe5"))
    (tmp_path / "state.db-wal").unlink()
    if use is inspected:
        assert inspected(path)
    else:
        with pytest.raises(DamagedError):
            use(path)


@pytest.mark.parametrize(
    ("damage", "act"),
    [
        ("UPDATE clients SET replies = '{'", lambda state: state.run(KvPut("key", b"2"), client=1, number=2)),
        ("UPDATE services SET meta = '{'", lambda state: state.ask(ServiceHealth("web"))),
        ("DROP TABLE digests", lambda state: state.run(KvPut("key", b"2"))),
        ("ALTER TABLE kv RENAME checksum TO garbled", lambda state: state.ask(KvList("", after=""))),
    ],
)
def test_corruption_found_at_run_time_is_a_storage_error(damage: str, act: Callable[[StateHarness], object]) -> None:
    """The error stops the process. The next start detects the damage and fetches a snapshot."""
    state = StateHarness()
    state.done(RegisterClient("a", 1))
    state.run(KvPut("key", b"1"), client=1, number=1)
    state.done(Register("n1", "10.0.0.1", services=(ServiceDefinition("web1", "web"),)))
    state.machine._connection.execute(damage)
    state.machine.clients.forget()
    for table in state.machine._rows.tables:
        table.forget()
    with pytest.raises(StorageError, match=r"damaged|no such table"):
        act(state)


@pytest.mark.slow
def test_random_bit_flip_is_detected_or_harmless(tmp_path: Path) -> None:
    """The file has rows in every table. A flip in the format version makes it unsupported."""
    written = tmp_path / "written.db"
    machine = Machine.open(str(written))
    machine.apply(1, list(recording.log()))
    digest = machine.digest
    machine._connection.execute("VACUUM")  # Otherwise most flips would hit deleted data.
    machine.checkpoint()
    content = written.read_bytes()
    machine.close()
    rng, flipped = seeded_rng(), tmp_path / "flipped.db"
    occupied = [offset for offset, byte in enumerate(content) if byte]
    outcomes: Counter[str] = Counter()
    for _ in range(100):
        offset = rng.choice(occupied)
        flipped.write_bytes(content[:offset] + bytes([content[offset] ^ 1 << rng.randrange(8)]) + content[offset + 1 :])
        try:
            examine(str(flipped))
        except (DamagedError, UnsupportedError) as error:
            outcomes["damaged" if isinstance(error, DamagedError) else "unsupported"] += 1
        else:
            outcomes["harmless"] += 1
            again = Machine.open(str(flipped), examined=True)
            assert (again.digest, again.applied) == (digest, machine.applied)
            again.close()
            for side in tmp_path.glob("flipped.db-*"):
                side.unlink()
    assert outcomes["damaged"] > 30, outcomes


@pytest.mark.slow
def test_page_corrupted_after_startup_is_damage(tmp_path: Path) -> None:
    """A state that exceeds its page cache reads pages again after verifying them at startup."""
    state = StateHarness(str(tmp_path / "state.db"))
    state.done(SetHistory())
    for number in range(2000):
        state.done(KvPut(f"key{number:05}", b"v" * 500))
    state.machine.checkpoint()
    state.machine._connection.execute("PRAGMA cache_size = 1")
    size = (tmp_path / "state.db").stat().st_size
    with (tmp_path / "state.db").open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * (size - 4096))
    state.machine._connection.execute("PRAGMA shrink_memory")
    with pytest.raises(DamagedError, match=r"table kv .* is damaged"):
        state.ask(KvList("key"))
    with pytest.raises(DamagedError, match=r"the replicated state is damaged"):
        state.ask(KvRead(ReadRange("key", "")))


@pytest.mark.parametrize("damage", ["DELETE FROM digests WHERE name = 'kv'", "UPDATE digests SET digest = 'none'"])
def test_corruption_found_during_a_rollback_is_damage(tmp_path: Path, damage: str) -> None:
    """Seed 2509 found this: a bit flip in the file, followed by a disk failure."""
    state = StateHarness(str(tmp_path / "state.db"))
    state.done(KvPut("key", b"value"))
    execute_sql(tmp_path / "state.db", damage)
    with pytest.raises(DamagedError, match="the replicated state is damaged"):
        state.machine.apply(2, [(1, b"no entry")])


def test_failed_select_over_several_tables_is_a_storage_error() -> None:
    with pytest.raises(StorageError, match="the replicated state"):
        StateHarness().machine._rows.look("SELECT * FROM missing_table", ())
