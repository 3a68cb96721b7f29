"""Prints the resolved path of this interpreter if the daemons can use it: python3 -m release.interpreter

The Debian package and an installation with pip both run on that path, as the user coordd and as root.
"""

import os
import stat
import sys
from pathlib import Path

from release.tools import BuildError

_PROTECTED = ("/home", "/root", "/run/user")
"""The directories that a unit with `ProtectHome=yes` can't access."""


def for_daemons() -> Path:
    """Return the resolved path of this interpreter. Raises: BuildError if the daemons can't or must not run it."""
    interpreter = Path(sys.executable).resolve()
    for path in (interpreter, Path(os.__file__).resolve()):
        if problem := find_problem(path):
            raise BuildError(
                f"the daemons can't use {interpreter}: {problem}; use a Python that root has installed for all users,"
                " such as in /opt or /usr/local (docs/install.md)"
            )
    return interpreter


def find_problem(file: Path) -> str | None:
    """Return why a daemon can't use a file at a resolved path, or why root can't trust it."""
    for directory in _PROTECTED:
        if file.is_relative_to(Path(directory).resolve()):
            return f"their units have no access to {directory}"
    for path in (file, *file.parents):
        status = path.stat()
        if status.st_uid or status.st_mode & stat.S_IWOTH or (status.st_gid and status.st_mode & stat.S_IWGRP):
            return f"users other than root can write to {path}"
        required = stat.S_IXOTH if status.st_mode & stat.S_IXUSR else 0
        if path == file:
            required |= stat.S_IROTH
        if status.st_mode & required != required:
            return f"the user coordd has no access to {path}"
    return None


if __name__ == "__main__":
    try:
        print(for_daemons())
    except BuildError as error:
        sys.exit(str(error))
