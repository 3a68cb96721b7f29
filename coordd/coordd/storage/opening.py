"""Creates the files of a log, and takes existing ones into use.

`LogStore.open` calls these functions in order: `read_anew`, `look` (which calls `examine`),
`create` for a new folder, `prepare` and `open_database`. The first two don't change the log, so a
damaged one is refused as it was found.
"""

import os
import shutil
import sqlite3
from contextlib import suppress
from pathlib import Path

from coordd.errors import DamagedError, DiskFullError, StorageError
from coordd.processes.file_access import exists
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
"""How many damaged WALs are kept as evidence. The first ones tell most."""


def read_anew(directory: Path) -> None:
    """Make sure that log and state are read from the disk, and not from the kernel's cache. After a
    failed write the cache may hold what the disk does not (rule 8). The server must find what it
    would find after a reboot. After a kill, or in a copied folder, much may never have been synced.
    Raises: StorageError."""
    for pattern in (HIGH_WATER, JOURNAL, DATABASE, WAL, "state-*.db", "state-*.db-wal"):
        for path in directory.glob(pattern):
            drop_cached(path)
    for path in directory.glob("state-*.db-shm"):
        _forget_index(path)


def _forget_index(path: Path) -> None:
    """Make the index of a state's WAL invalid, so that SQLite builds it anew. Another program that
    reads the state, such as an operator's shell, keeps the old index alive, although the end of the
    WAL may be gone now. SQLite rebuilds an index if both copies of its header are void
    (https://www.sqlite.org/walformat.html)."""
    with storing(path), suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
        if len(file.read(_INDEX_HEADERS)) == _INDEX_HEADERS:
            os.pwrite(file.fileno(), bytes(_INDEX_HEADERS), 0)


def look(directory: Path, used: bool, tail_bytes: int) -> tuple[Mark, Verdict] | None:
    """Call `examine`, and add to the error of a damaged log that `--refill` can help, if it can."""
    try:
        return examine(directory, used, tail_bytes)
    except DamagedError as error:
        if not used or read_certain_mark(directory / HIGH_WATER) is None:
            raise
        advice = "if other servers of its cluster are whole, run coordd once with --refill, and they will refill it"
        raise DamagedError(f"{error}; {advice}") from error


def create(directory: Path) -> None:
    """Create an empty raft.db durably. The file gets its name only when it is complete."""
    aside = directory / (DATABASE + ".new")
    for leftover in directory.glob(DATABASE + ".new*"):
        leftover.unlink()
    with storing(aside):
        aside.touch(FILE_MODE)
        connection = connect(aside, "mode=rw")
        try:
            _require_wal(connection, aside)
            connection.executescript(SCHEMA)
            store_hard_state(connection, HardState())
            store_base(connection, Base())
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # closing does this too, but hides errors
        finally:
            connection.close()
        sync_path(aside)
        aside.rename(directory / DATABASE)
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
            free.unlink(missing_ok=True)  # a partial copy tells little, and the log needs the space
