"""Checkpoints a state file's write-ahead log (WAL) on a separate connection, concurrently with the
state machine. Concurrent commits stay in the WAL, and SQLite does not sync in that case."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from coordd.errors import BusyError
from coordd.processes.sqlite_errors import Failure, classify
from coordd.state.file.connections import FAILURES, storage_error
from coordd.state.machine import Machine, StateView

_GIVEN_BACK_BYTES = 16 * 1024 * 1024


def checkpoint_file(path: Path) -> bool:
    """Checkpoint and sync everything committed so far. Return False if a reader still needs part of
    the WAL.

    Raises: DiskFullError, StorageError; BusyError if no file descriptor is left, in which case
    nothing was done.
    """
    try:
        # mode=rw: a snapshot may replace the file meanwhile, and it must not be recreated under its
        # old name.
        with closing(
            sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, isolation_level=None)
        ) as connection:
            busy, frames, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
            return bool(busy == 0 and frames == copied)
    except FAILURES as error:
        # SQLite does not say why it can't open a file. If the file exists and is ours, the only
        # reason left is that there is no file descriptor.
        if classify(error) is Failure.CANT_OPEN and os.access(path, os.R_OK | os.W_OK):
            raise BusyError(f"{path} can't be opened now: too many open files") from error
        raise storage_error(error, str(path)) from error


def shrink_wal(machine: Machine, kept: int, *, at_once: bool) -> int:
    """Let the WAL release disk space beyond `kept`. Return its new size limit.

    Call this after a complete checkpoint: the next commit truncates the file. Use `at_once` only if
    the disk is full, since each MiB blocks the state machine for about 1 ms.
    """
    rest = 0 if at_once else log_bytes(machine) - _GIVEN_BACK_BYTES
    limit = max(kept, rest)
    machine.file.limit_wal(limit)
    return limit


def log_bytes(machine: StateView) -> int:
    """Return the size of the write-ahead log's file, of which only a part may be in use."""
    try:
        return Path(f"{machine.path}-wal").stat().st_size
    except FileNotFoundError:
        return 0


def pending_growth(machine: StateView) -> int:
    """Return how many bytes the next checkpoint will add to the state file."""
    try:
        path = machine.path
        return max(0, machine.database_bytes - path.stat().st_size) if path.name else 0  # it may be in memory
    except (OSError, *FAILURES):
        return 0  # the next use of the file reports what is wrong
