"""Write files atomically, for programs that may read them concurrently.

A temporary file is written next to the target and renamed over it, so readers never see partial
content. Devices, pipes, open descriptors such as /dev/stdout, and mounted files can't or must not
be replaced, and are written in place.
"""

import errno
import grp
import os
import pwd
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coordd.errors import ConfigError, CoorddError
from coordd.processes.file_access import exists, is_replaceable
from coordd.processes.terminal import for_stdout

_NEW_FILE_MODE = 0o644
_IN_PLACE = (errno.EBUSY, errno.EXDEV, errno.EACCES, errno.EPERM, errno.EROFS)
"""Rename errors that cause a fallback to writing in place: the file is mounted, or its directory is
not writable."""


def is_output(path: Path) -> bool:
    """Return whether the path is this program's own standard output, and that is a pipe or a file."""
    with suppress(OSError):
        return not is_replaceable(path) and os.path.samestat(path.stat(), os.fstat(1)) and path != Path(os.devnull)
    return False


@contextmanager
def temporary_for(path: Path) -> Iterator[Path]:
    """Create an empty, private temporary file for `replace_with`, next to `path` if possible, and
    remove it on exit. Raises: OSError."""
    directory, name = None, path.name
    if is_replaceable(path):
        target = path.resolve()  # a symbolic link stays, and what it names is replaced
        if not exists(target) or os.access(target.parent, os.W_OK):
            directory, name = target.parent, target.name
    descriptor, temporary = tempfile.mkstemp(prefix=f".{name}.", dir=directory)
    os.close(descriptor)
    try:
        yield Path(temporary)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)


def replace_with(temporary: Path, path: Path) -> None:
    """Replace `path` by the temporary file, which must be complete and synced. Raises: OSError."""
    if is_replaceable(path):
        try:
            os.replace(temporary, path.resolve())
            return
        except OSError as error:
            if error.errno not in _IN_PLACE:
                raise
    with temporary.open("rb") as source, os.fdopen(os.open(path, os.O_WRONLY), "wb") as file:
        shutil.copyfileobj(source, file)
        file.flush()
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # truncated last, so that the file is never empty
            file.truncate()
            os.fsync(file.fileno())


def write_new(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Write a file that must not exist yet. Raises: OSError."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)


def require_writable(path: Path) -> None:
    """Raise ConfigError if `replace_file` would fail, as far as permissions tell."""
    try:
        path.stat()
    except (FileNotFoundError, PermissionError):
        pass
    except OSError as error:
        raise ConfigError(f"{path} can't be written: {error.strerror}") from error
    directory = path.resolve().parent
    if not os.access(directory, os.W_OK) and not os.access(path, os.W_OK):
        raise ConfigError(f"{path} can't be written: {directory} is not a directory that you can write to")


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file's content, and keep its mode and owner. Raises: CoorddError."""
    try:
        with temporary_for(path) as temporary:
            with temporary.open("wb") as file:
                file.write(for_stdout(content) if is_output(path) else content)
                _take_over_permissions(file.fileno(), path)
                file.flush()
                os.fsync(file.fileno())
            replace_with(temporary, path)
    except OSError as error:
        raise CoorddError(f"{path} can't be written: {error.strerror or error}") from error


def give_to_service(*paths: Path) -> None:
    """Transfer files that root created for a service to that service's user. Do nothing unless run
    as root.

    The directory's group identifies the service: /etc/coordd belongs to the group coordd, so a new
    file there gets the user coordd.
    """
    if os.geteuid() != 0:
        return
    for path in paths:
        with suppress(OSError, KeyError):
            group = path.parent.stat().st_gid
            user = pwd.getpwnam(grp.getgrgid(group).gr_name)
            if group and user.pw_gid == group:
                os.chown(path, user.pw_uid, group)


def _take_over_permissions(descriptor: int, target: Path) -> None:
    try:
        before = target.stat()
    except FileNotFoundError:
        os.fchmod(descriptor, _NEW_FILE_MODE & ~_umask())
        return
    with suppress(PermissionError):  # only root may give files away
        os.fchown(descriptor, before.st_uid, before.st_gid)
    os.fchmod(descriptor, before.st_mode & 0o7777)


def _umask() -> int:
    mask = os.umask(0o022)
    os.umask(mask)
    return mask
