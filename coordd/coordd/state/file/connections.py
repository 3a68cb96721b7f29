"""Opens connections to a state file, and translates SQLite errors to `coordd.errors`.

A full disk is the only error that the server may wait out. After a failed fsync the kernel may have
dropped the dirty pages, and a retry would falsely report success.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from coordd.errors import CoorddError, DamagedError, DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.processes.sqlite_errors import Failure, classify

FAILURES = (sqlite3.Error, UnicodeDecodeError, msgspec.MsgspecError)
"""Errors from reading or writing rows. UnicodeDecodeError comes from SQLite's message about a
corrupt schema, and MsgspecError from corrupt JSON."""
GARBLED = (*FAILURES, KeyError, TypeError, ValueError)
"""Errors of a damaged file, including those that follow from missing rows and wrong values."""
LASTING = (CoorddError, sqlite3.Error, UnicodeDecodeError, MemoryError)
"""Errors that affect more than the current command. Any other exception is a bug in coordd."""
_BUSY_S = 5.0
_LOST = (Failure.CORRUPT, Failure.BAD_STATEMENT, Failure.UNREADABLE, Failure.NOT_SQLITE)
"""Failures that show, while a file is opened, that it holds no usable state."""


class DamagedStateError(DamagedError):
    """The state file is damaged. Unlike a damaged log, the next start replaces it if there is another voter."""


def storage_error(error: Exception, what: str = "the replicated state", done: str = "written") -> StorageError:
    """Translate `error`. After DiskFullError nothing was changed; after any other error the state
    is unusable."""
    failure = classify(error)
    if failure is Failure.FULL:
        return DiskFullError(f"no space left for {what}: free some, nothing was changed")
    # An error without a result code comes from Python's module, not from SQLite: a string is not valid
    # UTF-8.
    undecodable = not isinstance(error, sqlite3.Error) or (failure is Failure.NOT_SQLITE and "decode" in str(error))
    # All statements fit the schema, so a missing table or column means that the file is damaged.
    garbled = done == "read" and failure is Failure.BAD_STATEMENT
    if undecodable or garbled or failure is Failure.CORRUPT:
        return DamagedStateError(
            f"{what} is damaged ({error}): restart the server, which then fetches it from another one"
        )
    return StorageError(f"{what} can't be {done} ({error}): check the disk, then restart")


def has_content(path: str) -> bool:
    return exists(Path(path)) and Path(path).stat().st_size > 0


def connect_to_read(path: str) -> sqlite3.Connection:
    try:
        uri = f"{Path(path).absolute().as_uri()}?mode=ro"
        return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
    except sqlite3.Error as error:
        raise StorageError(f"{path} can't be opened: {error}") from error


def connect(path: str, cache_mib: int) -> sqlite3.Connection:
    try:
        # The connection may be opened in one thread and handed to another, which then uses it
        # alone.
        connection = sqlite3.connect(path, isolation_level=None, timeout=_BUSY_S, check_same_thread=False)
    except sqlite3.Error as error:
        raise StorageError(f"{path} can't be opened: {error}") from error
    with closed_on_error(path, connection):
        (mode,) = connection.execute("PRAGMA journal_mode").fetchone()
        if mode == "delete":
            # The file is new or was just received. Only its first sector changes now, atomically,
            # so no journal is needed. A journal left by a kill would block readers, and one that
            # reappears after a power failure would undo later writes.
            connection.execute("PRAGMA journal_mode = OFF")
            if not connection.execute("PRAGMA auto_vacuum").fetchone()[0]:
                # With this, a new file can release single pages (`free_pages.py`). An existing
                # file stays as it is.
                connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal" and path != ":memory:":
            raise StorageError(f"{path} can't be used: its file system does not allow SQLite's write-ahead log")
        connection.execute("PRAGMA synchronous = NORMAL")
        # A large sort may outgrow the page cache of a temporary table. If the temporary directory
        # were missing or full, every server would stop at the same entry.
        connection.execute("PRAGMA temp_store = MEMORY")
        # Some builds of SQLite overwrite deleted data with zeros. That needs room for the changed
        # pages, which a full disk does not have.
        connection.execute("PRAGMA secure_delete = OFF")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute(f"PRAGMA cache_size = -{cache_mib * 1024}")
        connection.execute("PRAGMA journal_size_limit = -1")  # see `checkpoint.shrink_wal`
    return connection


@contextmanager
def opened_to_read(path: str) -> Iterator[sqlite3.Connection]:
    """Open a state file without changing it or its write-ahead log: damaged files stay as evidence.
    Only a transaction that was begun with a rollback journal and never finished is undone."""
    if exists(Path(path + "-journal")):
        undo_journal(path)
    beside = [side for suffix in ("-wal", "-shm") if not exists(side := Path(path + suffix))]
    try:
        connection = connect_to_read(path)
        with closed_on_error(path, connection):
            yield connection
        connection.close()
    except BaseException:
        for side in beside:  # a reader creates these files, and leaves them behind empty
            side.unlink(missing_ok=True)
        raise


@contextmanager
def closed_on_error(path: str, connection: sqlite3.Connection) -> Iterator[None]:
    """Close the connection if the block raises. Errors of SQLite become those of `coordd.errors`."""
    try:
        yield
    except GARBLED as error:
        connection.close()
        failure = classify(error)
        if failure is Failure.FULL:
            raise storage_error(error, path) from error
        if failure in _LOST:
            raise DamagedStateError(f"{path} can't be read as replicated state: {error}") from error
        raise StorageError(f"{path} can't be opened: {error}") from error
    except BaseException:
        connection.close()
        raise


def undo_journal(path: str) -> None:
    """Let SQLite roll back an unfinished transaction. A read-only connection may not do that."""
    connection = sqlite3.connect(path, isolation_level=None, timeout=_BUSY_S)
    with closed_on_error(path, connection):
        connection.execute("SELECT 1 FROM sqlite_schema").fetchone()
    connection.close()
