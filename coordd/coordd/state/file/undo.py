"""Undoes the changes since a mark, in memory and in SQLite, at a cost that depends only on them.

    depth = undo.mark()
    table.put(row)
    undo.keep()    # or undo.undo(depth)

Whatever changes in memory while there is a mark first adds a record that restores it. A mark gets
its savepoint only when something is written to SQLite, so buffered changes need no statement. Marks
may be nested.

SQLite rolls back the whole transaction if a write is interrupted. So all writes go through this
module, which lets the meter abort them only between statements.
"""

import sqlite3
from collections.abc import Callable, Sequence
from typing import Any

from coordd.state.file.meter import Meter

_WRITTEN_AT_ONCE = 32
"""Rows between two checks of the budget."""


class UndoLog:
    def __init__(self, connection: sqlite3.Connection, meter: Meter) -> None:
        self._connection = connection
        self._meter = meter
        self.records: list[tuple[Callable[[Any], None], Any]] = []
        """Functions that restore something, each with its argument. They are called newest first."""
        self.marks: list[int] = []
        """The number of records at each mark, outermost first."""
        self.epoch = 0
        """While this stays the same, a record that was added once is enough."""
        self._savepoints = 0
        """How many of the marks have a savepoint. They are the outermost ones."""

    def mark(self) -> int:
        """Set a mark, and return its depth."""
        self.marks.append(len(self.records))
        self.epoch += 1
        return len(self.marks) - 1

    def keep(self) -> None:
        """Remove the innermost mark. Its changes can still be undone with an outer one."""
        depth = len(self.marks) - 1
        if self._savepoints > depth:
            self._release(depth)
        self.marks.pop()
        if not depth:
            self.records.clear()
            self.epoch += 1

    def undo(self, depth: int) -> bool:
        """Return to the mark at this depth, and remove it. Return whether writes to SQLite were
        undone. The transaction must still be open."""
        if has_written := self._savepoints > depth:
            self._execute(f"ROLLBACK TO mark_{depth}")
            self._release(depth)
        while len(self.records) > self.marks[depth]:
            restore, saved = self.records.pop()
            restore(saved)
        del self.marks[depth:]
        self.epoch += 1
        return has_written

    def forget(self) -> None:
        """Drop all marks, after the transaction was rolled back."""
        self.records.clear()
        self.marks.clear()
        self._savepoints = 0
        self.epoch += 1

    def write(self, sql: str, parameters: Sequence[object] = ()) -> None:
        """Run a statement that changes the database. If it may take long, charge its work first."""
        self._open_savepoints()
        self._execute(sql, parameters)
        self._meter.spend(0)

    def write_each(self, sql: str, rows: Sequence[Sequence[object]]) -> None:
        """Run a statement that changes one row, once for each of `rows`."""
        self._open_savepoints()
        meter = self._meter
        meter.is_writing = True
        try:
            for start in range(0, len(rows), _WRITTEN_AT_ONCE):
                self._connection.executemany(sql, rows[start : start + _WRITTEN_AT_ONCE])
                meter.spend(0)
        finally:
            meter.is_writing = False

    def _open_savepoints(self) -> None:
        while self._savepoints < len(self.marks):
            self._execute(f"SAVEPOINT mark_{self._savepoints}")
            self._savepoints += 1

    def _release(self, depth: int) -> None:
        self._execute(f"RELEASE mark_{depth}")
        self._savepoints = depth

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> None:
        self._meter.is_writing = True
        try:
            self._connection.execute(sql, parameters)
        finally:
            self._meter.is_writing = False
