"""Reserves disk space for use when the disk fills up.

The reserve is a preallocated file in the data directory. An example with 64 MiB:

1. Less than 32 MiB are free outside the reserve. `whole` becomes false and new writes are
   rejected, which leaves space for operations that free space.
2. The disk is full. The file is deleted, so that work in progress can finish: a write that
   others wait for, a vote, a new leader's first entry, a compaction.
3. Once 128 MiB are free, the file is allocated again and `whole` becomes true.

In steps 1 and 3, space that accepted writes will still need does not count as free.

Step 2 gains nothing if root has also used up the blocks that ext4 keeps for it, and those exceed
the reserve: freed blocks then go to root first.

A `Reserve` is not thread-safe. Its methods raise no errors of their own: without a reserve, a full
disk is merely handled less gracefully.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path

from coordd.errors import DiskFullError
from coordd.processes.file_access import exists
from coordd.processes.free_space import free_bytes, total_bytes
from coordd.storage.failures import NO_SPACE
from coordd.storage.files import FILE_MODE

_NAME = "reserve"
_SHARE = 8
"""The reserve takes at most 1/_SHARE of the disk."""
_CHECKS = 16
"""Free space is checked after each 1/_CHECKS of the reserve's size in new writes."""
_RETRY_S = 1.0
_BLOCK_BYTES = 512
"""The unit of `st_blocks` on every file system."""


def reserve_bytes(maximum: int, disk: int) -> int:
    """Return the size of the reserve on a disk of `disk` bytes."""
    return min(maximum, disk // _SHARE)


def available_bytes(directory: Path, maximum: int) -> int:
    """Return the bytes available for a large file in `directory`. Thread-safe. Space needed to
    reallocate the reserve is subtracted, so the result may be negative. Raises: OSError."""
    size, held, free = _measured(directory, maximum)
    return free - max(0, size - held)


def _measured(directory: Path, maximum: int) -> tuple[int, int, int]:
    """Return the wanted size of the reserve, its present size, and the free space, in bytes."""
    file = directory / _NAME
    held = file.stat().st_blocks * _BLOCK_BYTES if exists(file) else 0
    return reserve_bytes(maximum, total_bytes(directory)), held, free_bytes(directory)


class Reserve:
    """The reserve of one data directory. New writes may start while `whole` is true: the reserve is
    fully allocated, or disabled."""

    def __init__(self, directory: Path, maximum: int) -> None:
        """`maximum` is the size in bytes, reduced on a small disk; 0 disables the reserve."""
        self._path = directory / _NAME
        self._maximum = maximum
        self._not_before = 0.0
        self._pending = 0
        """Bytes that accepted writes still needed at the last `renew`."""
        self._until_check = 0
        """Bytes of new writes after which `renew` is due."""
        self.whole = maximum == 0

    @property
    def is_enabled(self) -> bool:
        return self._maximum > 0

    def count_write(self, size: int) -> bool:
        """Count a new write of `size` bytes, and return whether `renew` is due."""
        self._until_check -= size
        return self._until_check < 0 and self.is_enabled

    def give_up(self) -> bool:
        """Delete the reserve because the disk is full. Returns False if there was none."""
        self.whole = not self.is_enabled
        try:
            self._path.unlink()
        except OSError:
            return False
        return True

    def renew(self, now: float, pending: int = 0) -> None:
        """Update `whole`, and try to allocate a missing reserve about once a second. `pending` is
        the number of bytes that accepted writes will still need."""
        size = self.size if self.is_enabled else 0
        self._pending, self._until_check = pending, size // _CHECKS
        if self.whole and self.is_enabled:
            self.whole = self.has_free(size // 2 + pending)
        if self.whole or now < self._not_before:
            return
        self._not_before = now + _RETRY_S
        try:
            self.whole = self._allocate()
        except OSError as error:
            # File systems without fallocate must work too. Lack of space or descriptors may be
            # transient, so retry.
            self.whole = error.errno not in (*NO_SPACE, errno.EMFILE, errno.ENFILE)

    def spend_on[T](self, work: Callable[[], T], *others: Callable[[], bool]) -> T:
        """Call `work`, freeing space and retrying while the disk is full.

        The reserve is released first, then `others` are called in order. Each deletes something and
        returns whether it did. Raises: whatever `work` raises.
        """
        releasers = iter((self.give_up, *others))
        while True:
            try:
                return work()
            except DiskFullError:
                if not any(give_up() for give_up in releasers):
                    raise

    @property
    def size(self) -> int:
        """Return the size of the complete reserve in bytes, or 0 for none."""
        try:
            return _measured(self._path.parent, self._maximum)[0]
        except OSError:
            return 0

    @property
    def held(self) -> int:
        """Return the bytes that `give_up` would free."""
        try:
            return self._path.stat().st_blocks * _BLOCK_BYTES
        except OSError:
            return 0

    @property
    def lacks(self) -> int:
        """Return how many more bytes must be free before the reserve can be complete again, or 0."""
        try:
            size, held, free = _measured(self._path.parent, self._maximum)
        except OSError:
            return 0
        return max(0, 2 * size + self._pending - held - free)

    def has_free(self, size: int) -> bool:
        """Return whether `size` bytes are free outside the reserve. Return True if that is unknown;
        a write will then reveal it."""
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
