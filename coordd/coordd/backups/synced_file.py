"""Files that are synced as they grow.

Backups often run on a server's host. Gigabytes of dirty pages, written back at once, would stall
that server's syncs for long enough to cause an election.
"""

import io
import os
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

_SYNC_BYTES = 8 * 1024 * 1024


class _SyncedFile(io.BufferedRandom):
    _unsynced = 0

    def write(self, data: Any, /) -> int:
        written = super().write(data)
        self._unsynced += written
        if self._unsynced >= _SYNC_BYTES:
            self.flush()
            os.fsync(self.fileno())
            self._unsynced = 0
        return written


def create(path: Path) -> IO[bytes]:
    """Open an empty file for writing and reading. Raises: OSError."""
    return _SyncedFile(io.FileIO(path, "w+"))


def temporary(directory: Path | None = None) -> IO[bytes]:
    """Open a file that is deleted when it is closed. Raises: OSError."""
    return _SyncedFile(TemporaryFile(buffering=0, dir=directory))
