"""Locates a program's data directory and makes it private.

On a host, `/var/lib/coordd` is private to the user coordd. A container volume is often owned by
root and writable by a group or by everyone, and the container's user can't change that. The data
then goes into a private subdirectory:

    /data            root, mode 2775 or 0777       the volume, configured as `data_dir`
    /data/server     coordd, mode 0700             the directory in use
"""

import json
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coordd.processes.file_access import exists, is_directory, others_with_access


class Program(NamedTuple):
    """Identifies one program's data directory."""

    subdirectory: str
    """The subdirectory to use in a volume that another user owns."""
    files: tuple[str, ...]
    """Marker files. A directory in use contains at least one of them."""


SERVER = Program("server", ("identity.json", "raft.db", "server.key"))
AGENT = Program("agent", ("node-id",))

UNNAMED_HOSTS = ("", "(none)", "localhost", "localhost.localdomain")
"""Placeholder host names. A host may get its real name only after the server has started."""


def find_data(named: Path, program: Program) -> Path:
    """Return the directory to use if `data_dir` is `named`. A directory that already has data wins.
    So does an unreadable one, so that opening it reports the error."""
    inner = named / program.subdirectory
    for directory in (named, inner):
        try:
            if _has_data(directory, program):
                return directory
        except OSError:
            return directory
    user = os.geteuid()  # root can use any directory, and the next start may run as the owner
    with suppress(OSError):
        if user and is_directory(named) and named.stat().st_uid != user and os.access(named, os.W_OK | os.X_OK):
            return inner
    return named


def make_private(directory: Path, program: Program) -> str:
    """Remove group and world permissions from a data directory and its files.

    Kubernetes adds group permissions each time it mounts a volume. A directory is left unchanged if
    it has unrelated content, as a home directory does, or if another user owns it and this process
    is not root. The result then says who else has access, and is otherwise "". Raises: OSError.
    """
    user, directory_status = os.geteuid(), directory.stat()
    if not directory_status.st_mode & 0o077:
        return ""
    if user not in (0, directory_status.st_uid):
        return others_with_access(directory_status)
    inside = [path for path in directory.iterdir() if path.name != "lost+found"]
    if inside and others_with_access(directory_status) and not _has_data(directory, program):
        return others_with_access(directory_status)
    directory.chmod(0o700)
    for path in inside:
        status = path.lstat()
        if status.st_uid in (user, directory_status.st_uid) and stat.S_ISREG(status.st_mode) and status.st_mode & 0o077:
            path.chmod(status.st_mode & 0o700)
    return ""


def read_only_message(path: Path) -> str:
    """Return the message for EROFS. The units' `ProtectSystem=strict` is its usual cause."""
    return (
        f"{path} is on a read-only file system: under systemd, add the data directory to ReadWritePaths= with"
        " `systemctl edit`; otherwise check the mount and the disk"
    )


def identity_in(directory: Path) -> dict[str, str]:
    """Return the fields of a server's identity file, or none if it is missing or corrupt. That is
    reported later, when the directory is opened."""
    with suppress(OSError, ValueError, AttributeError):
        return {key: str(value) for key, value in json.loads((directory / "identity.json").read_bytes()).items()}
    return {}


def server_in(directory: Path) -> str:
    """Return the name of the server that owns a data directory, or "" if unknown."""
    return identity_in(directory).get("name", "")


def _has_data(directory: Path, program: Program) -> bool:
    return any(exists(directory / name) for name in program.files)
