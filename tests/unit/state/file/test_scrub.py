"""Scrubbing detects corruption in a state file incrementally, while the server has it open."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import DamagedError, StorageError
from coordd.messages.command import KvPut
from coordd.messages.query import KvGet, KvPairs
from coordd.state.file.scrub import Inspection, Scrub
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness, execute_sql
from tests.support.waiting import TIMEOUT_S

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
        finding = scrub.step(lambda left=left: next(left, None) is None)  # type: ignore[misc]  # mypy: a default of a lambda
        if finding is not None:
            return finding, slices


def test_scrub_detects_bit_flip_in_wal_and_after_checkpoint(state: StateHarness, tmp_path: Path) -> None:
    """A checkpoint copies pages from the WAL without verifying their checksums."""
    path = tmp_path / "state.db"
    state.done(KvPut("fresh", b"written lately"))
    flip(Path(f"{path}-wal"), b"written lately")
    assert "table kv" in scrubbed(Scrub(path, lambda: state.machine.digests))[0]
    assert state.machine.checkpoint()
    assert "table kv" in scrubbed(Scrub(path, lambda: state.machine.digests))[0]


def test_scrub_detects_a_lost_write(state: StateHarness, tmp_path: Path) -> None:
    before = state.machine.digests
    state.done(KvPut("one", b"more"))
    finding, _ = scrubbed(Scrub(tmp_path / "state.db", lambda: before))
    assert "not the one that was written" in finding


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


def test_integrity_check_detects_an_index_that_differs_from_its_table(state: StateHarness, tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA writable_schema = ON")
        connection.execute(
            "UPDATE sqlite_schema SET sql = replace(sql, '(node, id)', '(id, node)') WHERE name LIKE '%_by_node'"
        )
        connection.commit()
    assert Inspection(path).run() != ""
    assert scrubbed(Scrub(path, lambda: state.machine.digests))[0] == ""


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
    inspection.stop()  # nothing to stop yet
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(inspection.run)
        assert begun.wait(TIMEOUT_S)
        inspection.stop()
        resume.set()
        assert result.result() is None
    inspection.stop()


def test_temporarily_unreadable_file_is_not_damage(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="now"):
        Inspection(tmp_path / "none.db").run()
    scrub = Scrub(tmp_path / "none.db")
    with pytest.raises(StorageError, match="now"):
        scrubbed(scrub)
    scrub.close()
