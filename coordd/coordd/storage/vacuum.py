"""Returns the unused space of a database to the disk, but only if the disk needs it.

When rows are deleted, SQLite keeps their pages and fills them again, which is cheaper than
shortening the file. Databases are shortened in portions (`incremental_vacuum`). Those that an
earlier version of coordd has created are copied as a whole (`VACUUM`).
"""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from coordd.errors import DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.storage.failures import storing

_OLDEST_SQLITE = (3, 37, 0)
"""The first version with STRICT tables."""
_MAX_IN_MEMORY = 64 * 1024 * 1024

_READERS_SECONDS = 0.5
"""How long `shrink` waits for readers to finish."""
_INCREMENTAL = 2
"""The answer of `PRAGMA auto_vacuum` if a file can be shortened in portions."""
_MIN_CHUNK, _MAX_CHUNK = 128 * 1024, 64 * 1024 * 1024
"""Limits of the bytes by which a file is shortened at once."""
_COST_OF_A_CHUNK = 4
"""Shortening a file may write this many times the size of the portion: the pages that move, and
those that point to them."""
_SCARCE = 4
"""The disk needs space if it has less free than this many times the unused space of the database."""


def require_version(version: tuple[int, ...] = sqlite3.sqlite_version_info) -> None:
    """Check the version of SQLite. Raises: StorageError if it is too old."""
    if version < _OLDEST_SQLITE:
        found, wanted = (".".join(map(str, each)) for each in (version, _OLDEST_SQLITE))
        raise StorageError(f"this Python has SQLite {found}, and {wanted} or newer is needed: install a newer SQLite")


def shrink(path: Path) -> bool:
    """Shorten a database to which nobody writes meanwhile, if the disk needs it. First the
    write-ahead log is emptied. That needs no space, and on a full disk nothing else may work
    before. Raises: DiskFullError, StorageError."""
    with (
        storing(path),
        closing(
            sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, timeout=_READERS_SECONDS)
        ) as connection,
    ):
        connection.isolation_level = None

        def checkpoint(mode: str) -> None:
            connection.execute(f"PRAGMA wal_checkpoint({mode})").close()

        # An empty WAL is left alone: truncating it would make every reader load all its pages again.
        wal = Path(f"{path}-wal")
        if exists(wal) and wal.stat().st_size:
            checkpoint("TRUNCATE")
        return give_back(connection, path, checkpoint)


def drop_end(path: Path, minimum: int) -> int:
    """Drop unused pages at the end of a database, so that its file need not grow to hold them. This
    is for a disk on which the write-ahead log can't be moved into the file. Nobody may write
    meanwhile.

    Pages in use are moved forward, and written to the log for that. So nothing is gained if the end
    is in use, and the next attempt is only worth it once half of the rest was deleted. Nothing is
    done if less than `minimum` bytes are unused. Returns the `minimum` for the next call, or 0 if
    something was gained. Raises: DiskFullError, StorageError.
    """
    wal = Path(f"{path}-wal")
    with storing(path), closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True)) as connection:
        connection.isolation_level = None
        connection.execute("PRAGMA wal_autocheckpoint = 0").close()
        connection.execute("PRAGMA cache_spill = OFF").close()  # otherwise dropped pages are written too
        used, unused = _sizes(connection)
        # If all unused pages go at once, at most those in use are written. That fits where little is left of the disk.
        free = _MAX_CHUNK * _COST_OF_A_CHUNK if used < unused else 0
        room = free or _free(path.parent) > _MIN_CHUNK * _COST_OF_A_CHUNK
        if unused < max(minimum, _MIN_CHUNK) or not room or not _is_in_chunks(connection):
            return max(minimum, _MIN_CHUNK)
        written = wal.stat().st_size
        run(connection, free)
        gained = used + unused - sum(_sizes(connection)) - (wal.stat().st_size - written)
        return 0 if gained > 0 else unused + used // 2


def give_back(connection: sqlite3.Connection, path: Path, checkpoint: Callable[[str], None]) -> bool:
    """Shorten the database if the disk needs space. Returns whether another portion is due."""
    with storing(path):
        if not is_due(connection, path.parent):
            return False
    checkpoint("RESTART")
    with suppress(DiskFullError), storing(path):  # another program may have taken the space
        run(connection, _free(path.parent))
    checkpoint("TRUNCATE")  # otherwise the WAL would occupy the rest of the disk
    with storing(path):
        return _is_in_chunks(connection) and is_due(connection, path.parent)


def is_due(connection: sqlite3.Connection, directory: Path) -> bool:
    """Return whether the disk needs the unused space of the database, and still has room for the
    work. A full VACUUM needs room for up to two copies of all that is in use: one in the
    write-ahead log, and a temporary one. Raises: what SQLite and the file system raise."""
    used, unused = _sizes(connection)
    free = _free(directory)
    copies = 1 if used <= _MAX_IN_MEMORY else 2
    needed = _MIN_CHUNK * _COST_OF_A_CHUNK if _is_in_chunks(connection) else copies * used
    return needed < free < _SCARCE * unused


def run(connection: sqlite3.Connection, free: int = 0) -> None:
    """Shorten the file. The free space of the disk (`free`) limits the size of a portion."""
    if _is_in_chunks(connection):
        size = max(_MIN_CHUNK, min(_MAX_CHUNK, free // _COST_OF_A_CHUNK))
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
        # Each freed page is a result row without columns. `execute` would fetch only the first one, and free one page.
        connection.executescript(f"PRAGMA incremental_vacuum({size // page_bytes})")
        return
    in_memory = _sizes(connection)[0] <= _MAX_IN_MEMORY  # a large temporary copy becomes a file
    connection.execute(f"PRAGMA temp_store = {'MEMORY' if in_memory else 'FILE'}")
    prefer_chunks(connection)
    try:
        connection.execute("VACUUM")
    finally:
        connection.execute("PRAGMA temp_store = MEMORY")


def prefer_chunks(connection: sqlite3.Connection) -> None:
    """Let the copy that a VACUUM makes be one that can be shortened in portions."""
    if not _is_in_chunks(connection):
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # on a file in portions this would write


def _is_in_chunks(connection: sqlite3.Connection) -> bool:
    """Return whether the file can be shortened in portions, unlike those of an earlier version."""
    return bool(connection.execute("PRAGMA auto_vacuum").fetchone()[0] == _INCREMENTAL)


def _free(directory: Path) -> int:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize


def _sizes(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the bytes in use and the unused bytes."""
    page_bytes, pages, unused = (
        connection.execute(f"PRAGMA {number}").fetchone()[0] for number in ("page_size", "page_count", "freelist_count")
    )
    return (pages - unused) * page_bytes, unused * page_bytes
