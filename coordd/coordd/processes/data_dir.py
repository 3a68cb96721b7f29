"""Decides where a program keeps its data, and closes that folder to others.

On a host, `/var/lib/coordd` belongs to the user coordd and to nobody else. The volume of a container
often belongs to root, and is open to a group or to everybody. Its user may write there, but can't
change that. So the data get a folder of their own in it:

    /data            root, mode 2775 or 0777       the volume, as `data_dir` names it
    /data/server     coordd, mode 0700             what is used
"""

import json
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coordd.processes.file_access import exists, is_directory, strangers


class Program(NamedTuple):
    """What tells the data of one program."""

    folder: str
    """Its folder in a volume that belongs to another user."""
    files: tuple[str, ...]
    """Files of which one is there as soon as a folder is in use."""


SERVER = Program("server", ("identity.json", "raft.db", "server.key"))
AGENT = Program("agent", ("node-id",))

UNNAMED_HOSTS = ("", "(none)", "localhost", "localhost.localdomain")
"""What a host is called until it has got its name, perhaps after the start of its servers."""


def find_data(named: Path, program: Program) -> Path:
    """Return the folder to use if `data_dir` is `named`. One that has data already stays the one,
    also if it can't be looked into: whoever opens it reports that."""
    inner = named / program.folder
    for directory in (named, inner):
        try:
            if _has_data(directory, program):
                return directory
        except OSError:
            return directory
    user = os.geteuid()  # root may use every folder, and the next start may be that of its owner
    with suppress(OSError):
        if user and is_directory(named) and named.stat().st_uid != user and os.access(named, os.W_OK | os.X_OK):
            return inner
    return named


def close_to_others(directory: Path, program: Program) -> str:
    """Take away what others may do with a data folder and its files: Kubernetes opens both to a
    group each time it mounts a volume. A folder that belongs to another user, or has other things
    in it, such as a home folder, stays as it is. Returns who may use that, or "". Root changes the
    folders of all users. Raises: OSError."""
    own, found = os.geteuid(), directory.stat()
    if not found.st_mode & 0o077:
        return ""
    if own not in (0, found.st_uid):
        return strangers(found)
    inside = [path for path in directory.iterdir() if path.name != "lost+found"]
    if inside and strangers(found) and not _has_data(directory, program):
        return strangers(found)
    directory.chmod(0o700)
    for path in inside:
        status = path.lstat()
        if status.st_uid in (own, found.st_uid) and stat.S_ISREG(status.st_mode) and status.st_mode & 0o077:
            path.chmod(status.st_mode & 0o700)
    return ""


def server_in(directory: Path) -> str:
    """Return the name of the server to which a data folder belongs, or "" if it does not tell.
    Whoever opens the folder finds out whether the file is damaged."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((directory / "identity.json").read_bytes())["name"])
    return ""


def _has_data(directory: Path, program: Program) -> bool:
    return any(exists(directory / name) for name in program.files)
