"""Deletes a large file without blocking the caller or the log's syncs (rule 100).

The kernel frees all blocks and cached pages of a file in the call that drops its last name or
descriptor. That takes about a second for a few gigabytes, and a sync of the log may wait for the
same commit of the file system's journal. So a thread keeps the file open after its name is gone,
and truncates it in steps. If the process exits meanwhile, the kernel frees the rest.
"""

import fcntl
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

STEP_BYTES = 16 * 1024 * 1024
_PAUSE_S = 0.02
_POLL_S = 0.2


def delete_gradually(path: Path) -> None:
    """Remove the file's name, if it exists. Its space is returned in the background, once nobody
    has the file open. Raises: OSError."""
    descriptor = None
    with suppress(OSError):  # without a descriptor, `unlink` frees the space
        if path.stat().st_size > STEP_BYTES:
            descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        path.unlink(missing_ok=True)
    finally:
        if descriptor is not None:
            try:
                threading.Thread(target=_release, args=(descriptor,), name="deletion", daemon=True).start()
            except RuntimeError:  # the process may have no more threads
                os.close(descriptor)


def _release(descriptor: int) -> None:
    with suppress(OSError), os.fdopen(descriptor, "wb", buffering=0):
        # A hard link, or a reader such as a running backup, still needs the content.
        if os.fstat(descriptor).st_nlink or not _wait_for_readers(descriptor):
            return
        for size in reversed(range(0, os.fstat(descriptor).st_size, STEP_BYTES)):
            os.ftruncate(descriptor, size)
            os.fsync(descriptor)  # otherwise one commit of the journal would free the blocks of many steps
            time.sleep(_PAUSE_S)


def _wait_for_readers(descriptor: int) -> bool:
    """Wait until no other descriptor refers to the file, which is when Linux grants a write lease.
    Return False on other systems. Raises: OSError if the file system has no leases."""
    if sys.platform != "linux":
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # a broken lease sends SIGIO by default, which kills
    while True:
        with suppress(BlockingIOError):
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            return True
        time.sleep(_POLL_S)
