"""Keeps some disk space in reserve for the moment at which the disk is full.

The reserve is an allocated file in the data folder. An example with 64 MiB:

1. The disk has less than 32 MiB free beside the reserve. `whole` becomes false, and new writes
   are refused, so that something is left for what frees space.
2. The disk is full. The file is deleted, and work that has begun finds room: a write that
   others wait for, a vote, the first entry of a new leader, a compaction.
3. Once 128 MiB are free, the file is allocated again and `whole` becomes true.

Only one thread may use a `Reserve`. Its methods do not raise errors of their own: without a
reserve, a full disk is only handled less well.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from coordd.errors import DiskFullError
from coordd.processes.file_access import exists
from coordd.storage.failures import NO_SPACE
from coordd.storage.files import FILE_MODE, free_bytes

T = TypeVar("T")

_NAME = "reserve"
_SHARE = 8
"""The reserve takes at most one part in this many of a small disk."""
_PAUSE_SECONDS = 1.0
_BLOCK_BYTES = 512
"""The unit of `st_blocks` on every file system."""


def reserve_bytes(maximum: int, disk: int) -> int:
    """Return the size of the reserve on a disk of `disk` bytes."""
    return min(maximum, disk // _SHARE)


def room_beside(directory: Path, maximum: int) -> int:
    """Return how many bytes a large file may take in `directory`. May be called from any thread. Space
    that the reserve needs to be allocated again does not count as free, so the result may be
    negative. Raises: OSError."""
    size, held, free = _measured(directory, maximum)
    return free - max(0, size - held)


def _measured(directory: Path, maximum: int) -> tuple[int, int, int]:
    """Return the wanted size of the reserve, its present size, and the free space, in bytes."""
    disk, file = os.statvfs(directory), directory / _NAME
    held = file.stat().st_blocks * _BLOCK_BYTES if exists(file) else 0
    return reserve_bytes(maximum, disk.f_blocks * disk.f_frsize), held, disk.f_bavail * disk.f_frsize


class Reserve:
    """The reserve of one data folder. While `whole` is true, new writes may begin: the reserve is
    complete, or none is wanted."""

    def __init__(self, directory: Path, maximum: int) -> None:
        """Set the size in bytes, which is less on a small disk; 0 for no reserve."""
        self._path = directory / _NAME
        self._maximum = maximum
        self._not_before = 0.0
        self.whole = maximum == 0

    def give_up(self) -> bool:
        """Delete the reserve because the disk is full. Returns False if there was none."""
        self.whole = self._maximum == 0
        try:
            self._path.unlink()
        except OSError:
            return False
        return True

    def renew(self, now: float) -> None:
        """Update `whole`, and try to allocate a missing reserve about once a second."""
        if self.whole and self._maximum:
            self.whole = self.has_free(self.size // 2)
        if self.whole or now < self._not_before:
            return
        self._not_before = now + _PAUSE_SECONDS
        try:
            self.whole = self._allocate()
        except OSError as error:
            # A server must also work on file systems that can't allocate. A lack of space or descriptors may end, so try again.
            self.whole = error.errno not in (*NO_SPACE, errno.EMFILE, errno.ENFILE)

    def spend_on(self, work: Callable[[], T], *others: Callable[[], bool]) -> T:
        """Call `work`. If the disk is full, free space and call it again. First the reserve is
        given up, then `others` are called one after the other. Each deletes something and returns
        whether there was anything to delete. Raises: what `work` raises."""
        ways = iter((self.give_up, *others))
        while True:
            try:
                return work()
            except DiskFullError:
                if not any(give_up() for give_up in ways):
                    raise

    @property
    def size(self) -> int:
        """Return the size of the complete reserve in bytes, or 0 for none."""
        try:
            return _measured(self._path.parent, self._maximum)[0]
        except OSError:
            return 0

    @property
    def lacks(self) -> int:
        """Return how many more bytes must be free before the reserve can be complete again, or 0."""
        try:
            size, held, free = _measured(self._path.parent, self._maximum)
        except OSError:
            return 0
        return max(0, 2 * size - held - free)

    def has_free(self, size: int) -> bool:
        """Return whether `size` bytes are free beside the reserve. Also true if that can't be found
        out: an attempt to write then shows it."""
        try:
            return free_bytes(self._path.parent) >= size
        except OSError:
            return True

    def _allocate(self) -> bool:
        if self.lacks:
            return False
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            os.posix_fallocate(descriptor, 0, self.size)
        finally:
            os.close(descriptor)
        return True
