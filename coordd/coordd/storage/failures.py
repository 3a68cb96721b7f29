"""Translates OS and SQLite errors into `coordd.errors`. Every message names the path.

    with storing(path):
        path.write_bytes(content)  # ENOSPC becomes DiskFullError, EACCES becomes StorageError, ...

A full disk has its own error, because it is the only retryable failure. A failed fsync is never
retried: the kernel may have dropped the dirty pages, and would report success the second time.
"""

import errno
import os
import sqlite3
import tempfile
from pathlib import Path

from coordd.errors import CoorddError, DamagedError, DiskFullError, InUseError, StorageError
from coordd.processes.data_dir import read_only_message
from coordd.processes.sqlite_errors import Failure, classify

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
RESTORE = "restore it, or, if other servers have the data, rejoin this one with an empty data directory"
"""Advice for a corrupt file. It allows for this server being the only or the last one of its
cluster."""
_PROBE_BYTES = 64 << 20
"""Larger than a failed write, whose space the file system may have released again."""


class storing:  # noqa: N801  # reads as a verb: with storing(path)
    """Convert the errors of a block that works on `path`. Raises: DiskFullError, DamagedError,
    InUseError, StorageError."""

    __slots__ = ("_path",)

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if isinstance(error, sqlite3.Error):
            raise _from_sqlite_error(error, self._path) from error
        if isinstance(error, UnicodeDecodeError):  # SQLite's error about a damaged schema may quote invalid UTF-8
            raise DamagedError(f"{self._path} is damaged ({error})") from error
        if isinstance(error, OSError):
            raise from_os_error(error, self._path) from error


def lacks_descriptor(error: BaseException) -> bool:
    """Return whether the error means that file descriptors are exhausted. The call then had no
    effect and may be retried.

    SQLite only reports that it can't open a file. For an existing file owned by this user, that
    implies descriptor exhaustion.
    """
    cause = error.__cause__
    return getattr(cause, "errno", 0) in (errno.EMFILE, errno.ENFILE) or classify(cause) is Failure.CANT_OPEN


def lacks_space(error: BaseException) -> bool:
    """Return whether a full disk caused the error, even if only a new process may retry."""
    cause = error.__cause__
    is_caused = isinstance(cause, DiskFullError) or classify(cause) is Failure.FULL
    return isinstance(error, DiskFullError) or (is_caused and not isinstance(error, DamagedError))


def lacks_memory(error: BaseException) -> bool:
    """Return whether a failed allocation caused the error."""
    return isinstance(error.__cause__, MemoryError) or classify(error.__cause__) is Failure.NO_MEMORY


def exceeds_quota(error: BaseException, directory: Path) -> bool:
    """Return whether a disk quota caused an I/O error of SQLite in this directory. SQLite hides the
    errno, so this allocates a temporary file there."""
    if classify(error.__cause__) is not Failure.IO:
        return False
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            os.posix_fallocate(probe.fileno(), 0, _PROBE_BYTES)
    except OSError as refusal:
        return refusal.errno == errno.EDQUOT
    return False


def sync_file(descriptor: int, path: Path, data_only: bool = True) -> None:
    """Sync an open file. Raises: StorageError, even on a full disk, because written data may have
    been lost."""
    try:
        (os.fdatasync if data_only else os.fsync)(descriptor)
    except OSError as error:
        raise StorageError(f"{path} can't be made durable ({error.strerror}): check the disk, then restart") from error


def from_os_error(error: OSError, path: Path) -> CoorddError:
    """Return the error that `storing` raises for an error of the operating system."""
    if error.errno in NO_SPACE:
        return DiskFullError(f"no space left for {path}: free some on its disk")
    if error.errno == errno.EROFS:
        return StorageError(read_only_message(path))
    if error.errno in (errno.EACCES, errno.EPERM):
        return StorageError(f"{path} is not accessible to user id {os.geteuid()}: change its owner or permissions")
    return StorageError(f"{path} can't be used ({error.strerror or error}): check the disk and the path")


def _from_sqlite_error(error: sqlite3.Error, path: Path) -> CoorddError:
    name = getattr(error, "sqlite_errorname", "") or type(error).__name__
    failure = classify(error)
    if failure is Failure.FULL:
        return DiskFullError(f"no space left for {path}: free some on its disk")
    if failure is Failure.CORRUPT:
        return DamagedError(f"{path} is damaged ({name}: {error})")
    if failure is Failure.BUSY:
        return InUseError(f"{path} is open in another program: close it there")
    if failure in (Failure.DENIED, Failure.READ_ONLY, Failure.CANT_OPEN):
        return StorageError(f"{path} can't be opened for writing by user id {os.geteuid()} ({name}): check permissions")
    return StorageError(f"{path} can't be used ({name}: {error}): check the disk, then restart")
