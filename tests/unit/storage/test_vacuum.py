"""Vacuums and deletions proceed in short steps, and continue until they are done."""

import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from itertools import count, pairwise
from pathlib import Path

import pytest

from coordd.storage import log_store, vacuum
from coordd.types import Base
from tests.support.storage.raft_log import filled

PAGE, MIB = 4096, 1 << 20


def ten_pages() -> Callable[[], bool]:
    pages = count(1)
    return lambda: next(pages) >= 10


def randomly_freed(path: Path, rows: int) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA secure_delete = OFF;"
        " CREATE TABLE t (key INTEGER PRIMARY KEY, value BLOB)"
    )
    connection.executemany("INSERT INTO t VALUES (?, zeroblob(50000))", zip(random.Random(1).sample(range(rows), rows)))
    connection.execute("DELETE FROM t WHERE key % 10")
    return connection


def test_shrink_ends_with_its_slice_and_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vacuum, "free_bytes", lambda directory: 4 * MIB)
    with closing(randomly_freed(tmp_path / "db", 40)) as connection:
        _, before = vacuum._sizes(connection)
        for step in (1, 2):
            assert vacuum.shrink(tmp_path / "db", ten_pages)
            assert before - vacuum._sizes(connection)[1] == step * 10 * PAGE
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)


def test_drop_end_ends_with_its_slice_once_it_can_gain_space(tmp_path: Path) -> None:
    with closing(randomly_freed(tmp_path / "db", 200)) as connection:
        _, before = vacuum._sizes(connection)
        assert vacuum.drop_end(tmp_path / "db", 0, lambda: lambda: True) == 0
        assert before - vacuum._sizes(connection)[1] == 4 * MIB


def test_log_is_vacuumed_in_slices_until_it_has_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vacuum, "free_bytes", lambda directory: 4 * MIB)
    with closing(filled(tmp_path, 16, size=100_000, per_write=16)) as store:
        vacuum.run(store._connection, 0, ten_pages)  # the first vacuum makes the file incremental
        store.set_base(Base(15))
        unused = []
        while store.upkeep_due:
            store.upkeep(ten_pages)
            unused.append(vacuum._sizes(store._connection)[1])
        assert {before - after for before, after in pairwise(unused)} == {10 * PAGE}
        assert unused[-1] <= MIB < unused[-2]


def test_large_entries_are_deleted_in_small_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_store, "_TRIM_BYTES", 250_000)
    with closing(filled(tmp_path, 9, size=100_000, per_write=9)) as store:
        store.set_base(Base(8))
        left = []
        while store.upkeep_due:
            store.upkeep()
            left.append(store._connection.execute("SELECT count(*) FROM entries").fetchone()[0])
        assert left == [6, 3, 1]
