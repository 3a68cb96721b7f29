"""Detects corruption in a state file by rereading it from disk while it is in use.

SQLite has no checksums, and cached pages hide corruption on disk. `Scrub` compares each table's
digest with the stored one, and `Inspection` has SQLite compare the indexes with their tables.
"""

import sqlite3
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, suppress
from pathlib import Path

from coordd.errors import StorageError
from coordd.state.file.tables import MODULUS, Table
from coordd.state.limits import Limits
from coordd.state.rows import Rows

_BAD = (sqlite3.DatabaseError, TypeError, ValueError)
_NOT_NOW = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_NOMEM)


class Scrub:
    """Verifies the tables of a file incrementally, one at a time. Reading a table blocks WAL
    checkpoints, so no table may take too long."""

    def __init__(self, path: Path, digests: Callable[[], Mapping[str, int]] | None = None) -> None:
        """`digests` returns the committed table digests. It is called at the start of each table,
        in the thread that writes the file. If it is None, the file must not change."""
        self._connection: sqlite3.Connection | None = None
        self._path = path
        self._digests = digests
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
        options = "mode=ro" if self._digests else "mode=ro&immutable=1"
        self._connection = connection = sqlite3.connect(
            f"{self._path.absolute().as_uri()}?{options}", uri=True, isolation_level=None
        )
        rows = Rows(connection, Limits())
        rows.leave_out_missing()
        for table in rows.tables:
            known = self._digests()[table.name] if self._digests is not None else None
            connection.execute("BEGIN")
            wanted = _stored(connection, table)  # reads, and so begins the transaction now
            if known not in (None, wanted):
                return f"the digest of table {table.name} is not the one that was written"
            total = 0
            for hashed in table.hashes():
                total += hashed
                yield
            if total % MODULUS != wanted:
                return f"the rows of table {table.name} do not match their stored digest"
            connection.execute("COMMIT")
            yield
        return ""


def _stored(connection: sqlite3.Connection, table: Table[tuple[str | int | bytes, ...]]) -> int:
    (digest,) = connection.execute("SELECT digest FROM digests WHERE name = ?", (table.name,)).fetchone()
    return int(digest, 16)


class Inspection:
    """Runs SQLite's integrity check, in C and in one thread. It blocks WAL checkpoints
    meanwhile."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def run(self) -> str | None:
        """Return what is wrong with the file, or "", or None if stopped. Raises: StorageError."""
        try:
            with closing(sqlite3.connect(f"{self._path.absolute().as_uri()}?mode=ro", uri=True)) as self._connection:
                return integrity_error(self._connection)
        except _BAD as error:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
                return None
            return _describe_error(self._path, error)

    def stop(self) -> None:
        """Interrupt `run`. Repeat this until `run` has returned: it may not have started yet."""
        if self._connection is not None:
            with suppress(sqlite3.ProgrammingError):  # closed
                self._connection.interrupt()


def _describe_error(path: Path, error: Exception) -> str:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in _NOT_NOW:
        raise StorageError(f"{path} can't be checked now: {error}") from error
    return f"it can't be read: {error}"


def integrity_error(connection: sqlite3.Connection) -> str:
    (report,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    return "" if report == "ok" else str(report).splitlines()[0]
