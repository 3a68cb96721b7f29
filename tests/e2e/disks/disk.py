"""A disk whose power can be cut: an ext4 file system on a loop device. It needs root.

The ext4 shutdown ioctl stops all I/O at once and discards unsynced data, which a SIGKILL does not.
"""

import contextlib
import fcntl
import os
import struct
import subprocess
from pathlib import Path
from typing import Self

from tests.support.mounts import shared_mount
from tests.support.waiting import wait_for

_SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN
_NO_LOG_FLUSH = 2


class LoopDisk:
    """The disk is mounted during a `with` block."""

    def __init__(self, directory: Path, name: str = "disk", mib: int = 512) -> None:
        self._image = directory / "disk.img"
        self.path = directory / name
        self._mib = mib
        self._mounts = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as mounts:
            mounts.enter_context(shared_mount(self.path.parent))
            self.path.mkdir()
            self._format(mounts)
            mounts.callback(self.unmount)
            self.mount()
            self._mounts = mounts.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._mounts.close()

    def _format(self, mounts: contextlib.ExitStack) -> None:
        """Create the image, and register any cleanup in `mounts`."""
        with self._image.open("wb") as image:
            image.truncate(self._mib << 20)
        subprocess.run(["mkfs.ext4", "-q", "-F", str(self._image)], check=True)

    def mount(self) -> None:
        subprocess.run(["mount", "-o", "loop", str(self._image), str(self.path)], check=True)

    def unmount(self) -> None:
        """Unmount the disk, with retries, since a killed process may hold it briefly."""

        def gone() -> bool:
            if not self.path.is_mount():
                return True
            subprocess.run(["umount", str(self.path)], check=False, capture_output=True)
            return not self.path.is_mount()

        wait_for(gone, "the disk to be unmounted")

    def cut(self) -> None:
        """Cut the power."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def restore_power(self) -> None:
        """Mount a copy of the image after `cut`.

        Another mount namespace, such as a container's, may still have the disk mounted. For the same image
        file, `mount` would reuse that file system, which returns EIO for every file.
        """
        self.unmount()
        copy = self._image.with_suffix(".copy")
        subprocess.run(["cp", "--sparse=always", str(self._image), str(copy)], check=True)
        copy.replace(self._image)
        self.mount()
