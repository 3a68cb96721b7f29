"""Empties the damaged log of a server, so that the other servers of its cluster can send it their
entries (`--refill`).

This is safe because two things stay: the identity, and the high-water mark with term, vote and the
journal that continues it. A server whose log is shorter than its mark votes only for servers that
have everything it had acknowledged. It also counts for no commit until it has got those entries
back (rule 111). An empty log is simply the shortest one.

So the mark must be certain. If one of its slots is damaged, the other one may be older than what
was promised, and the server can't be refilled.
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
"""Folder for the old files, beside the log. It holds only those of the last time."""
_MOVED = (f"{DATABASE}*", "state-*", "snapshot-*", "incoming-*", "damaged-state.db*")


def forget_log(directory: Path, name: str) -> Index:
    """Move log and state of server `name` aside and begin an empty log. Returns the index up to
    which the server has made promises. If the process is killed meanwhile, the call can be
    repeated. Raises: InUseError, StorageError, DamagedError. Nothing has changed then."""
    prepare_directory(directory)
    with as_owner(directory):
        return _forget(directory, name)


def _forget(directory: Path, name: str) -> Index:
    lock = DirectoryLock(directory)
    try:
        if read_identity(directory, name) is None:
            raise StorageError(f"{directory} was never used by a server: there is nothing to refill")
        mark = read_certain_mark(directory / HIGH_WATER)
        if mark is None:
            raise DamagedError(
                f"{directory / HIGH_WATER} is missing or damaged, and nothing else tells what this server has promised:"
                " if others have the data, remove the server from its cluster and add it anew, with an empty folder"
            )
        _require_others(directory)
        newest = read_journal(directory / JOURNAL, mark).newest
        _move_aside(directory)
        create(directory)
    finally:
        lock.release()
    return newest.last if newest else mark.last


def _require_others(directory: Path) -> None:
    """Raise StorageError if the log names no other server. A damaged one may not tell."""
    with suppress(DamagedError):
        examined = examine(directory, used=True, tail_bytes=0)
        known = examined[1].recovered.newest_configuration if examined is not None else None
        if known is not None and len(known.members) == 1:
            raise StorageError(f"{directory} has the only data of its cluster: no other server could refill it")


def _move_aside(directory: Path) -> None:
    kept = directory / KEPT
    with storing(directory):
        found = sorted({path for pattern in _MOVED for path in directory.glob(pattern)})
        if any(path.name == DATABASE and path.stat().st_size for path in found):
            shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(DIRECTORY_MODE, exist_ok=True)
        # The log is moved last. Until then an interrupted refill leaves a server that starts normally or is refused.
        for path in sorted(found, key=lambda path: path.name.startswith(DATABASE)):
            path.rename(kept / path.name)
    sync_directory(kept)
    sync_directory(directory)
