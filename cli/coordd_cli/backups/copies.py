"""Copies a cluster's backups and logs to REMOTE/CLUSTER_ID, for `coordctl backup copy`.

A remote file never becomes shorter, because of two rules:

- **Each backup has one writer.** Two hosts have files of the same name if one has fetched them, or if both
  saved in the same second. rclone has no conditional write, so a host first uploads the marker
  `NAME.WRITER.owner`, lists the directory again, and continues only if the backup has no other marker.
- **That writer uploads only files that have grown.** A `.complete` file has a fixed size. It is read before
  its log and uploaded after it, so it never claims more than the remote log contains.
"""

import fcntl
import hashlib
import os
import secrets
import shutil
import socket
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from coordd.backups.log_file import log_of, mark_of
from coordd.backups.with_groups import missing_groups, record_request
from coordd.errors import ConflictError, CoorddError, InUseError, NotFoundError
from coordd.limits.reader import has_content
from coordd.processes.file_access import exists
from coordd_cli.backups.clusters import cluster_of, fetch_origin, group_in
from coordd_cli.backups.files import kept_in, require_directory, save_in, wrap_os_errors
from coordd_cli.backups.health import stalled_archiver
from coordd_cli.backups.rclone import UPLOAD, Remote
from coordd_cli.core.call import Call

_WRITER, _RECORDED = ".copy-writer", ".copy-recorded"
_ID_BYTES = 16


def copy_backups(call: Call, directory: Path, remote: str) -> None:
    """Upload what the remote lacks, newest first, and then record the newest backup. Raises: CoorddError."""
    (root := Remote(remote)).require_configured()
    require_directory(directory)
    with wrap_os_errors(f"the backups in {directory} can't be copied"), _locked(directory) as writer:
        cluster_id = _cluster_id(call, directory)
        if not (backups := backups_of(directory, cluster_id)):
            raise NotFoundError(f"{directory} has no backup of the cluster {cluster_id}")
        if (meta := group_in(backups[-1], "")) and (stalled := stalled_archiver(directory, meta)):
            call.render.note(f"warning: {stalled}")
        target = Remote(root.join(cluster_id))
        uploader = _Uploader(target, writer)
        if not uploader.copy(backups[-1], is_recent=True):
            call.render.note(
                f"the copy of {backups[-1].name} has another writer or a longer log, so a new backup begins"
            )
            backups.append(save_in(call.link, directory)[0])
            if not uploader.copy(backups[-1], is_recent=True):
                raise ConflictError(f"another host also copies {backups[-1].name}: repeat this command")
        for backup in reversed(backups[:-1]):
            try:
                uploader.copy(backup, is_recent=backup == backups[-2])
            except CoorddError, FileNotFoundError:
                if exists(backup):  # otherwise `backup save --keep` has just removed it
                    raise
        _record_once(call, backups[-1])
    call.render.done(f"{target.path}: files copied: {len(uploader.copied)}", remote=target.path, files=uploader.copied)


def backups_of(directory: Path, cluster_id: str) -> list[Path]:
    """Return the readable backups of a cluster, oldest first."""
    kept = kept_in(directory) if exists(directory) else []
    return [path for path in kept if (origin := cluster_of(path)) and origin.id == cluster_id]


def _cluster_id(call: Call, directory: Path) -> str:
    """Return the running cluster's id. In an outage, the end of the log must still leave the host."""
    try:
        if cluster_id := fetch_origin(call.link).id:
            return cluster_id
        raise NotFoundError("the cluster is not bootstrapped")
    except CoorddError as error:
        for backup in reversed(kept_in(directory)):
            if (origin := cluster_of(backup)) and origin.id:
                call.render.note(f"copying the files of {origin}, which has the newest backup: {error}")
                return origin.id
        raise


def _open_state(path: Path) -> int:
    """Open or create a file that the directory's owner can still use after a run as root."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    with suppress(PermissionError):
        os.fchown(descriptor, path.parent.stat().st_uid, -1)
    return descriptor


@contextmanager
def _locked(directory: Path) -> Iterator[str]:
    """Exclude other runs, and yield the writer's id. A clone of the directory gets another id."""
    with open(_open_state(directory / _WRITER), "r+b", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise InUseError(f"another `coordctl backup copy` is running in {directory}") from error
        if not (seed := file.read(_ID_BYTES)):
            file.write(seed := secrets.token_bytes(_ID_BYTES))
        location = f"{socket.gethostname()} {os.fstat(file.fileno()).st_ino}"
        yield hashlib.blake2b(seed + location.encode(), digest_size=8).hexdigest()


def _record_once(call: Call, backup: Path) -> None:
    """Reset the backup age once for each backup, so that the age also grows when no new backup is saved."""
    state, meta = backup.with_name(_RECORDED), group_in(backup, "")
    if meta is None or missing_groups(meta) or (exists(state) and has_content(state, backup.name.encode())):
        return
    try:
        if request := record_request(meta, stale=False):
            if fetch_origin(call.link).id != meta.cluster_id:
                return
            call.link.client.ask(request)
    except CoorddError as error:
        call.render.note(f"the copy is complete, but the metric backup_age_seconds may not show it yet: {error}")
        return
    with open(_open_state(state), "r+b") as file:
        file.truncate(file.write(backup.name.encode()))


def _outdated(backup: Path, local: Mapping[Path, int], remote: Mapping[str, int], *, is_recent: bool) -> list[Path]:
    """Return the files of a backup to upload, in order, from their local and remote sizes."""
    growth = {file: size - remote.get(file.name, 0) for file, size in local.items()}
    files = [backup] if growth[backup] > 0 else []
    for log in sorted(file for file in local if file.suffix == ".log" and growth[file] >= 0):
        files += [log] if growth[log] else []
        mark = mark_of(log)
        if local.get(mark) and growth[mark] >= 0 and (is_recent or growth[log] or growth[mark]):
            files.append(mark)
    return files


class _Uploader:
    def __init__(self, remote: Remote, writer: str) -> None:
        self._remote, self._writer = remote, writer
        self._sizes = remote.sizes()
        self.copied: list[str] = []

    def copy(self, backup: Path, *, is_recent: bool) -> bool:
        """Upload a backup with its logs. Return False if it has another writer, or a remote log is longer.
        The `.complete` files of a recent backup change even if its logs don't."""
        marker = f"{backup.stem}.{self._writer}.owner"
        if self._markers(backup) - {marker}:
            return False
        logs = [log for log in (log_of(backup), *backup.parent.glob(log_of(backup, "*").name)) if exists(log)]
        with tempfile.TemporaryDirectory() as work:
            if marker not in self._sizes:
                Path(work, marker).write_text(f"{socket.gethostname()}\n", encoding="utf-8")
                self._remote.upload(Path(work, marker), marker)
                self._sizes = self._remote.sizes()
                if marker not in self._sizes:
                    raise CoorddError(f"{self._remote.path} does not list {marker}, which was just uploaded")
                if self._markers(backup) != {marker}:
                    return False
            for name in (log.name for log in logs):
                if name not in self._sizes and name + UPLOAD in self._sizes:  # the next upload would overwrite it
                    self._remote.finish_upload(name)
                    self._sizes[name] = self._sizes.pop(name + UPLOAD)
            sources = {mark: Path(shutil.copy(mark, work)) for mark in map(mark_of, logs) if exists(mark)}
            sources |= {file: file for file in (backup, *logs)}
            local = {file: source.stat().st_size for file, source in sources.items()}
            for file in _outdated(backup, local, self._sizes, is_recent=is_recent):
                source = Path(shutil.copy(file, work)) if file in logs else sources[file]
                if source.stat().st_size < local[file]:  # a restarted archiver drops an incomplete record
                    raise ConflictError(f"{file} was truncated during the copy: repeat this command")
                self._remote.upload(source, file.name)
                self.copied.append(file.name)
        return all(local[log] >= self._sizes.get(log.name, 0) for log in logs)

    def _markers(self, backup: Path) -> set[str]:
        prefix = f"{backup.stem}."
        return {name for name in self._sizes if name.startswith(prefix) and name.endswith(".owner")}
