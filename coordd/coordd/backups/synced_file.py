"""Files that are synced as they grow.

Backups often run on a server's host. Gigabytes that are written back or freed at once would stall
that server's syncs for long enough to cause an election.
"""

import io
import os
from contextlib import suppress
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


class _TemporaryFile(_SyncedFile):
    def close(self) -> None:
        """Free the space in steps, and close the file."""
        with suppress(OSError, ValueError):  # ValueError: it is already closed
            self.flush()
            for size in reversed(range(_SYNC_BYTES, os.fstat(self.fileno()).st_size, _SYNC_BYTES)):
                os.ftruncate(self.fileno(), size)
                os.fsync(self.fileno())
        super().close()


def create(path: Path) -> IO[bytes]:
    """Open an empty file for writing and reading. Raises: OSError."""
    return _SyncedFile(io.FileIO(path, "w+"))


def temporary(directory: Path | None = None) -> IO[bytes]:
    """Open a file that is deleted when it is closed. Raises: OSError."""
    return _TemporaryFile(TemporaryFile(buffering=0, dir=directory))
