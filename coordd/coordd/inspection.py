"""Run operators' SQL queries on a server's files: read-only, without secrets, and bounded.

The replicated state can be read while its server runs. The log is locked, so it is copied first.
SQLite's authorizer decides what a query may do, so no SQL syntax can bypass the rules.
"""

import secrets
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from sys import getsizeof
from typing import Any

from sqlite_utils import Database

from coordd import limits
from coordd.errors import BusyError, ConfigError, DamagedError, InvalidError, NotFoundError, TimedOutError
from coordd.processes.data_dir import SERVER
from coordd.processes.file_access import exists, is_directory, is_file
from coordd.server.requests.log_text import log_record
from coordd.storage.examine import HIGH_WATER
from coordd.storage.journal import JOURNAL
from coordd.storage.replay import add_journal

LOG = "raft.db"
HIDDEN = frozenset({"secret_sha256", "sealed", "config", "client", "replies", "data", "checksum"})
"""Columns that are null in results: secrets, and values that derive from them or act like them."""
HIDDEN_IN = frozenset(
    {
        ("token_details", "key"),
        ("restored_token_details", "key"),
        ("datacenters", "token"),
        ("groups", "secret"),
        ("node_runs", "run"),
        ("node_runs", "taken_from"),
        ("node_runs", "refused"),
    }
)
"""Columns of single tables that are null too. Other tables have harmless columns with the same
name."""
_ALLOWED = frozenset(
    {
        sqlite3.SQLITE_SELECT,
        sqlite3.SQLITE_FUNCTION,
        sqlite3.SQLITE_RECURSIVE,
        sqlite3.SQLITE_SAVEPOINT,
        sqlite3.SQLITE_TRANSACTION,
    }
)
_UNREADABLE_TABLES = ("sqlite_dbpage", "dbstat")
"""These tables show the raw pages of the file."""
_STEPS_BETWEEN_CHECKS = 10_000
_COPY_ATTEMPTS = 5
_READER = f"log_{secrets.token_hex(16)}"
"""The only view that may read hidden columns. A subquery with the same name could read them too, so
the name is random."""
_MAKE_VIEWS = f"""
CREATE TEMP VIEW {_READER} AS SELECT idx, term, entry_kind(data) AS kind, entry_text(data) AS text FROM entries;
CREATE TEMP VIEW log AS SELECT idx, term, kind, text FROM {_READER};
"""  # noqa: S608 - the name above


class Inspection:
    """One open file. Only one thread may use it."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._database = Database(connection, execute_plugins=False)
        self._connection = connection
        for function in ("json_each", "json_tree", "pragma_table_info"):
            # The first use of these functions declares their columns. The authorizer would forbid that later.
            connection.execute(f"SELECT 1 FROM {function}('[]')").fetchone()  # noqa: S608 - the names above
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, limits.SQL_VALUE.size)
        connection.set_authorizer(_authorize)

    def tables(self) -> list[dict[str, Any]]:
        """Return name, number of rows and columns of each table and view."""
        names = [*self._database.table_names(), *(view for (view,) in self._connection.execute(_TEMPORARY_VIEWS))]
        tables = []
        for name in sorted(names):
            (rows,) = self._connection.execute(f'SELECT count(*) FROM "{name}"').fetchone()  # noqa: S608 - from the schema
            columns = [
                column for (column,) in self._connection.execute("SELECT name FROM pragma_table_info(?)", (name,))
            ]
            tables.append({"name": name, "rows": rows, "columns": columns})
        return tables

    def schema(self) -> str:
        """Return the SQL that has created the tables."""
        return str(self._database.schema)

    def query(self, sql: str, *, seconds: float, rows: int) -> tuple[list[dict[str, Any]], bool]:
        """Run a query. Returns at most `rows` rows, and whether there are more. Raises:
        InvalidError, TimedOutError."""
        until = time.monotonic() + seconds
        self._connection.set_progress_handler(lambda: time.monotonic() > until, _STEPS_BETWEEN_CHECKS)
        try:
            fetched = _fetch(self._database.query(sql), rows + 1)
        except MemoryError as error:  # also what SQLite raises at its heap limit
            raise InvalidError(f"{limits.SQL_MEMORY.too_large}; narrow the query") from error
        except (sqlite3.Error, sqlite3.Warning, ValueError) as error:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
                raise TimedOutError(f"the query took longer than {seconds:g} s; narrow it") from error
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_AUTH:
                raise InvalidError("only SELECT is allowed, of the tables that are listed without a query") from error
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_TOOBIG:
                raise InvalidError(limits.SQL_VALUE.too_large) from error
            raise InvalidError(f"invalid query: {error}") from error
        finally:
            self._connection.set_progress_handler(None, 0)
        return fetched[:rows], len(fetched) > rows


def _fetch(cursor: Iterator[dict[str, Any]], count: int) -> list[dict[str, Any]]:
    """Return the first rows. Raises: MemoryError if they exceed the limit."""
    fetched, size = [], 0
    for _, row in zip(range(count), cursor, strict=False):
        if (size := size + getsizeof(row) + sum(map(getsizeof, row.values()))) > limits.SQL_MEMORY.size:
            raise MemoryError
        fetched.append(row)
    return fetched


def limit_heap() -> None:
    """Limit SQLite's memory for the rest of this process. A row may have 2,000 large values."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"PRAGMA hard_heap_limit = {limits.SQL_MEMORY.size}")


_TEMPORARY_VIEWS = f"SELECT name FROM sqlite_temp_schema WHERE type = 'view' AND name != '{_READER}'"  # noqa: S608 - the name above


def _authorize(action: int, first: str | None, second: str | None, database: str | None, view: str | None) -> int:
    if action == sqlite3.SQLITE_READ:
        if first in _UNREADABLE_TABLES:
            return sqlite3.SQLITE_DENY
        hidden = second in HIDDEN or (first, second) in HIDDEN_IN
        return sqlite3.SQLITE_IGNORE if hidden and view != _READER else sqlite3.SQLITE_OK
    if action == sqlite3.SQLITE_PRAGMA and first == "table_info":
        return sqlite3.SQLITE_OK
    return sqlite3.SQLITE_OK if action in _ALLOWED else sqlite3.SQLITE_DENY


@contextmanager
def open_state(path: Path) -> Iterator[Inspection]:
    """Open the replicated state in a data directory or a file. Raises: NotFoundError,
    ConfigError."""
    if is_directory(path):
        files = sorted(
            [*path.glob("state-*.db"), *(path / SERVER.subdirectory).glob("state-*.db")],
            key=lambda file: file.stat().st_mtime,
        )
        if not files:
            raise NotFoundError(f"{path} holds no replicated state: name a server's data directory or a state file")
        path = files[-1]
    with _opened(path) as connection:
        yield Inspection(connection)


@contextmanager
def open_log(location: Path) -> Iterator[Inspection]:
    """Open a copy of the log in a data directory or a file. The view `log` has its entries in
    readable form. Raises: NotFoundError, ConfigError, BusyError."""
    path = location
    if is_directory(location):
        path = next(
            (path for path in (location / LOG, location / SERVER.subdirectory / LOG) if exists(path)), location / LOG
        )
    with (
        tempfile.TemporaryDirectory(prefix="coordctl-") as directory,
        _opened(_copy(path, Path(directory))) as connection,
    ):
        connection.create_function("entry_kind", 1, lambda data: log_record(0, 0, data).kind, deterministic=True)
        connection.create_function("entry_text", 1, lambda data: log_record(0, 0, data).text, deterministic=True)
        connection.executescript(_MAKE_VIEWS)
        yield Inspection(connection)


def _copy(path: Path, directory: Path) -> Path:
    """Copy the log, which its server keeps locked while it runs. The file itself changes only when
    its write-ahead log is moved into it. Then the copy is repeated."""
    copied = directory / path.name
    for _ in range(_COPY_ATTEMPTS):
        try:
            before = path.stat()
            # The order matters: an entry that moves from the journal into the log meanwhile is in one of the copies.
            for name in (HIGH_WATER, JOURNAL, path.name, f"{path.name}-wal"):
                _require_regular(path.with_name(name))
                with suppress(FileNotFoundError):
                    shutil.copyfile(path.with_name(name), directory / name)
            after = path.stat()
        except FileNotFoundError as error:
            raise NotFoundError(
                f"there is no {path}: name a server's data directory or a copy of its raft.db"
            ) from error
        except OSError as error:
            raise ConfigError(f"{path} can't be copied to be read: {error.strerror}") from error
        if (before.st_mtime_ns, before.st_size) == (after.st_mtime_ns, after.st_size):
            with suppress(DamagedError):  # without the journal if that is damaged
                add_journal(copied, directory / HIGH_WATER, directory / JOURNAL)
            return copied
    raise BusyError(f"{path} changes faster than it can be copied: try again")


@contextmanager
def _opened(path: Path) -> Iterator[sqlite3.Connection]:
    if not exists(path):
        raise NotFoundError(f"there is no {path}")
    _require_regular(path)
    try:
        with closing(_connect(path)) as connection:
            yield connection
    except sqlite3.DatabaseError as error:
        raise ConfigError(f"{path} is not a readable server database: {error}") from error


def _require_regular(path: Path) -> None:
    """Refuse a pipe or a device, whose copy might never end."""
    if exists(path) and not is_file(path):
        raise ConfigError(f"{path} is not a readable server database: it is not a regular file")


def _connect(path: Path) -> sqlite3.Connection:
    try:
        return _connect_and_read(path, "mode=ro")
    except sqlite3.OperationalError:
        if exists(path.with_name(f"{path.name}-wal")):
            raise
        # A copy without its write-ahead log, in a directory where SQLite can't create one.
        return _connect_and_read(path, "mode=ro&immutable=1")


def _connect_and_read(path: Path, options: str) -> sqlite3.Connection:
    """Return a connection after reading something over it, because SQLite opens a file only then."""
    connection = sqlite3.connect(f"{path.absolute().as_uri()}?{options}", uri=True, isolation_level=None)
    try:
        connection.execute("SELECT 1 FROM sqlite_schema").fetchone()
    except BaseException:
        connection.close()
        raise
    return connection
