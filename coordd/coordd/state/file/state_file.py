"""The file of the replicated state: opening, verifying, checkpoints, free pages and closing.

Commits don't sync the file; `checkpoint` does. After a crash it may lag behind the log, and the
missing entries are replayed.
"""

import sqlite3
from collections.abc import Callable
from typing import Self

from coordd.state.access import lookups
from coordd.state.file import free_pages, layout
from coordd.state.file.connections import (
    FAILURES,
    DamagedStateError,
    closed_on_error,
    connect,
    has_content,
    opened_to_read,
    storage_error,
)
from coordd.state.file.scrub import integrity_error
from coordd.state.levels import require_format, require_supported
from coordd.state.limits import Limits
from coordd.state.rows import Rows
from coordd.state.schema import SCHEMA_VERSION, MetaRow

META = "machine"
"""The key of the only row of the table `meta`."""
PAGE_CACHE_MIB = 256


class StateFile:
    """A connection that may write to a state file, and the rows that it has loaded."""

    def __init__(self, connection: sqlite3.Connection, limits: Limits | None) -> None:
        """Wrap an open connection. Use `open` instead."""
        self._connection = connection
        self.rows = Rows(connection, limits or Limits())
        self.was_converted = False
        self.conversion_obstacle = ""
        """Why the file keeps an earlier layout (`layout.py`), or ""."""

    @classmethod
    def open(cls, path: str, limits: Limits | None, cache_mib: int) -> Self:
        """Create the file, or convert it and add what this version needs, and then verify it.
        Verifying it over the connection that will serve fills the cache. Raises: the errors of `Machine.open`."""
        file = cls(connect(path, cache_mib), limits)
        with closed_on_error(path, file._connection):
            is_due = file.rows.version() == SCHEMA_VERSION and file._is_conversion_due(path)
        if is_due:
            file.close()
            obstacle = layout.convert(path, examine)
            file = cls(connect(path, cache_mib), limits)
            file.was_converted, file.conversion_obstacle = not obstacle, obstacle
        with closed_on_error(path, file._connection):
            file.rows.create_missing()
            file._load_verified(path)
            lookups.create(file.rows)
        return file

    @classmethod
    def open_as_it_is(cls, path: str, limits: Limits | None, cache_mib: int) -> Self | None:
        """Verify the file without changing anything on the disk. Return None if there is no state
        yet, or if `open` has to change the file first. Raises: the errors of `Machine.open`."""
        if not has_content(path):
            return None
        with opened_to_read(path) as reader:  # while this is open, closing the other one leaves the WAL as it is
            (mode,) = reader.execute("PRAGMA journal_mode").fetchone()
            connection = connect(path, cache_mib) if mode == "wal" else reader
            with closed_on_error(path, connection):
                file = cls(connection, limits)
                if file._check(path) and connection is not reader and not file._is_conversion_due(path):
                    lookups.create(file.rows)
                    return file
            connection.close()
        return None

    def _check(self, path: str) -> bool:
        """Verify the file. Return False if it is intact but lacks tables or indexes that this version
        uses."""
        version = self.rows.version()
        if version == 0:
            if self._connection.execute("SELECT 1 FROM sqlite_schema").fetchone():
                raise DamagedStateError(f"{path} is a database, but holds no replicated state")
            return False
        require_format(path, version)
        complete = not self.rows.leave_out_missing()
        meta = self._load_verified(path)  # first: a damaged level must not look like that of a newer version
        require_supported(path, meta.feature_level)
        return complete

    def _is_conversion_due(self, path: str) -> bool:
        if not layout.is_outdated(self._connection):
            return False
        self.conversion_obstacle = layout.lack_of_space(self._connection, path)
        return not self.conversion_obstacle

    def _load_verified(self, path: str) -> MetaRow:
        self.rows.load({})
        meta = read_meta(self.rows)
        if not self.verify():
            raise DamagedStateError(f"{path} is damaged: its rows do not match their stored digest")
        return meta

    def verify(self) -> bool:
        """Return whether the rows match their stored digests, and the indexes match the rows."""
        whole = all(table.recompute() == table.digest for table in self.rows.tables)
        return whole and not integrity_error(self._connection)

    def checkpoint(self) -> bool:
        """Sync the file. No transaction may be open. Return whether everything in the write-ahead log
        has been moved into the file. Never waits for readers."""
        try:
            busy, frames, copied = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except FAILURES as error:
            raise storage_error(error) from error
        return bool(busy == 0 and frames == copied)

    def limit_wal(self, size: int) -> None:
        """Truncate the write-ahead log to `size` bytes whenever it starts over."""
        self._connection.execute(f"PRAGMA journal_size_limit = {size}")

    def release_pages(self, size: int, enough: Callable[[], bool]) -> None:
        """Return up to `size` bytes of free pages, until `enough()`. No transaction may be open.
        Raises: DiskFullError, StorageError."""
        free_pages.release(self._connection, size, enough)

    def close(self) -> None:
        self._connection.close()


def read_meta(rows: Rows) -> MetaRow:
    return rows.meta.get(META) or MetaRow(META)


def examine(path: str, limits: Limits | None = None) -> None:
    """Verify a state file, if there is one. Raises: DamagedError, StorageError, UnsupportedError."""
    if has_content(path):
        with opened_to_read(path) as connection:
            StateFile(connection, limits)._check(path)
