"""Write the files that users name, atomically and with the permissions that they had."""

import errno
import filecmp
import grp
import os
import pwd
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

from coordd.errors import ConfigError, CoorddError
from coordd.processes.file_access import exists, is_replaceable
from coordd.processes.files import copy_acl, replace_with, temporary_for, write_in_place
from coordd.processes.terminal import for_stdout

_NEW_FILE_MODE = 0o644


def is_output(path: Path) -> bool:
    """Return whether the path is this program's own standard output, and that is a pipe or a file."""
    with suppress(OSError):
        return not is_replaceable(path) and os.path.samestat(path.stat(), os.fstat(1)) and path != Path(os.devnull)
    return False


def write_new(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Write a file that must not exist yet. Raises: OSError."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)


def require_new(path: Path, advice: str = "name a new file") -> None:
    """Raise ConfigError if the name is taken, even by a dangling link, or its directory is not writable."""
    if exists(path) or os.path.islink(path):
        raise ConfigError(f"{path} exists already: {advice}")
    if not os.access(path.parent, os.W_OK):
        raise ConfigError(f"{path} can't be written: its directory is missing or not writable")


def require_writable(path: Path) -> None:
    """Raise ConfigError if `replace_file` would fail, as far as permissions tell."""
    try:
        path.stat()
    except FileNotFoundError, PermissionError:
        pass
    except OSError as error:
        raise ConfigError(f"{path} can't be written: {error.strerror}") from error
    directory = path.resolve().parent
    if not os.access(directory, os.W_OK) and not os.access(path, os.W_OK):
        raise ConfigError(f"{path} can't be written: {directory} is not a directory that you can write to")


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file's content, and keep its mode, owner, group and ACL. Raises: CoorddError."""
    with _reported(path):
        if _keeps_inode(path):
            write_in_place(BytesIO(for_stdout(content) if is_output(path) else content), path)
        else:
            with _staged(path, BytesIO(content)) as temporary:
                replace_with(temporary, path)


def _keeps_inode(path: Path) -> bool:
    """Return whether `replace_file` writes in place. Containers that bind-mount a single file from
    /dev/shm rely on that, because such a mount does not follow a rename."""
    return not is_replaceable(path) or (path.absolute().is_relative_to("/dev") and os.access(path, os.W_OK))


def replace_files(contents: Mapping[Path, bytes], *, renames_in_shm: bool = False) -> None:
    """Replace all of these regular files, or none. Raises: CoorddError.

    The new contents and copies of the old ones are written first, so a rollback needs no disk space.
    A file in /dev/shm keeps its inode, unless `renames_in_shm` is set.
    """
    if len(contents) == 1 and not renames_in_shm:  # needs no copy, and so no permission to read the old file
        replace_file(*next(iter(contents.items())))
        return
    with ExitStack() as temporaries, ExitStack() as rollback:
        new, old = {}, {}
        for path, content in contents.items():
            with _reported(path):
                new[path] = temporaries.enter_context(_staged(path, BytesIO(content)))
            with _reported(path, "copied for a rollback"):
                if exists(path):
                    with path.open("rb") as file:
                        old[path] = temporaries.enter_context(_staged(path, file))
        for path, temporary in new.items():
            replace = _overwrite_with if _keeps_inode(path) and not renames_in_shm else replace_with
            rollback.callback(_restore, path, old.get(path), replace)  # first, since a write in place can fail halfway
            with _reported(path):
                replace(temporary, path)
        rollback.pop_all()


def _overwrite_with(temporary: Path, path: Path) -> None:
    with temporary.open("rb") as source:
        write_in_place(source, path)


def _restore(path: Path, copy: Path | None, replace: Callable[[Path, Path], None]) -> None:
    with _reported(path, "restored after a failed write"):
        if copy is None:
            path.resolve().unlink(missing_ok=True)
        elif not filecmp.cmp(copy, path, shallow=False):
            replace(copy, path)


@contextmanager
def _staged(path: Path, source: BinaryIO) -> Iterator[Path]:
    """Yield a synced temporary file with the content of `source` and the permissions of `path`."""
    with temporary_for(path) as temporary:
        with temporary.open("wb") as file:
            shutil.copyfileobj(source, file)
            _take_over_permissions(file.fileno(), path)
            file.flush()
            os.fsync(file.fileno())
        yield temporary


@contextmanager
def _reported(path: Path, action: str = "written") -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CoorddError(f"{path} can't be {action}: {error.strerror or error}") from error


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
    for owner, group in ((-1, before.st_gid), (before.st_uid, -1)):
        try:
            os.fchown(descriptor, owner, group)
        except PermissionError:
            pass  # any member may set the group, but only root the owner
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL means that this user namespace does not map the id
                raise
    copy_acl(target, descriptor)
    os.fchmod(descriptor, before.st_mode & 0o7777)


def _umask() -> int:
    mask = os.umask(0o022)
    os.umask(mask)
    return mask
