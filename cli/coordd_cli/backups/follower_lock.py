"""Allow one `backup follow` per cluster and directory, because two would overwrite each other's records."""

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

_FLAGS = os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW


def lock_path(directory: Path, cluster_id: str) -> Path:
    """Return the path of a cluster's lock file. The file stays, and so shows that an archiver has run."""
    return directory / f".follow-{quote(cluster_id, safe='')}.lock"


class FollowerLock:
    """An flock on a file that is named after the cluster's id. The kernel releases it when the process exits."""

    def __init__(self, directory: Path, warn: Callable[[str], None]) -> None:
        self._directory = directory
        self._warn = warn
        self._descriptor: int | None = None

    def try_acquire(self, cluster_id: str) -> bool:
        """Acquire or keep the lock of a cluster, and release any other. Return False if another
        process holds it. A lock file that was deleted is created again. Raises: OSError."""
        path = lock_path(self._directory, cluster_id)
        if self._descriptor is not None:
            with suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(self._descriptor), path.stat()):
                    return True
            os.close(self._descriptor)
            self._descriptor = None
        descriptor = _open(path)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        except OSError as error:
            self._warn(f"{path} can't be locked ({error.strerror}): make sure that only one `backup follow` runs")
        self._descriptor = descriptor
        return True


def _open(path: Path) -> int:
    """Open the lock file, and leave it readable, so that a run by root does not lock out the service's user."""
    umask = os.umask(0)
    try:
        return os.open(path, os.O_RDWR | _FLAGS, 0o644)  # NFS locks only files that are open for writing
    except PermissionError:
        return os.open(path, os.O_RDONLY | _FLAGS, 0o644)
    finally:
        os.umask(umask)
