"""Save backups as files, and open them.

A backup is written to a temporary file and read again. Only then does it get its name, so a save
that fails leaves the earlier backups as they were. A partial backup, which lacks the keys of a Raft
group that could not be reached, gets the suffix `.partial`, and never displaces a complete one.

`save_in` saves to a directory and keeps only the newest backups there. Several clusters may share
a directory (`backups/clusters.py`): each counts, removes and restores only its own backups.
"""

import gzip
import os
import re
import shutil
import stat
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path
from typing import IO, NamedTuple, TextIO

from coordd import limits
from coordd.backups import synced_file
from coordd.backups.archive_file import Meta, read_meta
from coordd.backups.log_file import cluster_in, log_of, mark_of
from coordd.backups.tar_stream import GZIP_MAGIC, UNREADABLE
from coordd.backups.with_groups import Backup, missing_groups, read_backup, record_request
from coordd.errors import CoorddError, InvalidError, NotFoundError
from coordd.limits.reader import as_regular_file, seekable_copy
from coordd.processes.advice import shell_command
from coordd.processes.file_access import exists, is_directory, is_file, is_replaceable
from coordd.processes.files import replace_with, sync_directory, temporary_for
from coordd_cli.backups.clusters import Origin, cluster_of, fetch_origin
from coordd_cli.backups.transfers import save
from coordd_cli.core import progress
from coordd_cli.core.call import UsageError
from coordd_cli.core.connect import Link
from coordd_cli.core.render import Renderer

_KEPT = re.compile(r"state-(?P<time>\d{8}T\d{6}Z)(-(?P<index>\d+))?\.(snap|partial)")
_TEMPORARY = re.compile(r"\.state(\.\w{8}|-\d{8}T\d{6}Z.*)")
"""The names of a backup while it is saved, and of a log while it is handed over."""
STDIN, STDOUT = "standard input", "standard output"
_PARTIAL = ".partial"
_READ_BYTES = 1024 * 1024
_ABANDONED_S = 24 * 3600.0
"""A temporary file that is older than this was left by a save that was killed."""


class _Saved(NamedTuple):
    file: Path
    meta: Meta
    errors: Mapping[str, CoorddError]
    """Why groups are missing, by name."""


def _require_complete(
    name: Path | str, errors: Mapping[str, CoorddError], warn: Callable[[str], None] | None = None
) -> None:
    if errors:
        reasons = "; ".join(f"{group}: {error}" for group, error in errors.items())
        message = f"{name} lacks the keys of some groups ({reasons})"
        if warn is None:
            raise CoorddError(message)
        warn(f"warning: {message}")


def save_as(link: Link, file: Path, *, stale: bool = False) -> Meta:
    """Save the cluster's state as this file. Raises: CoorddError."""
    if is_directory(file):
        raise UsageError(f"{file} is a directory: use --keep N to save into it")

    def name(meta: Meta) -> Path:
        """Return the file to write. A pipe or device holds no earlier backup, so it takes a partial one."""
        return file.with_name(file.name + _PARTIAL) if missing_groups(meta) and is_replaceable(file) else file

    saved = _save(link, file, name, stale=stale)
    _require_complete(saved.file, saved.errors)
    return saved.meta


def save_to_stdout(link: Link, *, stale: bool = False) -> Meta:
    """Write the cluster's state to standard output, once it is verified. Raises: CoorddError."""
    descriptor = _redirected(sys.stdout, STDOUT)
    _require_temporary_directory()
    with wrap_os_errors("a temporary file can't be written"), synced_file.temporary() as temporary:
        meta, errors = save(link, temporary, stale=stale)
        with ExitStack() as stack:
            _read(temporary, "the temporary file", stack)
        temporary.seek(0)
        with wrap_os_errors(f"{STDOUT} can't be written"), open(descriptor, "wb", closefd=False) as out:
            shutil.copyfileobj(temporary, out)
            out.flush()
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.fsync(descriptor)
    _require_complete(f"the backup on {STDOUT}", errors)
    return meta


def require_directory(directory: Path) -> None:
    """Raise CoorddError if the directory is missing: it may be on a disk that is not mounted."""
    if not exists(directory):
        create = shell_command("install -d -m 700 {}", directory)
        raise CoorddError(f"{directory} can't be written: no such directory; create it first: {create}")


def save_in(
    link: Link, directory: Path, keep: int = 0, *, stale: bool = False, warn: Callable[[str], None] | None = None
) -> tuple[Path, Meta]:
    """Save the cluster's state in a directory, in a form that can be rolled forward. Unless `keep`
    is 0, keep only that many of this cluster's newest backups. With `warn`, a partial backup is only
    a warning. Raises: CoorddError."""

    def name(meta: Meta) -> Path:
        """Return an unused name. Another cluster may have saved a backup in the same second."""
        times = (time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(at)) for at in count(int(time.time())))
        files = (directory / f"state-{at}-{meta.index}.snap" for at in times)
        file = next(file for file in files if not exists(file) and not exists(file.with_suffix(_PARTIAL)))
        return file.with_suffix(_PARTIAL) if missing_groups(meta) else file

    require_directory(directory)
    if keep:
        _prune_before_save(link, directory, keep)
    saved = _save(link, directory / "state", name, stale=stale, owner=directory)
    if keep:
        _remove_all_but(keep, directory, Origin(saved.meta.cluster_id, saved.meta.cluster), saved.file)
    _require_complete(saved.file, saved.errors, warn)
    return saved.file, saved.meta


def record(link: Link, render: Renderer, meta: Meta, *, stale: bool = False) -> None:
    """Report a complete backup to the cluster. A failure is only a warning."""
    try:
        if request := record_request(meta, stale=stale):
            link.client.ask(request)
    except CoorddError as error:
        render.note(f"the backup is complete, but the metric backup_age_seconds may not show it: {error}")


def is_discarded(file: Path | int) -> bool:
    """Return whether a path or a descriptor is /dev/null."""
    with suppress(OSError):
        return os.path.samestat(os.stat(file), os.stat(os.devnull))
    return False


def is_denied(backup: Path) -> bool:
    """Return whether this user may not read a backup. Its cluster is then unknown."""
    return not os.access(backup, os.R_OK) and exists(backup)


def kept_in(directory: Path) -> list[Path]:
    """Return the backups that `save_in` wrote to a directory, in the order of `oldest_first`."""
    return oldest_first(file for file in directory.iterdir() if _KEPT.fullmatch(file.name))


def oldest_first(backups: Iterable[Path]) -> list[Path]:
    """Sort backups that `save_in` has named: those of one cluster by index, and otherwise by time.

    The time in a name is the end of the save by its host's clock, so it can contradict the index. The
    indexes of two clusters can't be compared, so each cluster's backups only swap places with each other.
    """
    keys = {
        file: (match["time"], int(match["index"] or 0)) for file in backups if (match := _KEPT.fullmatch(file.name))
    }
    ordered = sorted(keys, key=lambda file: (keys[file], file))
    if all(keys[earlier][1] <= keys[later][1] for earlier, later in pairwise(ordered)):
        return ordered  # the usual case needs no file's content
    positions = defaultdict[str, list[int]](list)
    for position, file in enumerate(ordered):
        origin = cluster_of(file)
        if keys[file][1] and (cluster_id := origin.id if origin else cluster_in(log_of(file))):
            positions[cluster_id].append(position)
    for own in positions.values():
        by_index = sorted((ordered[position] for position in own), key=lambda file: keys[file][1])
        for position, file in zip(own, by_index, strict=True):
            ordered[position] = file
    return ordered


@contextmanager
def opened(file: Path) -> Iterator[Backup]:
    """Open a backup. Raises: CoorddError if it is not complete."""
    if is_directory(file):
        raise UsageError(f"{file} is a directory: name a file in it, or a point in time with --at")
    _require_temporary_directory()
    with wrap_os_errors(f"{file} can't be read"), ExitStack() as stack:
        seekable = stack.enter_context(as_regular_file(file, limits.BACKUP, GZIP_MAGIC))
        yield _read(stack.enter_context(seekable.open("rb")), file, stack)


@contextmanager
def opened_stdin() -> Iterator[Backup]:
    """Like `opened`, for standard input. /dev/stdin can't be opened if it is a socket or another user's pipe."""
    _redirected(sys.stdin, STDIN)
    _require_temporary_directory()
    with wrap_os_errors(f"{STDIN} can't be copied to {tempfile.gettempdir()}"), ExitStack() as stack:
        copy = stack.enter_context(seekable_copy(sys.stdin.buffer, limits.BACKUP, STDIN, GZIP_MAGIC))
        yield _read(copy, STDIN, stack)


@contextmanager
def of_cluster(opening: AbstractContextManager[Backup], named: str) -> Iterator[Backup]:
    """Open a backup. Raises: NotFoundError unless `named` is its cluster's name or id, or is empty."""
    with opening as backup:
        origin = Origin(backup.first.meta.cluster_id, backup.first.meta.cluster)
        if named and named not in origin:
            raise NotFoundError(f"this is a backup of cluster {origin}, not of {named}")
        yield backup


def _read(source: IO[bytes], name: Path | str, stack: ExitStack) -> Backup:
    with name_invalid(name), progress.phase("verifying the backup"):
        return read_backup(source, stack)


def _redirected(stream: TextIO, name: str) -> int:
    """Return the descriptor of a standard stream. Raises: UsageError if it is a terminal."""
    if stream.isatty():
        raise UsageError(f"{name} is a terminal: redirect it, or name a file; use `kubectl exec` without -t")
    return stream.fileno()


def _require_temporary_directory() -> None:
    try:
        tempfile.gettempdir()
    except FileNotFoundError as error:
        raise CoorddError("no temporary directory is writable: set TMPDIR to one with room for the state") from error


@contextmanager
def name_invalid(file: Path | str) -> Iterator[None]:
    try:
        yield
    except InvalidError as error:
        raise InvalidError(f"{file} is not a valid backup: {error.text}") from error


def _save(link: Link, beside: Path, name: Callable[[Meta], Path], *, stale: bool, owner: Path | None = None) -> _Saved:
    """Save the state to a temporary file, check it, and give it the name that `name` returns. If root
    saves it, it gets the owner of the directory `owner`, because that user's `backup follow` must read it.
    Raises: CoorddError."""
    with wrap_os_errors(f"{beside} can't be written"), temporary_for(beside) as temporary:
        with synced_file.create(temporary) as out:
            errors = save(link, out, temporary.parent, stale=stale).errors
            out.flush()
            if owner is not None:
                _give_away(out.fileno(), temporary, owner)
            os.fsync(out.fileno())
        with opened(temporary) as backup:
            meta = backup.first.meta
        file = name(meta)
        if owner is None:
            replace_with(temporary, file)
        else:  # in a shared directory, another save may have chosen the same name
            while not _rename_if_unused(temporary, file):
                file = name(meta)
        sync_directory(temporary.parent)  # before an older backup is removed
    return _Saved(file, meta, errors)


def _rename_if_unused(temporary: Path, file: Path) -> bool:
    """Rename a file, or return False if the new name exists. Without hard links, replace that name."""
    try:
        os.link(temporary, file, follow_symlinks=False)
    except FileExistsError:
        return False
    except OSError:
        replace_with(temporary, file)
    else:
        temporary.unlink()
    return True


def _give_away(descriptor: int, path: Path, directory: Path) -> None:
    """Give the open file the directory's owner, if this process may. That owner could have replaced
    `path` by a link to another file, which must keep its owner."""
    status, owner = os.fstat(descriptor), directory.stat()
    if os.geteuid() == 0 and status.st_nlink == 1 and os.path.samestat(status, path.lstat()):
        with suppress(PermissionError):  # e.g. NFS with root_squash
            os.fchown(descriptor, owner.st_uid, owner.st_gid)


def _prune_before_save(link: Link, directory: Path, keep: int) -> None:
    """Apply `keep` first, so that a lower value makes room on a full disk. The save reports any error."""
    with suppress(CoorddError, OSError):
        if len(kept_in(directory)) > keep and (cluster := fetch_origin(link)).id:
            _remove_all_but(keep, directory, cluster)


def _remove_all_but(keep: int, directory: Path, cluster: Origin, saved: Path | None = None) -> None:
    """Remove the oldest backups of a cluster with their logs, and temporary files that were left.

    The newest `keep` complete backups stay, however many partial ones follow them. So do the backup that
    was just `saved`, and the newest intact one. After a save, damaged backups count as this cluster's,
    or they would stay forever, unless their log names another cluster.
    """

    def is_own(backup: Path) -> bool:
        if origin := cluster_of(backup):
            return origin.may_be(cluster)
        return saved is not None and not is_denied(backup) and Origin(cluster_in(log_of(backup)), "").may_be(cluster)

    own = list(filter(is_own, kept_in(directory)))
    complete = [backup for backup in own if not _is_partial(backup)]
    expired = {*own[:-keep]} - {*complete[-keep:], saved}
    if expired:
        expired -= {next((backup for backup in reversed(complete) if backup == saved or _is_intact(backup)), None)}
    for old in sorted(expired):
        old.unlink(missing_ok=True)
        for log in (log_of(old), *directory.glob(log_of(old, "*").name)):
            log.unlink(missing_ok=True)
            mark_of(log).unlink(missing_ok=True)
    for temporary in filter(is_file, directory.glob(".state*")):
        with suppress(FileNotFoundError):  # another save has just finished
            status = temporary.stat()
            is_users_data = status.st_size and not _TEMPORARY.fullmatch(temporary.name)
            if not is_users_data and status.st_mtime < time.time() - _ABANDONED_S:
                temporary.unlink()


def _is_intact(backup: Path) -> bool:
    """Verify a backup by gzip's checksums. Unlike `opened`, this needs no disk space."""
    try:
        with gzip.open(backup) as content:
            while content.read(_READ_BYTES):
                pass
    except (OSError, *UNREADABLE):
        return False
    return cluster_of(backup) is not None


def _is_partial(backup: Path) -> bool:
    """Check the file's content: earlier versions gave partial backups ordinary names."""
    try:
        with backup.open("rb") as file:
            return bool(missing_groups(read_meta(file)))
    except InvalidError, OSError:
        return False


@contextmanager
def wrap_os_errors(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CoorddError(f"{what}: {error.strerror or error}") from error
