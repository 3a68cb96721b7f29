"""Returns a state file's free pages to the file system, on the state's own connection.

A write from another connection would empty this one's page cache. The file itself shrinks at the
next checkpoint.
"""

import sqlite3
from typing import NamedTuple

from coordd.state.file.connections import FAILURES, storage_error

_INCREMENTAL = 2
"""The value of `PRAGMA auto_vacuum` for a file that can release pages a few at a time."""


class FileUsage(NamedTuple):
    used: int
    """Bytes of the pages that hold data."""
    reclaimable: int
    """Bytes of the free pages that `release` can return."""


def usage(connection: sqlite3.Connection) -> FileUsage:
    """Raises: StorageError."""
    try:
        page_bytes, pages, free, mode = (
            _pragma(connection, name) for name in ("page_size", "page_count", "freelist_count", "auto_vacuum")
        )
    except FAILURES as error:
        raise storage_error(error, done="read") from error
    return FileUsage((pages - free) * page_bytes, free * page_bytes if mode == _INCREMENTAL else 0)


def release(connection: sqlite3.Connection, size: int) -> None:
    """Drop up to `size` bytes of free pages. No transaction may be open. This commits even without
    free pages, which lets SQLite truncate a checkpointed WAL. Raises: DiskFullError, StorageError."""
    try:
        pages, version = size // _pragma(connection, "page_size"), _pragma(connection, "user_version")
        # Each freed page is a result row without columns, of which `execute` would fetch only one.
        connection.executescript(f"PRAGMA user_version = {version}; PRAGMA incremental_vacuum({pages})")
    except FAILURES as error:
        raise storage_error(error) from error


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
