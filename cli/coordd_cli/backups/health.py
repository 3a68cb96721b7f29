"""Find damage, gaps and a stopped archiver in a directory of backups, for `coordctl backup check`."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from coordd.backups.archive_file import Meta
from coordd.backups.log_file import LoggedEntry, first_entry, log_of, mark_of, read_entries
from coordd.errors import CoorddError, InvalidError, NotFoundError
from coordd.processes.file_access import exists
from coordd_cli.backups.clusters import group_in
from coordd_cli.backups.coverage import (
    Coverage,
    backups_beside,
    backups_in,
    coverage_of,
    furthest,
    later_orphaned_logs,
    later_upload,
    shifted_logs,
)
from coordd_cli.backups.files import kept_in, opened, wrap_os_errors
from coordd_cli.backups.follower_lock import lock_path

_STALLED_S = 180.0
"""A running archiver writes every second: to its log, or in an idle cluster to the `.complete` file."""


def stalled_archiver(directory: Path, meta: Meta) -> str:
    """Return a message if an archiver has run in the directory, and a log of the cluster or of one of its
    groups has stopped advancing. Otherwise return "". `meta` describes the cluster's newest backup."""
    lock = lock_path(directory, meta.cluster_id)
    with suppress(OSError, CoorddError):
        if not exists(lock) or _is_recent(lock):  # a new archiver first saves a backup
            return ""
        backups = kept_in(directory)
        for group in ("", *(group.name for group in meta.groups)):
            active = (backup for backup in backups if _is_advancing(log_of(backup, group)))
            if not any((root := group_in(backup, "")) and root.cluster_id == meta.cluster_id for backup in active):
                return (
                    f"the archived log{_of(group)} in {directory} has not advanced for {_STALLED_S / 60:.0f} minutes:"
                    f" start or repair `backup follow` (the unit coordd-backup-log), or delete {lock} if it is retired"
                )
    return ""


def _is_advancing(log: Path) -> bool:
    return _is_recent(log) or _is_recent(mark_of(log))


def _is_recent(file: Path) -> bool:
    """Return whether a file was just written. A time in the future is from a clock that was ahead."""
    try:
        return abs(time.time() - file.stat().st_mtime) < _STALLED_S
    except FileNotFoundError:
        return False


def _of(group: str) -> str:
    return f" of the group {group}" if group else ""


def coverages_of(file: Path, meta: Meta) -> dict[str, Coverage]:
    """Read the logs of a backup. Return them by group, with "" for the root cluster."""
    metas = {"": meta} | {group.name: group_in(file, group.name) for group in meta.groups}
    return {group: coverage_of(file, own, group) for group, own in metas.items() if own is not None}


def check_directory(directory: Path, warn: Callable[[str], None]) -> tuple[list[Coverage], list[str]]:
    """Verify all backups and logs in a directory or a fetched copy. Return the root clusters' intact
    backups, and the problems. Raises: CoorddError if the directory can't be read or has no backup."""
    problems: list[str] = []
    clusters = defaultdict[tuple[str, str], list[Coverage]](list)
    with wrap_os_errors(f"the backups in {directory} can't be read"):
        if not (files := backups_in(directory, warn)):
            raise NotFoundError(f"there is no backup of `backup save --keep` in {directory} or its subdirectories")
        for file in reversed(files):  # once a backup has a log, the log before it has stopped growing
            try:
                with opened(file) as backup:
                    meta, missing = backup.first.meta, backup.missing()
            except CoorddError as error:
                if exists(file):  # otherwise `backup save --keep` has just removed it
                    problems.append(str(error))
                continue
            if missing:
                problems.append(f"{file} is a partial backup: it lacks the keys of group {', '.join(missing)}")
            for group, coverage in coverages_of(file, meta).items():
                start = coverage.extent.start
                clusters[group, coverage.meta.cluster_id or (start.cluster if start else "")].insert(0, coverage)
        for (group, _), coverages in clusters.items():
            problems += [*_damage(coverages), *_gaps(coverages, group), *_unusable(coverages, group)]
            problems += shifted_logs(coverage.log for coverage in coverages).values() or _conflicts(coverages)
            if not group and (stalled := stalled_archiver(coverages[-1].file.parent, coverages[-1].meta)):
                problems.append(stalled)
    roots = (coverages for (group, _), coverages in reversed(clusters.items()) if not group)
    return [coverage for coverages in roots for coverage in coverages], problems


def _damage(coverages: list[Coverage]) -> Iterator[str]:
    for coverage in coverages:
        if coverage.extent.error:
            yield coverage.extent.error
        elif (index := coverage.extent.mark[0]) > coverage.last_index and exists(coverage.file):
            yield f"{coverage.log} ends at index {coverage.last_index}, but had reached index {index}"


def _gaps(coverages: list[Coverage], group: str) -> Iterator[str]:
    """Yield the gaps after the first log. A running archiver may still be catching up with a backup."""
    reached, is_advancing = 0, False
    for coverage in sorted(coverages, key=lambda coverage: coverage.meta.index):
        has_log = coverage.extent.start is not None
        if 0 < reached < coverage.meta.index and (has_log or not is_advancing):
            yield (
                f"the archived log{_of(group)} has a gap between index {reached} and {coverage.meta.index}"
                f" ({coverage.file.name}): the states in between can't be restored"
            )
        if reached or has_log:
            reached = max(reached, coverage.last_index)
        if has_log:
            is_advancing = _is_advancing(coverage.log)


def _unusable(coverages: list[Coverage], group: str) -> Iterator[str]:
    """Yield the files with later writes that a restore can't use."""
    best = furthest(coverages)
    if upload := later_upload(best, coverages):
        yield upload
    for log, message in later_orphaned_logs(best, coverages, group):
        if not backups_beside(log):  # or it was just saved
            yield message


def _conflicts(coverages: list[Coverage]) -> Iterator[str]:
    """Compare each log's first entry with the logs that overlap it."""
    firsts = defaultdict[int, list[tuple[Path, LoggedEntry]]](list)
    for coverage in coverages:
        if first := first_entry(coverage.log):
            firsts[first.index].append((coverage.log, first))
    for coverage in coverages:
        for entry in _intact_entries(coverage.log):
            for log, first in firsts.get(entry.index, ()):
                if first.entry != entry.entry:
                    yield f"{coverage.log} and {log} differ at index {entry.index}: don't restore from these logs"


def _intact_entries(log: Path) -> Iterator[LoggedEntry]:
    with suppress(InvalidError, OSError):  # `_damage` reports these
        yield from read_entries(log)
