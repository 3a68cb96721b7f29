"""Detects corruption in a state file by rereading it from disk, on a connection of its own.

SQLite has no checksums, and cached pages hide corruption on disk.

- `LiveScrub` verifies the rows and indexes of a file that is being written, in short steps.
- `Scrub` verifies the rows of a file that does not change, such as a snapshot.
- `Inspection` has SQLite check the structure of pages, which can't be done in steps.
"""

import sqlite3
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol

from coordd.errors import StorageError
from coordd.processes.sqlite_errors import Failure, classify
from coordd.state.file.btrees import read_trees
from coordd.state.file.scans import DigestScan, IndexScan, MismatchError, RowScan, Scan, stored_digest
from coordd.state.file.stored_table import MODULUS
from coordd.state.file.tables import OnCommit, Table
from coordd.state.limits import Limits
from coordd.state.rows import Rows

_BAD = (sqlite3.DatabaseError, TypeError, ValueError, IndexError)
_NOT_NOW = (Failure.BUSY, Failure.CANT_OPEN, Failure.NO_MEMORY, Failure.FULL, Failure.READ_ONLY)
_FEW_ROWS = 100


class Writer(Protocol):
    """The state machine that writes the file."""

    @property
    def digests(self) -> Mapping[str, int]:
        """Return the committed digests, by table."""

    @property
    def row_counts(self) -> Mapping[str, int]:
        """Return the numbers of rows, by table."""

    def observe(self, table: str, on_commit: OnCommit | None) -> None:
        """See `Table.observe`."""


class LiveScrub:
    """Verifies one table after another with the scans of `scans.py`. Each step is a read transaction
    of its own. The writer may commit between steps, but not during one."""

    def __init__(self, path: Path, writer: Writer) -> None:
        self._path = path
        self._writer = writer
        self._connection: sqlite3.Connection | None = None
        self._rows: Rows | None = None
        self._tables: deque[Table[Any]] = deque()
        """The tables that remain, beginning with the current one."""
        self._scans: deque[Scan] = deque()
        """The scans that remain for the current table."""
        self._schema_version = 0
        self._first_counts = dict(writer.row_counts)
        self.work: dict[str, int] = {}
        """The cost of hashing each table's rows, in the units of `meter.py`."""
        self.unchecked: list[str] = []
        """Why some indexes could not be checked."""

    @property
    def overrun(self) -> float:
        """Return the length of the current scan, relative to the size of its table when the scrub began.
        Inserted rows raise it above 1, even if as many are deleted behind the cursor."""
        if not self._scans:
            return 0.0
        table = self._tables[0].name
        return max(self._scans[0].visited, self._writer.row_counts[table]) / max(self._first_counts[table], _FEW_ROWS)

    def step(self, enough: Callable[[], bool]) -> str | None:
        """Continue until `enough()`, called for each row, is true. Return None if more remains;
        otherwise a description of the corruption, or "". The caller closes the scrub then.

        Raises: StorageError if the file is temporarily unreadable. A later step continues.
        """
        try:
            self._connection = connection = self._connection or _connect(self._path, "mode=ro")
            connection.execute("BEGIN")
            try:
                return "" if self._advance(connection, enough) else None
            finally:
                connection.rollback()
        except MismatchError as mismatch:
            return str(mismatch)
        except _BAD as error:
            return _describe_error(self._path, error)

    def close(self) -> None:
        if self._scans:
            self._writer.observe(self._tables[0].name, None)
            self._scans.clear()
        if self._connection is not None:
            self._connection.close()

    def _advance(self, connection: sqlite3.Connection, enough: Callable[[], bool]) -> bool:
        if self._rows is None:
            self._rows = Rows(connection, Limits())
            self._tables.extend(self._rows.tables)
        [(version,)] = connection.execute("PRAGMA schema_version").fetchall()
        while self._tables:
            table, before = self._tables[0], self._rows.meter.used
            if not self._scans or version != self._schema_version:  # a restore exchanges tables with their indexes
                self._begin_table(connection, table)
                self._schema_version = version
            is_complete = self._advance_scan(self._scans[0], enough)
            self.work[table.name] = self.work.get(table.name, 0) + self._rows.meter.used - before
            if is_complete:
                self._end_scan(table)
            if not is_complete or enough():
                break
        return not self._tables

    def _begin_table(self, connection: sqlite3.Connection, table: Table[Any]) -> None:
        trees = read_trees(connection, table.name)
        digest_scan = DigestScan(connection, trees.primary, table, lambda: self._writer.digests[table.name])
        self._scans = deque([digest_scan])
        if trees.indexes:
            self._scans.append(RowScan(connection, trees))
            self._scans.extend(IndexScan(connection, index, trees.rows) for index in trees.indexes)
        self._writer.observe(table.name, digest_scan.on_commit)

    def _advance_scan(self, scan: Scan, enough: Callable[[], bool]) -> bool:
        try:
            return scan.advance(enough)
        except sqlite3.OperationalError as error:
            # SQLite may reject a statement that was derived from an unknown index. The file is intact then.
            if isinstance(scan, DigestScan) or classify(error) is not Failure.BAD_STATEMENT:
                raise
            self.unchecked.append(f"{scan.tree.name}: {error}")
            return True

    def _end_scan(self, table: Table[Any]) -> None:
        self._writer.observe(table.name, None)
        self._scans.popleft()
        if not self._scans:
            self._tables.popleft()


class Scrub:
    """Verifies the rows of a file that does not change, in the order in which they are stored."""

    def __init__(self, path: Path) -> None:
        self._connection: sqlite3.Connection | None = None
        self._path = path
        self._going = self._check()

    def step(self, enough: Callable[[], bool]) -> str | None:
        """Continue until `enough()`, called for each row, is true. Return None if more remains;
        otherwise a description of the corruption, or "", after which `step` must not be called
        again.

        Raises: StorageError if the file is temporarily unreadable.
        """
        try:
            while not enough():
                next(self._going)
            return None
        except StopIteration as end:
            self.close()
            return str(end.value)
        except _BAD as error:
            self.close()
            return _describe_error(self._path, error)

    def close(self) -> None:
        self._going.close()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _check(self) -> Generator[None, None, str]:
        self._connection = connection = _connect(self._path, "mode=ro&immutable=1")
        rows = Rows(connection, Limits())
        rows.leave_out_missing()
        for table in rows.tables:
            wanted, total = stored_digest(connection, table.name), 0
            for hashed in table.hashes():
                total += hashed
                yield
            if total % MODULUS != wanted:
                return f"the rows of table {table.name} do not match their stored digest"
            yield
        return ""


class Inspection:
    """Runs SQLite's integrity check, in C and in one thread. It blocks WAL checkpoints
    meanwhile."""

    def __init__(self, path: Path, tables: Sequence[str] | None = None) -> None:
        """Limit the check to `tables`, if given, each in a transaction of its own. In the other
        tables, only the entries of some indexes are counted."""
        self._path = path
        self._tables = ("",) if tables is None else tables
        self._is_partial = tables is not None
        self._connection: sqlite3.Connection | None = None
        self._is_stopped = False

    def run(self) -> str | None:
        """Return what is wrong with the file, or "", or None if stopped. Raises: StorageError."""
        try:
            with closing(sqlite3.connect(f"{self._path.absolute().as_uri()}?mode=ro", uri=True)) as self._connection:
                for table in self._tables:
                    if self._is_stopped:
                        return None
                    if problem := integrity_error(self._connection, table):
                        return problem
                return _count_error(self._connection, self._tables) if self._is_partial else ""
        except _BAD as error:
            if classify(error) is Failure.INTERRUPTED:
                return None
            return _describe_error(self._path, error)

    def stop(self) -> None:
        """Interrupt `run`. Repeat this until `run` has returned: it may be between two statements."""
        self._is_stopped = True
        if self._connection is not None:
            with suppress(sqlite3.ProgrammingError):  # closed
                self._connection.interrupt()


def _count_error(connection: sqlite3.Connection, skipped: Sequence[str]) -> str:
    """Describe an expression index that has more entries than its table has rows, or return "".

    In a table without rowids, `IndexScan` may miss such an entry: SQLite looks up the row to
    evaluate the expression, and silently skips the entry if there is none.
    """
    connection.execute("BEGIN")  # a restore exchanges tables with their indexes
    for (table,) in connection.execute("SELECT name FROM pragma_table_list WHERE wr AND schema = 'main'").fetchall():
        if table in skipped:
            continue
        trees = read_trees(connection, table)
        for index in trees.indexes:
            if index.condition == "1" and any(term.value.startswith("(") for term in index.terms):
                # Without a WHERE clause, SQLite ignores INDEXED BY and counts the smallest index.
                entries, rows = (f"(SELECT count(*) FROM {tree.source} WHERE 1)" for tree in (index, trees.rows))  # noqa: S608  # the file's schema
                if connection.execute(f"SELECT {entries} > {rows}").fetchone()[0]:
                    return f"an entry of index {index.name} matches no row"
    return ""


def _connect(path: Path, options: str) -> sqlite3.Connection:
    """Open a connection for steps on the loop, which must never wait for a lock."""
    return sqlite3.connect(f"{path.absolute().as_uri()}?{options}", uri=True, isolation_level=None, timeout=0)


def _describe_error(path: Path, error: Exception) -> str:
    if classify(error) in _NOT_NOW:
        raise StorageError(f"{path} can't be checked now: {error}") from error
    return f"it can't be read: {error}"


def integrity_error(connection: sqlite3.Connection, table: str = "") -> str:
    """Return the first error that SQLite finds in one table or in the whole file, or ""."""
    (report,) = connection.execute(f"PRAGMA integrity_check({table or 1})").fetchone()
    return "" if report == "ok" else " ".join(str(report).splitlines()[:2])  # the first line may be a heading
