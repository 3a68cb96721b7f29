"""Discards a server's corrupt log, so that it can resync from the rest of its cluster (`--resync`).

This is safe because the identity is kept, as is the high-water mark with term, vote and journal. A
server whose log ends before its mark votes only for servers that have everything it had acked, and
does not count towards commits until it has those entries again (rule 111). An empty log is just the
extreme case.

So the mark must be reliable. If one slot is corrupt, the other may be stale, and the server can't
be resynced.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from coordd.errors import DamagedError, StorageError
from coordd.processes.file_access import exists
from coordd.storage.examine import DATABASE, HIGH_WATER, examine
from coordd.storage.failures import storing
from coordd.storage.files import DIRECTORY_MODE, DirectoryLock, as_owner, prepare_directory, sync_directory
from coordd.storage.high_water import read_certain_mark
from coordd.storage.identity import read_identity
from coordd.storage.journal import JOURNAL, read_journal
from coordd.storage.opening import create
from coordd.storage.recovery import Recovered
from coordd.types import Configuration, Index

KEPT = "before-refill"
"""Subdirectory for the old files. It holds only those of the latest resync."""
_MOVED = (f"{DATABASE}*", "state-*", "snapshot-*", "incoming-*", "damaged-state.db*")


ReadConfiguration = Callable[[Path], Configuration | None]


def discard_log(directory: Path, name: str, read_configuration: ReadConfiguration = lambda state: None) -> Index:
    """Move the log and state of server `name` to `KEPT`, and create an empty log. Return the last
    index that the server may have acked.

    `read_configuration` returns the membership in a state file, for when the log is corrupt.

    Safe to repeat, even after a kill. Raises: InUseError, StorageError, DamagedError; nothing has
    changed in that case.
    """
    prepare_directory(directory)
    with as_owner(directory):
        return _discard(directory, name, read_configuration)


def _discard(directory: Path, name: str, read_configuration: ReadConfiguration) -> Index:
    lock = DirectoryLock(directory)
    try:
        if read_identity(directory, name) is None:
            raise StorageError(f"{directory} was never used by a server: there is nothing to resync")
        mark = read_certain_mark(directory / HIGH_WATER)
        if mark is None:
            raise DamagedError(
                f"{directory / HIGH_WATER} is missing or damaged, so this server's votes and acknowledgements are unknown:"
                " if others have the data, remove the server from its cluster and add it again with an empty directory"
            )
        log = _intact_log(directory)
        if _is_only_member(directory, name, log, read_configuration):
            raise StorageError(f"{directory} has the only data of its cluster: there is no other server to resync from")
        newest = read_journal(directory / JOURNAL, mark).newest
        is_repeated = log is not None and log.tail.last == 0 and exists(directory / KEPT)
        if not is_repeated:
            _move_old_files(directory)
            create(directory)
    finally:
        lock.release()
    return newest.last if newest else mark.last


def _intact_log(directory: Path) -> Recovered | None:
    with suppress(DamagedError):
        if examined := examine(directory, used=True, tail_bytes=0):
            return examined[1].recovered
    return None


def _is_only_member(directory: Path, name: str, log: Recovered | None, read_configuration: ReadConfiguration) -> bool:
    if log is not None:
        return log.newest_configuration is not None and len(log.newest_configuration.members) == 1
    # The state of a server that is catching up may list only the server that bootstrapped the cluster.
    known = [found for state in directory.glob("state-*.db") if (found := read_configuration(state))]
    return bool(known) and all([member.name for member in each.members] == [name] for each in known)


def _move_old_files(directory: Path) -> None:
    kept = directory / KEPT
    with storing(directory):
        paths = sorted({path for pattern in _MOVED for path in directory.glob(pattern)})
        # Kept files without a log belong to an interrupted attempt, which this one completes.
        if exists(kept / DATABASE) and any(path.name == DATABASE and path.stat().st_size for path in paths):
            shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(DIRECTORY_MODE, exist_ok=True)
        # Move the log last, so that after an interruption the server either starts normally or
        # refuses to start.
        for path in sorted(paths, key=lambda path: path.name.startswith(DATABASE)):
            path.rename(kept / path.name)
    sync_directory(kept)
    sync_directory(directory)
