"""The current health of one host's disk: stalled, slow, full or failing.

Errors are injected below the production code. A full disk lowers SQLite's maximum page count, and a failing disk
lowers the process's RLIMIT_FSIZE.
"""

import contextlib
import resource
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

from coordd.errors import StorageError
from coordd.storage import high_water, journal

_MAX_PAGES = 0xFFFFFFFE
"""SQLite's own limit."""


class DiskHealth:
    """Faults change this object, and all of the host's I/O consults it. It survives restarts."""

    def __init__(self) -> None:
        self.faulty = False
        """Whether the disk is in the fixed minority that may fail and lose data."""
        self.stalled_until = 0.0
        self.slowness = 1.0
        self.full = False
        self.writable: int | None = None
        """If set, writes beyond this offset fail in any file, as do syncs of the high-water mark and the journal."""
        self.on_next_write: Callable[[float, float], None] | None = None
        """Called once, with the start and end time of the next write."""
        self.on_replacement: Callable[[], None] | None = None
        """Called when a write has replaced conflicting log entries."""

    def heal(self) -> None:
        self.stalled_until, self.slowness = 0.0, 1.0
        self.full, self.writable = False, None
        self.on_next_write = None

    def busy(self, begun: float, done: float) -> None:
        """Report a write that lasts from `begun` to `done`."""
        on_next_write, self.on_next_write = self.on_next_write, None
        if on_next_write is not None:
            on_next_write(begun, done)

    def limit(self, connection: sqlite3.Connection) -> None:
        """Stop a database from growing while the disk is full. Call this for each open database when `full` changes."""
        connection.execute(f"PRAGMA max_page_count = {1 if self.full else _MAX_PAGES}")

    def lift_limit(self, connection: sqlite3.Connection) -> None:
        connection.execute(f"PRAGMA max_page_count = {_MAX_PAGES}")

    def writing(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which writes fail if the disk is failing."""
        return _NO_LIMIT if self.writable is None else _limited(self.writable)


_NO_LIMIT = contextlib.nullcontext()


@contextlib.contextmanager
def _limited(size: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        with (
            mock.patch.object(high_water, "sync_file", _failing_sync),
            mock.patch.object(journal, "sync_file", _failing_sync),
        ):
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def _failing_sync(descriptor: int, path: Path, data_only: bool = True) -> None:
    raise StorageError(f"{path} can't be made durable: the simulated disk fails")
