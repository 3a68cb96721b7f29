"""The physical layout of a state file, and the conversion of files that have an earlier one.

A WITHOUT ROWID table is one B-tree of whole rows, which SQLite advises only for rows below a
twentieth of a page. Keys and their history have larger rows, so they are rowid tables
(`Facts.has_rowid`): new rows are appended, and only the small entries of the indexes are written in
random order. Files up to coordd 0.3 have no rowid tables, and those from before feature level 7
can't return their free pages either.

The layout is local to a file. Columns, digests and `SCHEMA_VERSION` don't depend on it, and every
version serves either layout.

A conversion writes a copy, verifies and syncs it, and renames it over the file. Until then the rows
of the file are untouched, so a crash or a full disk loses nothing.
"""

import hashlib
import math
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from coordd.errors import StorageError
from coordd.processes.file_access import exists
from coordd.processes.files import copy_acl, replacing, sync_directory
from coordd.processes.free_space import free_bytes
from coordd.processes.sqlite_errors import Failure, classify
from coordd.state.file import free_pages
from coordd.state.file.connections import GARBLED
from coordd.state.limits import Limits
from coordd.state.rows import Rows

_CACHE_KIB = 64 << 10
_SPARE_BYTES = 64 << 20
"""Disk space that a conversion leaves free, for the Raft log of a running server."""
_SYNC_BYTES, _SYNC_STEPS = 8 << 20, 2_000
"""The copy is synced as it grows, or a sync of the Raft log might have to wait for all of it."""


def is_outdated(connection: sqlite3.Connection) -> bool:
    sql = "SELECT 1 FROM pragma_table_list('kv') WHERE schema = 'main' AND wr"
    return connection.execute(sql).fetchone() is not None


def lack_of_space(connection: sqlite3.Connection, path: str) -> str:
    """Return why the disk is too small for a conversion, or "". Raises: StorageError."""
    try:
        free = free_bytes(Path(path).parent)
    except OSError as error:
        return str(error)
    used = free_pages.usage(connection).used
    # The copy is usually smaller than the file. With small values the new index makes it larger.
    missing = used * 5 // 4 + min(used, _SPARE_BYTES) - free
    return f"the conversion needs {math.ceil(missing / (1 << 20))} MiB more disk space" if missing > 0 else ""


def convert(path: str, verify: Callable[[str], None]) -> str:
    """Replace a file by a copy in the current layout, and return "". This process must not have it open.

    If another program has the file open, or the copy can't be written or fails `verify`, keep the
    file and return the reason. Raises: StorageError if the directory can't be synced.
    """
    source = Path(path)
    # After a crash, every version deletes a file with such a name (`storage/snapshot_store.py`).
    copy = source.with_name(f"snapshot-{hashlib.blake2b(os.fsencode(source.name), digest_size=16).hexdigest()}.db")
    try:
        with replacing(source, copy):
            copy.unlink(missing_ok=True)
            _close_wal(source)
            _write_copy(source, copy)
            verify(str(copy))
            _close_wal(source)
            sync_directory(source.parent)  # the deleted log must not reappear beside the copy
    except (OSError, StorageError, *GARBLED) as error:
        return str(error)
    try:  # otherwise a power cut could bring back the old file, beside the log of the new one
        sync_directory(source.parent)
    except OSError as error:
        raise StorageError(f"{source.parent} can't be synced ({error}): check the disk, then restart") from error
    return ""


def _close_wal(source: Path) -> None:
    """Move the write-ahead log into the file, and delete it. Only the last connection does that when it
    closes. Raises: StorageError."""
    with closing(sqlite3.connect(source, isolation_level=None)) as connection:
        connection.execute("PRAGMA user_version").fetchone()
    if exists(Path(f"{source}-wal")):
        raise StorageError("another program has the file open, or the disk is full")


def _write_copy(source: Path, copy: Path) -> None:
    status = source.stat()
    descriptor = os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, status.st_mode & 0o777)
    try:
        copy_acl(source, descriptor)
        if os.geteuid() == 0:  # as SQLite does for its own files
            os.fchown(descriptor, status.st_uid, status.st_gid)
        with closing(sqlite3.connect(copy.absolute().as_uri(), uri=True, isolation_level=None)) as connection:
            connection.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA auto_vacuum = INCREMENTAL;"
                f"PRAGMA secure_delete = OFF; PRAGMA temp_store = MEMORY; PRAGMA cache_size = -{_CACHE_KIB}"
            )
            rows = Rows(connection, Limits())
            rows.create_missing()  # with indexes: building one afterwards would sort it in memory
            connection.execute("ATTACH ? AS old", (f"{source.absolute().as_uri()}?mode=ro",))
            with _syncing(connection, descriptor):
                _copy_tables(rows)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _copy_tables(rows: Rows) -> None:
    """Copy every table of the attached file, including those that a later version has added."""
    connection, known = rows.connection, {"digests", *(table.name for table in rows.tables)}
    tables = connection.execute("SELECT name, sql FROM old.sqlite_schema WHERE type = 'table'").fetchall()
    connection.execute("BEGIN")
    for name, sql in tables:
        if name.startswith("sqlite_"):  # statistics from ANALYZE
            continue
        if name.lower() not in known:
            connection.execute(sql)
        quoted = '"' + name.replace('"', '""') + '"'
        verb = "REPLACE" if name == "digests" else "INSERT"
        connection.execute(f"{verb} INTO main.{quoted} SELECT * FROM old.{quoted}")  # noqa: S608  names of the schema
    connection.execute("COMMIT")


@contextmanager
def _syncing(connection: sqlite3.Connection, descriptor: int) -> Iterator[None]:
    """Sync the file as the statements of the block make it grow. Raises: OSError."""
    synced, failures = 0, list[OSError]()

    def sync() -> bool:
        nonlocal synced
        try:
            if (size := os.fstat(descriptor).st_size) - synced >= _SYNC_BYTES:
                os.fsync(descriptor)
                synced = size
        except OSError as error:
            failures.append(error)
        return bool(failures)

    connection.set_progress_handler(sync, _SYNC_STEPS)
    try:
        yield
    except sqlite3.OperationalError as error:
        if classify(error) is not Failure.INTERRUPTED:
            raise
        # Ctrl-C raises inside the progress handler, and `sqlite3` discards that exception.
        raise (failures[0] if failures else KeyboardInterrupt()) from error
