"""Returns a database's free pages to the file system, when disk space is low.

SQLite keeps and reuses the pages of deleted rows, which is cheaper than shrinking the file.
Databases shrink in chunks (`incremental_vacuum`). Those created by older versions of coordd need a
full `VACUUM`. The state file also shrinks while there is space (`state/file/free_pages.py`).

The cost of a page grows with the number of free pages, so a chunk also ends after a time slice.
"""

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TypeAlias

from coordd.errors import DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.processes.free_space import free_bytes
from coordd.storage.failures import storing

NewSlice: TypeAlias = Callable[[], Callable[[], bool]]
"""Begins a time slice, and returns a function that is true once the slice is used up."""

_OLDEST_SQLITE = (3, 37, 0)
"""The first version with STRICT tables."""
_MAX_IN_MEMORY = 64 * 1024 * 1024

_READERS_S = 0.5
"""How long `shrink` waits for readers to finish."""
_INCREMENTAL = 2
"""The value of `PRAGMA auto_vacuum` for a file that supports incremental vacuum."""
_MIN_CHUNK, _MAX_CHUNK = 128 * 1024, 64 * 1024 * 1024
"""Limits of the bytes by which a file is shortened at once."""
_MIN_DROPPED_BYTES, _MIN_DROPPED_SHARE = 4 * 1024 * 1024, 1 / 256
"""`drop_end` ignores the time until it has dropped this much, and this fraction of the unused bytes.
A chunk may write the whole list of free pages, 1/1024 of their size, so a smaller one may gain nothing."""
_COST_OF_A_CHUNK = 4
"""Write amplification of an incremental vacuum: it writes the moved pages and those that point to
them."""
_SCARCE = 4
"""Disk space is low if it is less than this multiple of the database's unused space."""


def require_version(version: tuple[int, ...] = sqlite3.sqlite_version_info) -> None:
    """Check the version of SQLite. Raises: StorageError if it is too old."""
    if version < _OLDEST_SQLITE:
        actual, required = (".".join(map(str, parts)) for parts in (version, _OLDEST_SQLITE))
        raise StorageError(
            f"this Python has SQLite {actual}, and {required} or newer is needed: install a newer SQLite"
        )


def endless_slice() -> Callable[[], bool]:
    return lambda: False


def shrink(path: Path, new_slice: NewSlice) -> bool:
    """Shrink a database if disk space is low. There must be no concurrent writer.

    The WAL is truncated first: that needs no space, and may be the only step possible on a full
    disk. Raises: DiskFullError, StorageError.
    """
    with (
        storing(path),
        closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, timeout=_READERS_S)) as connection,
    ):
        connection.isolation_level = None

        def checkpoint(mode: str) -> None:
            connection.execute(f"PRAGMA wal_checkpoint({mode})").close()

        # An empty WAL is left alone: truncating it would make every reader load all its pages again.
        wal = Path(f"{path}-wal")
        if exists(wal) and wal.stat().st_size:
            checkpoint("TRUNCATE")
        return reclaim(connection, path, checkpoint, new_slice)


def drop_end(path: Path, minimum: int, new_slice: NewSlice) -> int:
    """Drop free pages at the end of a database, so that a checkpoint need not grow the file for
    them. This is for a disk too full to checkpoint. There must be no concurrent writer.

    Live pages are moved forward, which writes them to the WAL. So nothing is gained if the end is
    in use, and a retry pays only after half of the remaining data is deleted. Do nothing if fewer
    than `minimum` bytes are unused. Return the `minimum` for the next call, or 0 if space was
    gained. Raises: DiskFullError, StorageError.
    """
    wal = Path(f"{path}-wal")
    with storing(path), closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True)) as connection:
        connection.isolation_level = None
        connection.execute("PRAGMA wal_autocheckpoint = 0").close()
        connection.execute("PRAGMA cache_spill = OFF").close()  # otherwise dropped pages are written too
        used, unused = _sizes(connection)
        # Dropping all free pages at once writes at most the live ones, which fits even on a nearly
        # full disk.
        free = _MAX_CHUNK * _COST_OF_A_CHUNK if used < unused else 0
        room = free or free_bytes(path.parent) > _MIN_CHUNK * _COST_OF_A_CHUNK
        if unused < max(minimum, _MIN_CHUNK) or not room or not _is_incremental(connection):
            return max(minimum, _MIN_CHUNK)
        written = wal.stat().st_size
        run(connection, free, new_slice, max(_MIN_DROPPED_BYTES, int(unused * _MIN_DROPPED_SHARE)))
        gained = used + unused - sum(_sizes(connection)) - (wal.stat().st_size - written)
        return 0 if gained > 0 else unused + used // 2


def reclaim(connection: sqlite3.Connection, path: Path, checkpoint: Callable[[str], None], new_slice: NewSlice) -> bool:
    """Shrink the database if disk space is low. Return whether another chunk is due."""
    with storing(path):
        if not is_due(connection, path.parent):
            return False
        _, unused = _sizes(connection)
    checkpoint("RESTART")
    with suppress(DiskFullError), storing(path):  # another program may have taken the space
        run(connection, free_bytes(path.parent), new_slice)
    checkpoint("TRUNCATE")  # otherwise the WAL would occupy the rest of the disk
    with storing(path):
        return _sizes(connection)[1] < unused and is_due(connection, path.parent)


def is_due(connection: sqlite3.Connection, directory: Path) -> bool:
    """Return whether disk space is low but still suffices for a vacuum.

    A full VACUUM needs up to two copies of the live data: one in the WAL, and a temporary one.
    Raises: SQLite and OS errors.
    """
    used, unused = _sizes(connection)
    free = free_bytes(directory)
    copies = 1 if used <= _MAX_IN_MEMORY else 2
    needed = _MIN_CHUNK * _COST_OF_A_CHUNK if _is_incremental(connection) else copies * used
    return needed < free < _SCARCE * unused


def run(connection: sqlite3.Connection, free: int, new_slice: NewSlice, minimum: int = 0) -> None:
    """Shrink the file by one chunk. It is limited by `free`, the free disk space, and beyond
    `minimum` bytes by a time slice."""
    if _is_incremental(connection):
        size = max(_MIN_CHUNK, min(_MAX_CHUNK, free // _COST_OF_A_CHUNK))
        _drop_pages(connection, min(size, _sizes(connection)[1]), minimum, new_slice())
        return
    in_memory = _sizes(connection)[0] <= _MAX_IN_MEMORY  # a large temporary copy becomes a file
    connection.execute(f"PRAGMA temp_store = {'MEMORY' if in_memory else 'FILE'}")
    enable_incremental(connection)
    try:
        connection.execute("VACUUM")
    finally:
        connection.execute("PRAGMA temp_store = MEMORY")


def _drop_pages(connection: sqlite3.Connection, size: int, minimum: int, enough: Callable[[], bool]) -> None:
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    pages = size // page_bytes
    connection.execute("BEGIN IMMEDIATE")
    with connection:
        for dropped in range(1, pages + 1):
            # A statement for several pages has a result row without columns for each, and Python fetches only one.
            connection.execute("PRAGMA incremental_vacuum(1)").fetchall()
            if dropped * page_bytes >= minimum and enough():
                break


def enable_incremental(connection: sqlite3.Connection) -> None:
    """Enable incremental vacuum for the copy that the next VACUUM makes."""
    if not _is_incremental(connection):
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # on an incremental file this would be a write


def _is_incremental(connection: sqlite3.Connection) -> bool:
    """Return whether the file supports incremental vacuum. Files from older versions don't."""
    return bool(connection.execute("PRAGMA auto_vacuum").fetchone()[0] == _INCREMENTAL)


def _sizes(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the bytes in use and the unused bytes."""
    page_bytes, pages, unused = (
        connection.execute(f"PRAGMA {number}").fetchone()[0] for number in ("page_size", "page_count", "freelist_count")
    )
    return (pages - unused) * page_bytes, unused * page_bytes
