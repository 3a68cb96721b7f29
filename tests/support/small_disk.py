"""Small file systems for tests of a full disk. They need root."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

__all__ = ["BALLAST", "fill", "free", "small_disk"]

BALLAST = "ballast"


@contextmanager
def small_disk(path: Path, mib: int) -> Iterator[Path]:
    """Mount a tmpfs for the duration of the block."""
    path.mkdir(mode=0o700)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m,mode=700", "tmpfs", str(path)], check=True, timeout=300)
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True, timeout=300)


def free(path: Path) -> int:
    """Return the number of free bytes."""
    disk = os.statvfs(path)
    return disk.f_bavail * disk.f_frsize


def fill(path: Path) -> Path:
    """Use up all free space, and return the file that occupies it. May be called again."""
    ballast = path / BALLAST
    with ballast.open("ab", buffering=0) as file:
        for size in (4096, 1):
            try:
                while True:
                    file.write(bytes(size))
            except OSError:
                pass
    return ballast
