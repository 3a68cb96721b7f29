"""Returns a state file's free pages to the file system, on the state's own connection.

A write from another connection would empty this one's page cache. The file itself shrinks at the
next checkpoint.

For each page at the end of the file, SQLite searches its list of free pages from the start. That
takes a microsecond if the page was freed last, and up to a millisecond per GB of free pages
otherwise. One page says nothing about the next, so the clock is read after each.
"""

import sqlite3
from collections.abc import Callable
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


def release(connection: sqlite3.Connection, size: int, enough: Callable[[], bool]) -> None:
    """Drop up to `size` bytes of free pages, until `enough()`, but at least one page. No transaction
    may be open. This commits even without free pages, which lets SQLite truncate a checkpointed WAL.
    Raises: DiskFullError, StorageError."""
    try:
        pages = min(size, usage(connection).reclaimable) // _pragma(connection, "page_size")
        connection.execute("BEGIN IMMEDIATE")
        with connection:
            connection.execute(f"PRAGMA user_version = {_pragma(connection, 'user_version')}")
            for _ in range(pages):
                connection.execute("PRAGMA incremental_vacuum(1)").fetchall()
                if enough():
                    break
    except FAILURES as error:
        raise storage_error(error) from error


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
