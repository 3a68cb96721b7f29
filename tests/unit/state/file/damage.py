"""Plants damage in a state file that is in use, and scrubs it."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from coordd.state.file.scrub import LiveScrub, Writer
from coordd.state.file.tables import Table

Row = Sequence[Any]


def use_layout(monkeypatch: pytest.MonkeyPatch, has_rowid: bool) -> None:
    """Give all tables of new files this layout."""
    initialize = Table.__init__

    def initializing(table: Table[Any], *arguments: Any, **options: Any) -> None:
        initialize(table, *arguments, **options)
        table.has_rowid = has_rowid
        table.create = table.create.removesuffix(" WITHOUT ROWID") + ("" if has_rowid else " WITHOUT ROWID")

    monkeypatch.setattr(Table, "__init__", initializing)


def after(rows: int) -> Callable[[], bool]:
    """Return an `enough` that ends a step after this many rows."""
    calls = count(1)
    return lambda: next(calls) >= rows


def scrub_live(path: Path, writer: Writer, rows: int = 50, between: Callable[[], object] = lambda: None) -> str:
    """Run a whole scrub, call `between` after each step, and return the finding."""
    with closing(LiveScrub(path, writer)) as scrub:
        for _ in range(20_000):
            if (finding := scrub.step(after(rows))) is not None:
                assert not scrub.unchecked
                return finding
            between()
    raise AssertionError("the scrub never finishes")


class Saboteur:
    """Changes rows behind the writer's back. A row includes its checksum."""

    def __init__(self, connection: sqlite3.Connection, table: str) -> None:
        self.connection, self.table = connection, table
        columns = connection.execute("SELECT name, pk FROM pragma_table_info(?)", (table,)).fetchall()
        self._columns = [name for name, _ in columns]
        self.width = sum(pk > 0 for _, pk in columns)
        self._match = " AND ".join(f"{name} = ?" for name in self._columns[: self.width])

    def select(self, condition: str, *parameters: object) -> list[Row]:
        return self.connection.execute(f"SELECT * FROM {self.table} WHERE {condition}", parameters).fetchall()

    def insert(self, row: Row) -> None:
        self.connection.execute(f"INSERT INTO {self.table} VALUES ({', '.join('?' * len(row))})", row)

    def delete(self, row: Row) -> None:
        self.connection.execute(f"DELETE FROM {self.table} WHERE {self._match}", row[: self.width])

    def update(self, old: Row, new: Row) -> None:
        changes = ", ".join(f"{name} = ?" for name in self._columns)
        self.connection.execute(f"UPDATE {self.table} SET {changes} WHERE {self._match}", (*new, *old[: self.width]))

    @contextmanager
    def without(self, index: str) -> Iterator[None]:
        """Hide an index from SQLite, so that the block's changes don't reach it."""
        run = self.connection.execute
        entry = run("SELECT rowid, * FROM sqlite_schema WHERE name = ?", (index,)).fetchone()
        (definition,) = run("SELECT sql FROM sqlite_schema WHERE name = ?", (self.table,)).fetchone()
        define = "UPDATE sqlite_schema SET sql = ? WHERE name = ?"
        run("PRAGMA writable_schema = ON")
        run("DELETE FROM sqlite_schema WHERE name = ?", (index,))
        if entry[-1] is None:
            run(define, (definition.partition(", PRIMARY KEY")[0] + ")", self.table))
        run("PRAGMA writable_schema = RESET")
        yield
        run("PRAGMA writable_schema = ON")
        run("INSERT INTO sqlite_schema (rowid, type, name, tbl_name, rootpage, sql) VALUES (?, ?, ?, ?, ?, ?)", entry)
        run(define, (definition, self.table))
        run("PRAGMA writable_schema = RESET")

    def remove_entry(self, index: str, row: Row) -> None:
        self.delete(row)
        with self.without(index):
            self.insert(row)

    def add_entry(self, index: str, absent: Row) -> None:
        """Leave an entry for a row that does not exist."""
        self.insert(absent)
        with self.without(index):
            self.delete(absent)

    def replace_entry(self, index: str, row: Row, other: Row) -> None:
        """Give a row the entry that it would have with other values."""
        self.update(row, other)
        with self.without(index):
            self.update(other, row)

    def add_second_entry(self, index: str, row: Row, other: Row) -> None:
        """Give a row its own entry, and also the entry that it would have with other values."""
        with self.without(index):
            self.delete(row)
        self.insert(other)
        with self.without(index):
            self.update(other, row)


@contextmanager
def sabotage(path: Path, table: str) -> Iterator[Saboteur]:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        yield Saboteur(connection, table)
