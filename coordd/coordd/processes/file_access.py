"""Checks the type and permissions of a path.

An inaccessible path is an error here. `Path` methods treat it as missing, which
would make a server ignore its data and start empty.
"""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path

from coordd.processes.advice import shell_command

_NOT_FOUND = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether the path exists. Raises: OSError if it is inaccessible."""
    return _mode(path) != 0


def is_file(path: Path) -> bool:
    """Return whether the path is a regular file. Raises: OSError if it is inaccessible."""
    return stat.S_ISREG(_mode(path))


def is_directory(path: Path) -> bool:
    """Return whether the path is a directory. Raises: OSError if it is inaccessible."""
    return stat.S_ISDIR(_mode(path))


def _mode(path: Path) -> int:
    try:
        return os.stat(path).st_mode
    except ValueError:  # a null character, which no path has
        return 0
    except OSError as error:
        if error.errno in _NOT_FOUND:
            return 0
        raise


def others_with_access(status: os.stat_result) -> str:
    """Return who has access besides the owner and this service, such as "all users" or "group 100",
    or "". Root's group and this process's groups are trusted, because Kubernetes and systemd use
    them to pass secrets."""
    if status.st_mode & 0o007:
        return "all users"
    is_foreign = status.st_gid not in (0, os.getegid(), *os.getgroups())
    return f"group {status.st_gid}" if status.st_mode & 0o070 and is_foreign else ""


def exposure(path: Path, status: os.stat_result | None = None) -> str:
    """Return a warning if other users can access a secret file, otherwise "". An inaccessible file
    is reported later, when it is read."""
    with suppress(OSError):
        status = status or path.stat()
        if who := others_with_access(status):
            closed = "o=" if status.st_mode & 0o007 else "600"
            fix = shell_command("chmod {} {}", closed, path)
            return f"{path} has mode {stat.S_IMODE(status.st_mode):04o}, so {who} may use it: {fix}"
    return ""


_DESCRIPTORS = ("/dev/fd/", "/proc/")
_MAX_LINKS = 40


def own_descriptor(path: Path) -> int | None:
    """Return the descriptor of this process that a path names, such as 1 for /dev/stdout or a link
    to it, or None. Raises: OSError."""
    descriptors = os.path.realpath("/dev/fd")
    for _ in range(_MAX_LINKS):
        if path.name.isdecimal() and os.path.realpath(path.parent) == descriptors:
            return int(path.name)
        if not os.path.islink(path):
            break
        path = path.parent / path.readlink()
    return None


def is_replaceable(path: Path) -> bool:
    """Return whether a path may be replaced. Devices, pipes and open descriptors such as
    /dev/stdout may not, and a missing file may. Raises: OSError."""
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        return True
    return stat.S_ISREG(kind) and not str(path.absolute()).startswith(_DESCRIPTORS) and own_descriptor(path) is None
