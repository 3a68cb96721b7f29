"""Durable writes of small files, and the lock and disk reserve of their directory."""

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from coordd import limits
from coordd.errors import DiskFullError, InUseError, StorageError
from coordd.limits.reader import TooLargeError, read_file
from coordd.processes.data_dir import AGENT, make_private, read_only_message
from coordd.processes.files import sync_directory, write_atomically

RESERVE_FILE = "disk-reserve"
_BLOCK_BYTES = 4096
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


class DirectoryLock:
    """An exclusive lock on a directory, held until `close` or process exit. Raises: InUseError if
    another process holds it, StorageError if the directory is unusable."""

    def __init__(self, directory: Path) -> None:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            make_private(directory, AGENT)
            self._fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno == errno.EROFS:
                raise StorageError(read_only_message(directory)) from error
            kind = DiskFullError if error.errno in _NO_SPACE else StorageError
            raise kind(f"data directory {directory} can't be used: {_reason(error)}") from error
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._fd)
            raise InUseError(f"data directory {directory} belongs to another running agent") from error

    def close(self) -> None:
        os.close(self._fd)


def read_small(path: Path) -> bytes | None:
    """Return a file's content, or None if there is none. Raises: StorageError."""
    try:
        return read_file(path, limits.AGENT_STATE_FILE)
    except FileNotFoundError:
        return None
    except TooLargeError as error:
        raise StorageError(f"{path}: {error}; it was not written by an agent") from error
    except OSError as error:
        raise StorageError(f"{path} can't be read: {_reason(error)}") from error


def write_durably(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably.

    This blocks, so the event loop must call it in a thread. Raises: StorageError, DiskFullError.
    The old content is then intact, unless the final fsync failed.
    """
    try:
        write_atomically(path, content, temporary=path.with_name(path.name + ".new"), sync=os.fsync)
        sync_directory(path.parent)
    except OSError as error:
        raise _write_error(path, error) from error


def write_to_spare(path: Path, content: bytes) -> None:
    """Replace a file as `write_durably` does, but without allocating blocks: overwrite its spare, and
    swap the two files. Freeing blocks would not help on a disk that root has filled, because ext4
    keeps the first 5 % for root. Raises: StorageError; DiskFullError, also if there is no spare."""
    spare, replaced = _spare_paths(path)
    try:
        with spare.open("r+b") as file:
            file.write(content)
            file.truncate()
            os.fsync(file.fileno())
        with contextlib.suppress(OSError):  # without the link there is merely no next spare
            replaced.unlink(missing_ok=True)
            os.link(path, replaced)
        os.replace(spare, path)
        sync_directory(path.parent)
    except FileNotFoundError as error:
        raise DiskFullError(f"{path} can't be written: the disk is full; the file is unchanged") from error
    except OSError as error:
        raise _write_error(path, error) from error
    with contextlib.suppress(OSError), replaced.open("r+b") as file:
        status = os.fstat(file.fileno())
        if status.st_nlink == 1:  # a backup may consist of hard links
            file.write(bytes(status.st_size))  # the old content may include tokens
            file.flush()
            os.replace(replaced, spare)


def fill_spare(path: Path, size: int) -> bool:
    """Grow the spare of a file of `size` bytes to one block more, or as far as the disk allows.
    Return whether it has that size."""
    spare, replaced = _spare_paths(path)
    with contextlib.suppress(OSError):
        replaced.unlink()  # left by a crash
    return _allocate(spare, size + _BLOCK_BYTES)


def fill_reserve(directory: Path, size: int) -> None:
    """Grow the reserve to `size` bytes, or as far as the disk allows. Unlike a server's reserve it
    takes even the last free block, which the program that filled the disk would take otherwise."""
    _allocate(directory / RESERVE_FILE, size)


def _allocate(path: Path, size: int) -> bool:
    with contextlib.suppress(OSError):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for offset in range(os.fstat(fd).st_size, size, _BLOCK_BYTES):
                os.posix_fallocate(fd, offset, _BLOCK_BYTES)
        finally:
            os.close(fd)
        return True
    return False


def release_reserve(directory: Path) -> None:
    with contextlib.suppress(OSError):
        (directory / RESERVE_FILE).unlink()


def _spare_paths(path: Path) -> tuple[Path, Path]:
    """Return the file's spare, and the name that keeps the replaced file during a swap."""
    return path.with_name(path.name + ".spare"), path.with_name(path.name + ".replaced")


def _write_error(path: Path, error: OSError) -> StorageError:
    if error.errno in _NO_SPACE:
        return DiskFullError(f"{path} can't be written: {_reason(error)}; the file is unchanged")
    return StorageError(f"{path} can't be written: {_reason(error)}")


def _reason(error: OSError) -> str:
    return (error.strerror or str(error)).lower()
