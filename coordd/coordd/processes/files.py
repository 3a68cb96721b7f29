"""Replaces files atomically, by renaming a temporary file over them. Every function raises OSError.

`replacing` and `write_atomically` are for coordd's own files, which have one writer. The temporary
name is fixed, so crashes leave at most one such file. `temporary_for` and `replace_with` are for
paths that users name: devices, pipes and mounted files can't be replaced, and are written in place.

A replacement is durable if the content is synced before it, and `sync_directory` follows it.
"""

import errno
import fcntl
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from coordd.processes.file_access import exists, is_replaceable, own_descriptor

_IN_PLACE = (errno.EBUSY, errno.EXDEV, errno.EACCES, errno.EPERM, errno.EROFS)
"""Rename errors that cause a fallback to writing in place: the file is mounted, or its directory is
not writable."""
_ACL = "system.posix_acl_access"


@contextmanager
def replacing(path: Path, temporary: Path) -> Iterator[Path]:
    """Let the block write `temporary`, then rename it to `path`. If either fails, delete it."""
    try:
        yield temporary
        os.replace(temporary, path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()  # on a full disk it would take the space that smaller files need
        raise


def write_atomically(path: Path, content: bytes, *, temporary: Path, sync: Callable[[int], None] | None) -> None:
    """Replace `path` by a file that only its owner can read. `sync` gets its descriptor before the rename."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    with replacing(path, temporary), os.fdopen(os.open(temporary, flags, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        if sync:
            sync(file.fileno())


def copy_acl(source: Path, target: Path | int) -> None:
    """Give a new file the POSIX ACL of `source`, in place of the ACL inherited from its directory.

    The file gets no ACL if `source` has none, or if this user, namespace or file system can't set it.
    Call this before chmod, whose group permissions would activate the inherited entries.
    """
    if hasattr(os, "getxattr"):  # only on Linux
        with _raising_only_disk_errors():
            os.removexattr(target, _ACL)
        with _raising_only_disk_errors():
            os.setxattr(target, _ACL, os.getxattr(source, _ACL))


@contextmanager
def _raising_only_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
            raise


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def temporary_for(path: Path) -> Iterator[Path]:
    """Create an empty, private temporary file for `replace_with`, next to `path` if possible, and
    remove it on exit."""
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
    """Replace `path` by the temporary file, which must be complete and synced."""
    if is_replaceable(path):
        try:
            os.replace(temporary, path.resolve())
            return
        except OSError as error:
            if error.errno not in _IN_PLACE:
                raise
    with temporary.open("rb") as source:
        write_in_place(source, path)


def write_in_place(source: BinaryIO, path: Path) -> None:
    """Overwrite an existing file, pipe or device. A descriptor that was opened with `>>` is appended to."""
    descriptor = own_descriptor(path)
    append = 0 if descriptor is None else fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
    try:
        opened = os.open(path, os.O_WRONLY | append)
    except OSError:
        if descriptor is None:
            raise
        opened = os.dup(descriptor)  # a socket, such as systemd's journal, or another user's pipe
    with os.fdopen(opened, "wb") as file:
        shutil.copyfileobj(source, file)
        file.flush()
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            if not append:
                file.truncate()  # last, so that the file is never empty
            os.fsync(file.fileno())
