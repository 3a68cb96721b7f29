"""Discards a server's corrupt log, so that it can resync from the rest of its cluster (`--resync`).

This is safe because the identity is kept, as is the high-water mark with term, vote and journal. A
server whose log ends before its mark votes only for servers that have everything it had acked, and
does not count towards commits until it has those entries again (rule 111). An empty log is just the
extreme case.

So the mark must be reliable. If one slot is corrupt, the other may be stale, and the server can't
be resynced.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from coordd.errors import DamagedError, StorageError
from coordd.storage.examine import DATABASE, HIGH_WATER, examine
from coordd.storage.failures import storing
from coordd.storage.files import DIRECTORY_MODE, DirectoryLock, as_owner, prepare_directory, sync_directory
from coordd.storage.high_water import read_certain_mark
from coordd.storage.identity import read_identity
from coordd.storage.journal import JOURNAL, read_journal
from coordd.storage.opening import create
from coordd.types import Index

KEPT = "before-refill"
"""Subdirectory for the old files. It holds only those of the latest resync."""
_MOVED = (f"{DATABASE}*", "state-*", "snapshot-*", "incoming-*", "damaged-state.db*")


def discard_log(directory: Path, name: str) -> Index:
    """Move the log and state of server `name` to `KEPT`, and create an empty log. Return the last
    index that the server may have acked.

    Safe to retry after a kill. Raises: InUseError, StorageError, DamagedError; nothing has changed
    in that case.
    """
    prepare_directory(directory)
    with as_owner(directory):
        return _discard(directory, name)


def _discard(directory: Path, name: str) -> Index:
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
        _require_others(directory)
        newest = read_journal(directory / JOURNAL, mark).newest
        _move_old_files(directory)
        create(directory)
    finally:
        lock.release()
    return newest.last if newest else mark.last


def _require_others(directory: Path) -> None:
    """Raise StorageError if this server is the only member. A corrupt log may not reveal that."""
    with suppress(DamagedError):
        examined = examine(directory, used=True, tail_bytes=0)
        known = examined[1].recovered.newest_configuration if examined is not None else None
        if known is not None and len(known.members) == 1:
            raise StorageError(f"{directory} has the only data of its cluster: there is no other server to resync from")


def _move_old_files(directory: Path) -> None:
    kept = directory / KEPT
    with storing(directory):
        paths = sorted({path for pattern in _MOVED for path in directory.glob(pattern)})
        if any(path.name == DATABASE and path.stat().st_size for path in paths):
            shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(DIRECTORY_MODE, exist_ok=True)
        # Move the log last, so that after an interruption the server either starts normally or
        # refuses to start.
        for path in sorted(paths, key=lambda path: path.name.startswith(DATABASE)):
            path.rename(kept / path.name)
    sync_directory(kept)
    sync_directory(directory)
