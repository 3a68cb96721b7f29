"""Measures the size and the free space of a file system."""

import os
import sys
from functools import cache
from pathlib import Path

_UID_MAP = Path("/proc/self/uid_map")


def total_bytes(directory: Path) -> int:
    """Return the size of the directory's file system, or 0 if it reports none. Raises: OSError."""
    disk = os.statvfs(directory)
    return disk.f_blocks * disk.f_frsize


def free_bytes(directory: Path) -> int:
    """Return the bytes available to this process on the directory's file system. One that reports
    no size counts as unlimited, so only a write reveals that it is full. Raises: OSError."""
    disk = os.statvfs(directory)
    if disk.f_blocks == 0:
        return sys.maxsize
    # On btrfs, which reports no inodes, `f_bfree` includes space for metadata that not even root can use.
    has_root_blocks = disk.f_bfree > disk.f_bavail and disk.f_files > 0
    is_privileged = has_root_blocks and os.geteuid() == 0 and _has_host_root(_UID_MAP)
    return (disk.f_bfree if is_privileged else disk.f_bavail) * disk.f_frsize


@cache
def _has_host_root(uid_map: Path) -> bool:
    """Return whether user id 0 is the host's root. In a rootless container it is not."""
    try:
        return uid_map.read_text(encoding="ascii").split()[:2] == ["0", "0"]
    except OSError:  # the system has no user namespaces
        return True
