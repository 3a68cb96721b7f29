"""Measures the size and the free space of a file system."""

import os
import sys
from pathlib import Path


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
    return (disk.f_bfree if os.geteuid() == 0 else disk.f_bavail) * disk.f_frsize
