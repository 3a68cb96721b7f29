"""Scrubbing detects corruption in a state file incrementally, while the server has it open."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import DamagedError, StorageError
from coordd.messages.command import KvPut, Register
from coordd.messages.query import KvGet, KvPairs
from coordd.state.file.meter import BYTES_PER_UNIT
from coordd.state.file.scrub import Inspection, LiveScrub, Scrub, integrity_error
from coordd.state.machine import Machine
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness, execute_sql
from tests.support.waiting import TIMEOUT_S
from tests.unit.state.file.damage import after, sabotage, scrub_live

pytestmark = pytest.mark.slow


KEYS = 300


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateHarness]:
    state = StateHarness(str(tmp_path / "state.db"))
    for number in range(KEYS):
        state.done(KvPut(f"key{number}", b"value%06d" % number))
    state.session("s1")
    state.session("s2")
    assert state.machine.checkpoint()
    yield state
    state.close()


def flip(path: Path, text: bytes) -> None:
    """Flip one bit in the last byte of the last occurrence of `text`."""
    content = path.read_bytes()
    assert text in content
    with path.open("r+b", buffering=0) as file:
        at = content.rindex(text) + len(text) - 1
        file.seek(at)
        file.write(bytes([content[at] ^ 1]))


def scrubbed(scrub: Scrub, rows: int = 50) -> tuple[str, int]:
    """Scrub to the end, and return the finding and the number of steps."""
    slices = 0
    while True:
        left = iter(range(rows))
        slices += 1
        finding = scrub.step(lambda left=left: next(left, None) is None)
        if finding is not None:
            return finding, slices


def test_scrub_detects_bit_flip_in_wal_and_after_checkpoint(state: StateHarness, tmp_path: Path) -> None:
    """A checkpoint copies pages from the WAL without verifying their checksums."""
    path = tmp_path / "state.db"
    state.done(KvPut("fresh", b"written lately"))
    flip(Path(f"{path}-wal"), b"written lately")
    assert "table kv" in scrub_live(path, state.machine)
    assert state.machine.checkpoint()
    assert "table kv" in scrub_live(path, state.machine)


def test_scrub_detects_a_lost_write(state: StateHarness, tmp_path: Path) -> None:
    before = state.machine.digests
    state.done(KvPut("one", b"more"))
    state.machine.digests = before
    assert "not the one that was written" in scrub_live(tmp_path / "state.db", state.machine)


def test_scrub_detects_rows_out_of_order(state: StateHarness, tmp_path: Path) -> None:
    """Their digest is right, but a lookup misses them."""
    state.session("s3")
    assert state.machine.checkpoint()
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'sessions'").fetchone()
    with path.open("r+b", buffering=0) as file:
        file.seek((page - 1) * 4096 + 8)  # the pointers to the first two cells
        pointers = file.read(4)
        file.seek(-4, 1)
        file.write(pointers[2:] + pointers[:2])
    assert "out of order" in scrub_live(path, state.machine)


def test_scrub_detects_an_entry_that_differs_only_in_case(state: StateHarness, tmp_path: Path) -> None:
    state.done(Register("web", address="10.0.0.1"))
    with sabotage(tmp_path / "state.db", "nodes") as saboteur:
        (row,) = saboteur.select("1")
        saboteur.replace_entry("nodes_by_name", row, ("WEB", *row[1:]))
    assert "nodes_by_name" in scrub_live(tmp_path / "state.db", state.machine)


def test_extra_entry_of_an_expression_index_is_found_in_a_large_table(state: StateHarness, tmp_path: Path) -> None:
    """SQLite skips the entry in a range of the index, but counts it."""
    path = tmp_path / "state.db"
    assert Inspection(path, ["kv"]).run() == ""
    with sabotage(path, "checks") as saboteur:
        row = [kind() for kind in state.machine.file.rows.checks.columns.values()]
        saboteur.add_entry("checks_by_owner", (*row, 0))
    assert "checks_by_owner" in str(Inspection(path, ["kv"]).run())


def test_index_that_cannot_be_checked_is_no_damage(state: StateHarness, tmp_path: Path) -> None:
    execute_sql(tmp_path / "state.db", "CREATE INDEX handmade ON kv (length(key) DESC)")
    with closing(LiveScrub(tmp_path / "state.db", state.machine)) as scrub:
        assert scrub.step(lambda: False) == ""
        assert any("handmade" in reason for reason in scrub.unchecked)


def test_missing_table_is_damage(state: StateHarness, tmp_path: Path) -> None:
    execute_sql(tmp_path / "state.db", "DROP TABLE sessions")
    assert "no such table" in scrub_live(tmp_path / "state.db", state.machine)


def test_step_can_end_after_each_large_value(state: StateHarness, tmp_path: Path) -> None:
    for number in range(4):
        state.done(KvPut(f"{number}" * 500, bytes(512_000)))
    work = [0]
    with closing(LiveScrub(tmp_path / "state.db", state.machine)) as scrub:
        assert scrub.overrun == 0
        while scrub.step(after(1)) is None:
            work.append(scrub.work.get("kv", 0))
    assert max(later - earlier for earlier, later in pairwise(work)) < 2 * 512_000 // BYTES_PER_UNIT
    assert work[-1] > 4 * 512_000 // BYTES_PER_UNIT


def test_cached_rows_survive_file_corruption_until_a_restart(state: StateHarness, tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    state.machine.close()
    state.machine = Machine.open(str(path))
    content = path.read_bytes()
    with path.open("r+b", buffering=0) as file:
        for number in range(KEYS):
            file.seek(content.rindex(b"value%06d" % number))
            file.write(b"wrong")
    for number in range(KEYS):
        value = state.get(KvPairs, KvGet(f"key{number}"))
        assert [pair.value for pair in value.pairs] == [b"value%06d" % number]
    with pytest.raises(DamagedError, match="digest"):
        Machine.open(str(path), examined=True)


def test_index_that_differs_from_its_definition_is_detected(state: StateHarness, tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA writable_schema = ON")
        connection.execute(
            "UPDATE sqlite_schema SET sql = replace(sql, '(node, id)', '(id, node)') WHERE name LIKE '%_by_node'"
        )
        connection.commit()
    assert Inspection(path).run() != ""
    assert Inspection(path, ["kv", "sessions"]).run() != ""
    assert Inspection(path, ["kv", "locks"]).run() == ""
    assert "sessions_by_node" in scrub_live(path, state.machine)


def test_copy_is_checked_against_its_own_digests(state: StateHarness, tmp_path: Path) -> None:
    copy = tmp_path / "copy.db"
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection:
        connection.execute("VACUUM INTO ?", (str(copy),))
    assert scrubbed(Scrub(copy))[0] == ""
    flip(copy, b"value000123")
    assert "rows of table kv" in scrubbed(Scrub(copy))[0]


def scribbled(path: Path) -> None:
    path.write_bytes(b"no database at all, but long enough" * 100)


def without_digests(path: Path) -> None:
    execute_sql(path, "DELETE FROM digests")


@pytest.mark.parametrize("damage", [scribbled, without_digests])
def test_unreadable_file_is_damaged(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    path = tmp_path / "other.db"
    Machine.open(str(path)).close()
    damage(path)
    assert "can't be read" in scrubbed(Scrub(path))[0]
    with closing(open_state()) as writer:
        assert "can't be read" in scrub_live(path, writer)


def test_unreadable_structure_is_damage(tmp_path: Path) -> None:
    path = tmp_path / "other.db"
    scribbled(path)
    assert "can't be read" in str(Inspection(path).run())


def test_integrity_check_can_be_stopped_by_another_thread(
    state: StateHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, resume = threading.Event(), threading.Event()
    connect = sqlite3.connect

    def hold() -> bool:
        begun.set()
        return not resume.wait(TIMEOUT_S)

    def connecting(*where: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*where, **options)
        connection.set_progress_handler(hold, 1)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connecting)
    inspection = Inspection(tmp_path / "state.db")
    inspection.stop()
    assert inspection.run() is None, "it was stopped before it began"
    inspection = Inspection(tmp_path / "state.db")
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(inspection.run)
        assert begun.wait(TIMEOUT_S)
        inspection.stop()
        resume.set()
        assert result.result() is None
    inspection.stop()


def test_temporarily_unreadable_file_is_not_damage(state: StateHarness, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="now"):
        scrub_live(tmp_path / "none.db", state.machine)
    with pytest.raises(StorageError, match="now"):
        Inspection(tmp_path / "none.db").run()
    scrub = Scrub(tmp_path / "none.db")
    with pytest.raises(StorageError, match="now"):
        scrubbed(scrub)
    scrub.close()


def test_damaged_free_list_is_reported_with_its_reason(tmp_path: Path) -> None:
    path = tmp_path / "damaged.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE t (a)")
    with path.open("r+b") as file:
        file.seek(36)  # the number of free pages
        file.write((7).to_bytes(4, "big"))
    with closing(sqlite3.connect(path)) as connection:
        (reason,) = integrity_error(connection).splitlines()
    assert "freelist" in reason.lower()
