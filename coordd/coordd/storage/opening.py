"""Creates and opens the log files.

`LogStore.open` calls these functions in order: `drop_caches`, `examine_with_advice`, `create` for a
new directory, `prepare` and `open_database`. The first two don't modify the log, so a corrupt log
is rejected unchanged.
"""

import os
import shutil
import sqlite3
from contextlib import suppress
from pathlib import Path

from coordd.errors import DamagedError, DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.processes.files import replacing
from coordd.storage.examine import DATABASE, HIGH_WATER, WAL, examine
from coordd.storage.failures import storing
from coordd.storage.files import FILE_MODE, drop_cached, sync_directory, sync_path
from coordd.storage.high_water import HighWater, Mark, read_certain_mark
from coordd.storage.journal import JOURNAL
from coordd.storage.log_schema import SCHEMA, connect, store_base, store_hard_state
from coordd.storage.recovery import Verdict
from coordd.types import Base, HardState

_WANTED_MODE = "WAL"
_INDEX_HEADERS = 96
"""Size of both headers of a WAL index, in bytes."""
_MAX_KEPT_WALS = 3
"""How many corrupt WALs are kept as evidence. The earliest ones are the most informative."""


def drop_caches(directory: Path) -> None:
    """Sync log and state and evict them from the page cache, so that the server sees what it would
    see after a reboot.

    After a failed write the cache may hold data that the disk does not (rule 8). After a kill, or
    in a copied directory, much may never have been synced. Raises: StorageError.
    """
    for pattern in (HIGH_WATER, JOURNAL, DATABASE, WAL, "state-*.db", "state-*.db-wal"):
        for path in directory.glob(pattern):
            drop_cached(path)
    for path in directory.glob("state-*.db-shm"):
        _invalidate_wal_index(path)


def _invalidate_wal_index(path: Path) -> None:
    """Invalidate the WAL index of a state file, so that SQLite rebuilds it.

    Another reader, such as an operator's shell, keeps the old index alive although the end of the
    WAL may be gone. SQLite rebuilds an index if both copies of its header are invalid
    (https://www.sqlite.org/walformat.html).
    """
    with storing(path), suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
        if len(file.read(_INDEX_HEADERS)) == _INDEX_HEADERS:
            os.pwrite(file.fileno(), bytes(_INDEX_HEADERS), 0)


def examine_with_advice(directory: Path, used: bool, tail_bytes: int) -> tuple[Mark, Verdict] | None:
    """Call `examine`. If the log is corrupt and `--resync` can repair it, add that advice to the
    error."""
    try:
        return examine(directory, used, tail_bytes)
    except DamagedError as error:
        if not used or read_certain_mark(directory / HIGH_WATER) is None:
            raise
        advice = "if other servers of its cluster are healthy, run coordd once with --resync to fetch the log from them"
        raise DamagedError(f"{error}; {advice}") from error


def create(directory: Path) -> None:
    """Create an empty raft.db atomically and durably."""
    temporary = directory / (DATABASE + ".new")
    for leftover in directory.glob(DATABASE + ".new*"):
        leftover.unlink()
    with storing(temporary), replacing(directory / DATABASE, temporary):
        temporary.touch(FILE_MODE)
        connection = connect(temporary, "mode=rw")
        try:
            _require_wal(connection, temporary)
            connection.executescript(SCHEMA)
            store_hard_state(connection, HardState())
            store_base(connection, Base())
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # closing does this too, but hides errors
        finally:
            connection.close()
        sync_path(temporary)
    sync_directory(directory)


def prepare(directory: Path, verdict: Verdict) -> None:
    """Keep a copy of a damaged WAL as evidence, and create the mark if there is none."""
    wal = directory / WAL
    with storing(wal):
        if verdict.recovered.forgot and exists(wal) and wal.stat().st_size:
            _keep_evidence(wal)
        if not exists(directory / HIGH_WATER):
            HighWater.create(directory / HIGH_WATER, Mark())
    sync_directory(directory)


def open_database(path: Path, wal_limit: int) -> sqlite3.Connection:
    """Open the database for the log: locked against other programs, without automatic checkpoints,
    and with a sync at each commit."""
    with storing(path):
        connection = connect(path, "mode=rw")
        try:
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")
            _require_wal(connection, path)
            for setting in (
                "synchronous=FULL",
                "fullfsync=1",
                "checkpoint_fullfsync=1",
                "wal_autocheckpoint=0",
                f"journal_size_limit={2 * wal_limit}",
                "secure_delete=OFF",
                "temp_store=MEMORY",
                "cache_size=-8192",
            ):
                connection.execute(f"PRAGMA {setting}")
            connection.execute("BEGIN IMMEDIATE")  # takes the lock, which EXCLUSIVE then keeps
            connection.execute("COMMIT")
        except BaseException:
            connection.close()
            raise
    return connection


def _require_wal(connection: sqlite3.Connection, path: Path) -> None:
    mode = connection.execute(f"PRAGMA journal_mode={_WANTED_MODE}").fetchone()[0]
    if mode != "wal":
        raise StorageError(f"{path} can't be used in WAL mode (SQLite answers {mode}): use a local file system")


def _keep_evidence(wal: Path) -> None:
    kept = [wal.with_name(f"{wal.name}.damaged-{number}") for number in range(1, _MAX_KEPT_WALS + 1)]
    free = next((path for path in kept if not exists(path)), None)
    if free is not None:
        try:
            with storing(free):
                shutil.copyfile(wal, free)
                free.chmod(FILE_MODE)
        except DiskFullError:
            free.unlink(missing_ok=True)  # a partial copy is of little use, and the log needs the space
