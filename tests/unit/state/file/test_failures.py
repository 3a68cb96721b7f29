"""Which error stands for what SQLite says."""

import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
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
from tests.support.small_disk import fill, small_disk
from tests.unit.state import recording
from tests.unit.state.harness import StateHarness
from tests.unit.state.random_logs import seeded


def test_only_a_full_disk_may_be_waited_out() -> None:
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
def test_a_state_that_is_opened_on_a_full_disk_says_so(tmp_path: Path) -> None:
    """What is missing then is space for the index of the write-ahead log, which SQLite calls an I/O error."""
    uses: tuple[Callable[[str], object], ...] = (examine, Machine.open)
    with small_disk(tmp_path / "small", 2) as small:
        path = small / "state.db"
        StateHarness(str(path)).close()
        fill(small)
        for use in uses:
            with pytest.raises(DiskFullError, match=f"no space left for {path}"):
                use(str(path))


def test_a_state_that_can_not_be_made_from_an_archive_says_so(tmp_path: Path) -> None:
    def chunks() -> Iterator[bytes]:
        raise sqlite3.OperationalError("disk I/O error")
        yield b""

    with pytest.raises(StorageError, match="disk I/O error"):
        load(tmp_path / "state.db", chunks())


def test_path_that_is_not_a_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="can't be opened") as caught:
        examine(str(tmp_path))
    assert str(tmp_path) in str(caught.value)


def test_what_makes_no_sense_is_damage_and_what_can_not_be_read_is_not() -> None:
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
def test_rows_that_make_no_sense_are_damage_and_nothing_else(tmp_path: Path, damage: str) -> None:
    """The first was found by seed 1969: a server with such a flipped bit ended at each start, and was not refilled."""
    state = StateHarness(str(tmp_path / "state.db"))
    state.done(KvPut("key", b"value"))
    state.close()
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection:
        connection.execute(damage)
        connection.commit()
    with pytest.raises(DamagedError, match=r"damaged|can't be read as replicated state"):
        examine(str(tmp_path / "state.db"))


def test_a_first_page_that_can_not_be_read_is_damage_like_any_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its server was refused at every start, where it should have fetched another state."""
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


def test_a_column_that_is_not_there_any_more_is_damage(tmp_path: Path) -> None:
    """Likewise."""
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
    """Found by seed 2077: what SQLite says of the schema repeats a byte of it that is no UTF-8, and Python stumbles over it."""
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
    ],
)
def test_damage_that_is_met_in_use_has_a_name(damage: str, act: Callable[[StateHarness], object]) -> None:
    """It ends the process; the next start finds it, and another server sends a whole state."""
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


def test_a_bit_flipped_anywhere_is_damage_or_changes_nothing(tmp_path: Path) -> None:
    """Of a file with rows in every table. A format that is another is refused as well."""
    written = tmp_path / "written.db"
    machine = Machine.open(str(written))
    machine.apply(1, list(recording.log()))
    digest = machine.digest
    machine._connection.execute("VACUUM")  # what was deleted would take most of the flips
    machine.checkpoint()
    content = written.read_bytes()
    machine.close()
    rng, flipped = seeded(), tmp_path / "flipped.db"
    occupied = [place for place, byte in enumerate(content) if byte]
    outcomes: Counter[str] = Counter()
    for _ in range(100):
        place = rng.choice(occupied)
        flipped.write_bytes(content[:place] + bytes([content[place] ^ 1 << rng.randrange(8)]) + content[place + 1 :])
        try:
            examine(str(flipped))
        except (DamagedError, UnsupportedError) as error:
            outcomes[type(error).__name__] += 1
        else:
            outcomes["harmless"] += 1
            again = Machine.open(str(flipped), examined=True)
            assert (again.digest, again.applied) == (digest, machine.applied)
            again.close()
            for side in tmp_path.glob("flipped.db-*"):
                side.unlink()
    assert outcomes["DamagedError"] > 30, outcomes


def test_a_page_that_makes_no_sense_when_it_is_read_has_a_name(tmp_path: Path) -> None:
    """Of a state that is larger than its cache: its pages were verified at the start, and are read again."""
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
def test_damage_met_while_a_batch_is_rolled_back_has_a_name(tmp_path: Path, damage: str) -> None:
    """Found by seed 2509: a bit had turned round in the file, then the disk failed."""
    state = StateHarness(str(tmp_path / "state.db"))
    state.done(KvPut("key", b"value"))
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection:
        connection.execute(damage)
        connection.commit()
    with pytest.raises(DamagedError, match="the replicated state is damaged"):
        state.machine.apply(2, [(1, b"no entry")])


def test_failed_select_over_several_tables_is_a_storage_error() -> None:
    with pytest.raises(StorageError, match="the replicated state"):
        StateHarness().machine._rows.look("SELECT * FROM missing_table", ())
