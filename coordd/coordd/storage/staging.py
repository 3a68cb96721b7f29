"""Fills an empty data directory atomically, even if it is a mount point and can't be renamed.

1. The subdirectory `restoring` and an empty raft.db are created. Every version of the server refuses
   an empty raft.db, so no empty cluster can start in the directory from here on.
2. The caller builds a data directory in the subdirectory.
3. Its files move up. identity.json moves last and commits the result, because a server also refuses
   a used log without an identity.

After a crash before the commit, the next attempt deletes the leftovers and starts over.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coordd.errors import ConflictError, StorageError
from coordd.processes.data_dir import identity_in
from coordd.processes.file_access import exists
from coordd.storage.examine import DATABASE, HIGH_WATER, STAGING, has_entries
from coordd.storage.failures import storing
from coordd.storage.files import DIRECTORY_MODE, FILE_MODE, DirectoryLock, sync_directory, sync_path
from coordd.storage.high_water import read_certain_mark
from coordd.storage.journal import JOURNAL

_IDENTITY = "identity.json"
_DATA = ("state-*", f"{DATABASE}-*", JOURNAL, HIGH_WATER, _IDENTITY)
"""A server's data, apart from raft.db."""


def is_interrupted(directory: Path) -> bool:
    """Return whether `staged` has begun in this directory, and has not committed. Raises: StorageError."""
    database = directory / DATABASE
    with storing(directory):
        if not (exists(directory / STAGING) and exists(database)):
            return False
        is_moving = exists(directory / STAGING / _IDENTITY) and not exists(directory / _IDENTITY)
        return is_moving or not database.stat().st_size


def require_empty(directory: Path) -> None:
    """Raise ConflictError unless the directory is unused, or its server never joined a cluster. Raises: StorageError."""
    with storing(directory):
        is_used = exists(directory / DATABASE) or _data_in(directory)
        if is_used and not is_interrupted(directory) and not _has_never_joined(directory):
            raise ConflictError(
                f"{directory} already has a server's data: to replace it with the backup, stop the server and move"
                " the directory's content away"
            )


@contextmanager
def staged(directory: Path, owner: tuple[int, int] | None = None) -> Iterator[Path]:
    """Yield a directory to build in, and install its files after the block, which must close them.
    `owner` is the user and group id to give them to. Raises: ConflictError, InUseError, StorageError."""
    staging = directory / STAGING
    lock = DirectoryLock(directory)
    try:
        require_empty(directory)
        try:
            with storing(directory):
                staging.mkdir(DIRECTORY_MODE, exist_ok=True)
                sync_directory(directory)
                (directory / DATABASE).touch(FILE_MODE)
                _delete_leftovers(directory)
            yield staging
            with storing(directory):
                _install(directory, owner)
        finally:
            with suppress(OSError, StorageError):  # the next attempt deletes what is left
                if is_interrupted(directory):
                    _delete_leftovers(directory)
                    (directory / DATABASE).unlink()
                    sync_directory(directory)
                shutil.rmtree(staging)
    finally:
        lock.undo()


def _has_never_joined(directory: Path) -> bool:
    is_intact = read_certain_mark(directory / HIGH_WATER) is not None
    return is_intact and identity_in(directory).get("cluster_id") == "" and not has_entries(directory)


def _data_in(directory: Path) -> list[Path]:
    return [path for pattern in _DATA for path in directory.glob(pattern)]


def _delete_leftovers(directory: Path) -> None:
    os.truncate(directory / DATABASE, 0)
    sync_path(directory / DATABASE)
    for path in (*_data_in(directory), *(directory / STAGING).iterdir()):
        path.unlink()
    sync_directory(directory)


def _install(directory: Path, owner: tuple[int, int] | None) -> None:
    staging = directory / STAGING
    for path in staging.iterdir():
        path.chmod(FILE_MODE)
        if owner:
            os.lchown(path, *owner)
        sync_path(path)
    for path in (*_data_in(staging), staging / DATABASE):
        if path.name != _IDENTITY:
            path.rename(directory / path.name)
    if owner:
        for path in (staging, directory / "lock", directory):
            os.chown(path, *owner)
    sync_directory(directory)
    (staging / _IDENTITY).rename(directory / _IDENTITY)
    sync_directory(directory)
