"""Rebuilds the state at a point in time from a directory of backups and logs.

The root cluster's log and each group's must be known to be complete up to that time. A later backup
can show that too: if a group has the index at which its log ends, nothing was written in between.
"""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple

from coordd.backups import synced_file
from coordd.backups.archive_file import Archive, GroupArchive, Meta
from coordd.backups.log_file import log_of, mark_of, read_entries
from coordd.backups.point_in_time import LogEndsError, Moment, RootCommits, newest_before, state_at
from coordd.backups.with_groups import Backup, read_archive
from coordd.errors import NotFoundError
from coordd.processes.file_access import exists
from coordd_cli import progress
from coordd_cli.backups.clusters import group_in, of_one_cluster
from coordd_cli.backups.files import kept_in, name_invalid, opened, wrap_os_errors
from coordd_cli.call import Call


class _GroupBackup(NamedTuple):
    file: Path
    meta: Meta
    """The metadata of the group's archive."""
    saved_after: int
    """The time of the last write in either cluster."""
    root_index: int


@contextmanager
def opened_at(call: Call, directory: Path, moment: Moment, cluster: str) -> Iterator[Backup]:
    """Open the state at a point in time, rebuilt from a backup in the directory and its logs.
    `cluster` is passed to `of_one_cluster` as `named`. Raises: CoorddError."""
    with wrap_os_errors(f"the backups in {directory} can't be read"), ExitStack() as stack:
        every = kept_in(directory)
        own = of_one_cluster(every, cluster, lambda: call.link)
        try:
            backup = newest_before(moment, own)
        except NotFoundError as error:
            others = "; there are backups of other clusters: name one with --cluster" if len(own) < len(every) else ""
            raise NotFoundError(error.text + others) from error
        rebuild = _Rebuild(call, stack, own, has_marks=exists(mark_of(log_of(backup))))
        first = rebuild.root(moment, backup)
        time = moment.time or first.meta.time
        yield Backup(first, {group.name: rebuild.group(time, group, log_of(backup)) for group in first.meta.groups})


class _Rebuild:
    def __init__(self, call: Call, stack: ExitStack, backups: list[Path], *, has_marks: bool) -> None:
        """`has_marks` is False for the logs of an earlier version, which recorded no completeness."""
        self._call = call
        self._stack = stack
        self._backups = backups
        self._has_marks = has_marks
        self._commits = RootCommits()

    def root(self, moment: Moment, backup: Path) -> Archive:
        with opened(backup) as begun:
            try:
                return self._state_at(moment, backup, begun.first)
            except LogEndsError as error:
                if moment.index:
                    raise
                later = (meta.time for file in self._backups if (meta := group_in(file, "")) is not None)
                resumes_at = min((time for time in later if time > moment.time), default=0)
                raise NotFoundError(f"{error.text}, or {_choices(error.time, resumes_at)}") from error

    def group(self, time: int, group: GroupArchive, root_log: Path) -> Archive:
        """Return the state of a group at a time. Raises: CoorddError."""
        candidates = list(self._backups_of(group))
        is_too_new = partial(self._commits.has_later_decision, group.name, root_log)
        earlier = (backup for backup in reversed(candidates) if backup.meta.time <= time)
        base = next((backup for backup in earlier if not is_too_new(backup.root_index)), None)
        if base is None:
            first = f": the first is from {_format(candidates[0].saved_after + 999)}" if candidates else ""
            raise NotFoundError(f"there is no backup of the group {group.name} from before that moment{first}")
        log = log_of(base.file, group.name)
        last = max((entry.index for entry in read_entries(log)), default=0) if exists(log) else 0
        last = max(last, base.meta.index)
        complete_at = max(backup.saved_after for backup in candidates if backup.meta.index <= last)
        resumes_at = min((backup.saved_after for backup in candidates if backup.meta.index > last), default=0)
        if not (self._has_marks or resumes_at) and complete_at < time:
            self._call.render.note(
                f"an earlier version archived these logs: if the log of the group {group.name} was not followed"
                " until that moment, its last writes are missing"
            )
            complete_at = time
        with base.file.open("rb") as source, ExitStack() as files:
            with name_invalid(base.file):
                archive = read_archive(source, files, group.name)
            try:
                return self._state_at(Moment(time=time), log.with_suffix(".snap"), archive, group.name, complete_at)
            except LogEndsError as error:
                raise NotFoundError(
                    f"the archived log of the group {group.name} does not reach that moment:"
                    f" {_choices(error.time, resumes_at)}"
                ) from error

    def _backups_of(self, group: GroupArchive) -> Iterator[_GroupBackup]:
        for file in self._backups:
            meta, root = group_in(file, group.name), group_in(file, "")
            if meta is not None and root is not None and meta.cluster_id == group.cluster_id:
                yield _GroupBackup(file, meta, max(meta.time, root.time), root.index)

    def _state_at(
        self, moment: Moment, backup: Path, archive: Archive, group: str = "", complete_at: int = 0
    ) -> Archive:
        spool = self._stack.enter_context(synced_file.temporary())
        with tempfile.TemporaryDirectory() as work, progress.phase("replaying the log"):
            return state_at(moment, backup, archive, Path(work), spool, self._commits, group, complete_at)


def _choices(complete_at: int, resumes_at: int) -> str:
    later = f", or from {_format(resumes_at + 999)} on" if resumes_at else ""
    return f"choose a time up to {_format(complete_at)}{later}"


def _format(time: int) -> str:
    """Return a time as `--at` takes it, rounded down to a microsecond."""
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time // 1000)).isoformat()
