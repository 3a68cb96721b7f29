"""Archive the Raft log next to the newest backup in a directory, for `coordctl backup follow`.

A backup and the log after it allow point-in-time restore; `coordd.backups.log_file` describes the
files. If the servers compact entries before they are read, the archive has a gap, and a new backup
is taken.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coordd.backups.archive_file import meta_of
from coordd.backups.log_file import BackupLog, Start, log_of
from coordd.backups.with_groups import missing_groups
from coordd.client.recipes import archives
from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, NotFoundError
from coordd.messages.groups import GroupInfo
from coordd.processes.file_access import exists
from coordd.types import Index
from coordd_cli.backups.clusters import Origin, cluster_of, fetch_origin, group_in
from coordd_cli.backups.files import is_denied, kept_in, record, save_in
from coordd_cli.backups.follower_lock import FollowerLock
from coordd_cli.backups.groups import places
from coordd_cli.core.connect import Link
from coordd_cli.core.render import Renderer

_PAUSE_S = 1.0
_POLL_S = 5.0
"""How often to poll for new groups."""
_RETRY_S = 30.0
"""How long to wait before retrying an unreachable group."""
_BETWEEN_S = 600.0
"""Minimum time between two backups with no log entry in between, so that they can't fill the
disk."""


class _GroupMissingError(CoorddError):
    """A group's follower has no log, because its new backup lacks that group."""


class LogFollower:
    """Archives the log of one cluster to one directory. Mutable."""

    def __init__(
        self,
        link: Link,
        directory: Path,
        render: Renderer,
        first: Link | None = None,
        group: str = "",
        *,
        records: bool = True,
    ) -> None:
        """For a `group`, `link` connects to the group, and `first` to the root cluster, whose
        backups include it. `records` is whether a new backup is reported to the cluster."""
        self._records = records
        self._link = link
        self._first = first or link
        self._group = group
        self._directory = directory
        self._render = render
        self.trouble = ""
        self._own: tuple[Index, float] = (-1, 0.0)
        """Index of the last backup made here, and when the next may be made without log entries."""
        self._superseded: set[Path] = set()
        """The backups that existed before the last one made here. The log never moves to them."""
        self._lock = FollowerLock(directory, render.note)
        self._cluster = self._await_origin()
        self._await_lock()
        log = self._resumed()
        if group and log is None:  # fail now if it has no leader, or each retry would add a partial backup
            with suppress(NotFoundError, ConflictError):
                link.client.ask(archives.log_request(0, 0, link.client.timeout))
        self._log = log or self._begun()

    def run_once(self) -> bool:
        """Write new log entries. Returns False if there are no more. Raises: DeniedError,
        InvalidError, ConflictError, OSError."""
        if not self._try_lock():
            raise ConflictError(f"the lock file in {self._directory} was deleted, and another `backup follow` runs")
        log, client, asked_at = self._log, self._link.client, time.time_ns()
        log.mark_complete(0)
        try:
            piece = client.ask(archives.log_request(log.index, log.term, client.timeout))
        except (NotFoundError, ConflictError) as error:
            return self._skip(str(error))
        except DeniedError, InvalidError:
            raise
        except CoorddError as error:
            return self._wait(f"the log can't be followed for now: {error}")
        self.trouble = ""
        if piece.cluster != log.cluster:
            return self._skip("the cluster id has changed")
        if piece.entries:
            log.append(piece.entries, piece.lag)
        else:  # either clock may be ahead
            log.mark_complete(asked_at if piece.complete_at is None else min(asked_at, piece.complete_at))
        return self._follow_newest() or bool(piece.entries)

    def _try_lock(self) -> bool:
        """Return whether this process may write. The root cluster's lock covers the logs of its groups."""
        return bool(self._group) or self._lock.try_acquire(self._cluster.id)

    def _await_lock(self) -> None:
        """Stand by for as long as another process archives this cluster here."""
        while not self._try_lock():
            self._wait(f"another `backup follow` archives {self._cluster} in {self._directory}; waiting until it exits")
            time.sleep(_PAUSE_S)

    def _await_origin(self) -> Origin:
        """Return the identity of the servers' cluster. If the directory has a log, wait for a
        reply. Raises: CoorddError."""
        while True:
            try:
                return fetch_origin(self._link)
            except DeniedError, InvalidError:
                raise
            except CoorddError as error:
                if self._group or not any(exists(log_of(backup)) for backup in kept_in(self._directory)):
                    raise
                self._wait(f"the log can't be followed for now: {error}")
                time.sleep(_PAUSE_S)

    def _own_backups(self) -> Iterator[Path]:
        """Yield the backups of this cluster and the damaged ones, newest first."""
        for backup in reversed(kept_in(self._directory)):
            if self._group:
                if (meta := group_in(backup, self._group)) is not None and meta.cluster_id == self._cluster.id:
                    yield backup
                continue
            if (origin := cluster_of(backup)) is None or origin.may_be(self._cluster):
                yield backup

    def _wait(self, reason: str) -> bool:
        """Report why archiving is stalled, once per reason. Return False, for `run_once`."""
        if reason != self.trouble:
            self.trouble = reason
            self._render.note(reason)
        return False

    def _skip(self, reason: str) -> bool:
        index, again_at = self._own
        if self._log.index == index and time.monotonic() < again_at:
            return self._wait(
                f"the servers compact their log before a backup is ready ({reason}): raise their trailing_entries;"
                f" the next try is {_BETWEEN_S / 60:.0f} minutes after the last"
            )
        return self._replace(f"a gap after entry {self._log.index}, so a new backup begins: {reason}")

    def _replace(self, note: str) -> bool:
        """Continue with a new backup and its log. Return True, for `run_once`."""
        self._render.note(note)
        self._log.close()
        self._log = self._begun()
        return True

    def _follow_newest(self) -> bool:
        """Switch to the newest usable backup, once the current log has reached its index. Return True
        if a new backup was needed instead."""
        log = self._log
        for backup in self._own_backups():
            if backup in self._superseded or _is_foreign(backup):
                continue
            if is_denied(backup):  # a restore needs a log beside it
                return self._replace(f"{backup} can't be read, so a new backup begins")
            if (path := log_of(backup, self._group)) == log.path:
                return False
            if (start := _start(backup, log.cluster, self._group)) is None:
                continue
            if start.index > log.index:
                return False
            if not log.covers(start) or start.term > log.term:
                return self._replace(f"a gap between {backup} and {log.path}, so a new backup begins")
            self._log = log.hand_over(path, start)
            return False
        return self._skip("the backups were removed")

    def _resumed(self) -> BackupLog | None:
        """Open the newest log in the directory. Return None if it is missing or damaged."""
        backup = next((backup for backup in self._own_backups() if exists(log_of(backup, self._group))), None)
        start = _start(backup, "", self._group) if backup is not None else None
        if backup is None or start is None:
            return None
        try:
            return BackupLog(log_of(backup, self._group), start)
        except (InvalidError, PermissionError) as error:
            self._render.note(f"a new backup begins: {error}")
            return None

    def _begun(self) -> BackupLog:
        """Take a new backup and start a log next to it. The cluster id is fetched first, so that
        the first entries reveal it if another cluster replaces this one in between."""
        self._cluster = fetch_origin(self._link)
        self._await_lock()
        self._superseded = set(kept_in(self._directory))
        backup, meta = save_in(self._first, self._directory, warn=self._render.note)
        self._superseded.discard(backup)  # a deleted backup may have had this name
        if self._records and not missing_groups(meta):
            record(self._first, self._render, meta)
        if self._group and group_in(backup, self._group) is None:
            raise _GroupMissingError(f"the log of the group {self._group} can't begin, because {backup} lacks its keys")
        if not self._cluster.id:  # a server that has yet to join has answered, as during a quorum recovery
            self._cluster = fetch_origin(self._link)
            self._await_lock()
        start = _start(backup, self._cluster.id, self._group)
        if start is None:
            raise InvalidError(f"the log can't begin, because {backup} is unreadable or can't be rolled forward")
        self._own = start.index, time.monotonic() + _BETWEEN_S
        return BackupLog(log_of(backup, self._group), start)


def _is_foreign(backup: Path) -> bool:
    """Return whether a backup is private to another ordinary user. That user may archive another
    cluster here, and the two archivers would answer each other's new backups forever."""
    try:
        return is_denied(backup) and backup.stat().st_uid not in (0, os.geteuid())
    except FileNotFoundError:
        return False


def _start(backup: Path, cluster: str, group: str) -> Start | None:
    """Return where the log of a backup begins, or None if the backup can't be rolled forward."""
    try:
        with backup.open("rb") as file:
            meta = meta_of(file, group)
    except InvalidError, FileNotFoundError, PermissionError:
        return None
    return Start(meta.index, meta.term, cluster) if meta.others else None


@dataclass
class _Group:
    link: Link
    follower: LogFollower
    again_at: float = 0.0
    """When to retry the group after it was unreachable."""


class Followers:
    """Follows the logs of a cluster and its groups, including groups added later. Mutable."""

    def __init__(self, link: Link, directory: Path, render: Renderer, *, records: bool = True) -> None:
        self._link, self._directory, self._render = link, directory, render
        self._records = records
        self._first = LogFollower(link, directory, render, records=records)
        self._groups: dict[str, _Group] = {}
        """By the id of their cluster."""
        self._look_at = 0.0
        self._trouble = ""

    def run_once(self) -> bool:
        """Poll each cluster once for new entries. Returns and raises like `LogFollower.run_once`."""
        news = self._first.run_once()  # first, because it takes the lock if the cluster was replaced
        if time.monotonic() >= self._look_at:
            self._look_at = time.monotonic() + self._look()
        for cluster_id, group in list(self._groups.items()):
            if time.monotonic() >= group.again_at:
                try:
                    news = group.follower.run_once() or news
                except _GroupMissingError as error:
                    self._render.note(str(error))
                    self._groups.pop(cluster_id).link.close()
                    self._look_at = time.monotonic() + _RETRY_S
                if group.follower.trouble:  # it must not hold up the others
                    group.again_at = time.monotonic() + _RETRY_S
        return news

    def _look(self) -> float:
        """Start following new groups and drop removed ones. Return the seconds until the next
        poll."""
        try:
            shard_map = places(self._link)
            if shard_map is None:
                return _RETRY_S
            wanted = {group.cluster_id: shard_map.groups[group.name] for group in shard_map.with_keys}
            for ended in self._groups.keys() - wanted.keys():
                self._groups.pop(ended).link.close()
            self._begin_all([group for cluster_id, group in wanted.items() if cluster_id not in self._groups])
        except DeniedError, InvalidError:
            raise
        except CoorddError as error:
            if str(error) != self._trouble:
                self._trouble = str(error)
                self._render.note(f"groups can't be followed for now: {error}")
            return _RETRY_S
        self._trouble = ""
        return _POLL_S

    def _begin_all(self, groups: list[GroupInfo]) -> None:
        """Start following each group that is reachable, and then raise the first error."""
        errors = []
        for group in groups:
            try:
                self._begin(group)
            except DeniedError, InvalidError:
                raise
            except CoorddError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _begin(self, group: GroupInfo) -> None:
        link = self._link.to_group(group)
        try:
            follower = LogFollower(link, self._directory, self._render, self._link, group.name, records=self._records)
        except BaseException:
            link.close()
            raise
        self._groups[group.cluster_id] = _Group(link, follower)
