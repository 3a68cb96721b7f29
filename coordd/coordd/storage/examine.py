"""Verifies the log files before SQLite can modify them.

Opening a database for writing checkpoints its write-ahead log (WAL), and may truncate or delete it.
After corruption the WAL may be the only evidence. So the files are first verified here, and a
corrupt log is rejected with every file unchanged.

- After a clean shutdown there is no WAL. raft.db is then read with `immutable=1`, so that SQLite
  neither locks it nor creates files next to it.
- After a crash, raft.db and its WAL are copied to the system's temporary directory. SQLite recovers
  the copy, and the journal is replayed into it. This reads and writes the whole log once.
"""

import errno
import os
import shutil
import sqlite3
import struct
import tempfile
from pathlib import Path

from coordd.errors import CoorddError, DamagedError, DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.processes.sqlite_errors import Failure, classify
from coordd.storage.failures import RESTORE, from_os_error, storing
from coordd.storage.high_water import Mark, read_mark
from coordd.storage.journal import JOURNAL, Records, read_journal
from coordd.storage.log_schema import APPLICATION_ID, VERSION, connect
from coordd.storage.recovery import Verdict, verify_log
from coordd.storage.replay import replay
from coordd.storage.wal import WalHeader, read_header

DATABASE = "raft.db"
WAL = "raft.db-wal"
HIGH_WATER = "high_water"
STAGING = "restoring"
"""The subdirectory in which an offline restore builds the files (`staging.py`)."""
_ROLLBACK = "raft.db-journal"

_HEADER_BYTES = 100
_MAGIC = b"SQLite format 3\0"
_IN_WAL_MODE = b"\2\2"
_SYSTEM_ERRORS = (Failure.IO, Failure.UNREADABLE, Failure.FULL, Failure.CANT_OPEN, Failure.NO_MEMORY, Failure.DENIED)


def examine(directory: Path, used: bool, tail_bytes: int) -> tuple[Mark, Verdict] | None:
    """Verify the log in `directory` without modifying it. Return its high-water mark and the
    verdict, or None if there is no log yet.

    A directory with an identity (`used`) must have a log. `tail_bytes` limits the log tail in the
    verdict. Raises: DamagedError, StorageError.
    """
    database = directory / DATABASE
    mark = read_mark(directory / HIGH_WATER)
    with storing(database):
        size = database.stat().st_size if exists(database) else -1
        stray = exists(directory / _ROLLBACK)
        is_restoring = (size == 0 or (size > 0 and not used)) and exists(directory / STAGING)
    if is_restoring:
        raise DamagedError(f"the restore into {directory} was interrupted: repeat its command")
    if size <= 0:
        if used or mark is not None or size == 0:
            promise = f", but high_water promises {mark.last} entries" if mark else ""
            raise DamagedError(f"{database} is {'missing' if size < 0 else 'empty'}{promise}: {RESTORE}")
        return None
    if stray:
        raise DamagedError(
            f"{directory / _ROLLBACK} should not exist: another program wrote to raft.db; restore the directory"
        )
    if mark is None:
        if used:
            raise DamagedError(
                f"{directory / HIGH_WATER} is missing or damaged: without it, it is unknown whether {database} is complete;"
                f" {RESTORE}"
            )
        mark = Mark()
    mark, verdict = _examine_database(directory, mark, tail_bytes)
    if not used and (verdict.stored_last or verdict.stored_hard_state.term):
        raise DamagedError(f"{directory / 'identity.json'} is missing, but {database} is in use: restore it")
    return mark, verdict


def has_entries(directory: Path) -> bool:
    """Return whether the log in `directory` has ever had an entry. This opens no database, so it is
    safe while the server runs. Raises: DamagedError, StorageError."""
    mark = read_mark(directory / HIGH_WATER) or Mark()
    return mark.last > 0 or any(record.last > 0 for record in read_journal(directory / JOURNAL, mark).intact)


def _examine_database(directory: Path, mark: Mark, tail_bytes: int) -> tuple[Mark, Verdict]:
    database = directory / DATABASE
    page_size = _check_header(database)
    records = read_journal(directory / JOURNAL, mark)
    wal = read_header(directory / WAL)
    if wal.header is WalHeader.VALID and wal.page_size != page_size:
        raise DamagedError(f"{directory / WAL} is damaged (page size {wal.page_size}, the database has {page_size})")
    if wal.header is WalHeader.VALID:
        mark, verdict = _verify_copy(directory, (DATABASE, WAL), mark, records, tail_bytes)
    elif records.newest:  # the WAL is absent or damaged, so SQLite would ignore it
        mark, verdict = _verify_copy(directory, (DATABASE,), mark, records, tail_bytes)
    else:
        mark, verdict = _verify_file(database, database, "mode=ro&immutable=1", mark, records, tail_bytes)
    if wal.header is WalHeader.DAMAGED and verdict.recovered.forgot:
        raise DamagedError(
            f"{directory / WAL} is damaged (no valid header), and with it entries"
            f" {verdict.recovered.tail.last + 1} to {mark.last} are lost:"
            f" {RESTORE}"
        )
    return mark, verdict


def _check_header(database: Path) -> int:
    """Return the page size. Raises: DamagedError if the file is not a SQLite database in WAL mode."""
    with storing(database), database.open("rb") as file:
        header = file.read(_HEADER_BYTES)
    page_size = int.from_bytes(header[16:18], "big")
    page_size = 65536 if page_size == 1 else page_size
    well_formed = len(header) == _HEADER_BYTES and page_size >= 512 and page_size & (page_size - 1) == 0
    if not well_formed or not header.startswith(_MAGIC) or header[18:20] != _IN_WAL_MODE:
        raise DamagedError(f"{database} is damaged (its header is not that of a database in WAL mode)")
    return page_size


def _verify_copy(
    directory: Path, names: tuple[str, ...], mark: Mark, records: Records, tail_bytes: int
) -> tuple[Mark, Verdict]:
    try:
        scratch = _temporary_directory(directory)
    except OSError as error:
        raise _copy_error(directory, names, from_os_error(error, _temporary_parent())) from error
    with scratch as temporary:
        copy = Path(temporary) / DATABASE
        for name in names:
            try:
                shutil.copyfile(directory / name, copy.with_name(name))
            except OSError as error:
                if error.errno == errno.EIO:
                    raise from_os_error(error, directory / name) from error
                raise _copy_error(directory, names, from_os_error(error, copy)) from error
        try:
            return _verify_file(copy, directory / DATABASE, "mode=rw", mark, records, tail_bytes)
        except DiskFullError as error:
            raise _copy_error(directory, names, error) from error


def _copy_error(directory: Path, names: tuple[str, ...], error: CoorddError) -> StorageError:
    size = sum((directory / name).stat().st_size for name in names)
    kind = DiskFullError if isinstance(error, DiskFullError) else StorageError
    return kind(
        f"{directory / DATABASE} must be verified after a crash, but {_temporary_parent()} lacks space or"
        f" permissions: free {size} bytes there or set TMPDIR ({error})"
    )


def _temporary_directory(directory: Path) -> tempfile.TemporaryDirectory[str]:
    """Create a temporary directory for the copy. Delete any left by a killed process, since each is
    as large as the log."""
    with storing(directory):
        stat = directory.stat()
    prefix = f"coordd-{stat.st_dev}-{stat.st_ino}-"
    parent = _temporary_parent()
    for leftover in parent.glob(prefix + "*"):
        shutil.rmtree(leftover, ignore_errors=True)
    return tempfile.TemporaryDirectory(prefix=prefix, dir=parent)


def _temporary_parent() -> Path:
    """Return the system's temporary directory. If none is writable, return the preferred one, so that
    using it fails with the real reason."""
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError:
        return Path(os.environ.get("TMPDIR") or "/tmp")  # noqa: S108  only as the parent of a private directory


def _verify_file(
    readable: Path, database: Path, options: str, mark: Mark, records: Records, tail_bytes: int
) -> tuple[Mark, Verdict]:
    """Verify the file `readable`, which no other program writes. Errors name `database` instead."""
    with storing(database):
        connection = connect(readable, options)
        try:
            application = connection.execute("PRAGMA application_id").fetchone()[0]
            version = connection.execute("PRAGMA user_version").fetchone()[0]
            if application != APPLICATION_ID:
                raise DamagedError(f"{database} is damaged (it is not a coordd log)")
            if version != VERSION:
                raise StorageError(f"{database} has format {version}, this program knows {VERSION}: upgrade coordd")
            if records.newest:
                connection.execute("PRAGMA synchronous=OFF")  # a copy need not be durable
                connection.execute("BEGIN")
                mark = replay(connection, database, mark, records)
                connection.execute("COMMIT")
            return mark, verify_log(connection, database, mark, tail_bytes)
        except (sqlite3.Error, struct.error, TypeError, ValueError, OverflowError) as error:
            if classify(error) in _SYSTEM_ERRORS:
                raise
            raise DamagedError(f"{database} is damaged ({error})") from error  # rows that our schema forbids
        finally:
            connection.close()
