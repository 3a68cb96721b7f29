"""Find the backups in a directory or a fetched copy, and how far their logs reach.

The newest backup does not always reach furthest: a copy may lack its log, or hold the files of two
backup hosts. So all logs are read. Proof of missing writes is an error, and a mere sign a warning.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from glob import escape
from pathlib import Path
from typing import NamedTuple

from coordd.backups.archive_file import Meta
from coordd.backups.log_file import Extent, extent_of, first_entry, log_of
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.command import KvDeleteTree, command_decoder
from coordd.messages.entry import UNREADABLE, command_view
from coordd.processes.file_access import exists, is_directory
from coordd_cli.backups.clusters import cluster_of, group_in
from coordd_cli.backups.files import kept_in, oldest_first, wrap_os_errors
from coordd_cli.backups.rclone import UPLOAD


class Coverage(NamedTuple):
    """What one backup and its log hold of the root cluster, or of one Raft group."""

    file: Path
    meta: Meta
    log: Path
    extent: Extent

    @property
    def last_index(self) -> int:
        return max(self.meta.index, self.extent.last_index)

    @property
    def last_time(self) -> int:
        return self.extent.last_time or self.meta.time


def backups_in(directory: Path, warn: Callable[[str], None]) -> list[Path]:
    """Return the backups in a directory and its subdirectories, oldest first. If the directory has
    backups of its own, only subdirectories that are named after their cluster's id count. Raises: OSError."""
    own, copied = kept_in(directory), list[Path]()
    _warn_of_uploads(directory, warn)
    for child in filter(os.path.isdir, directory.iterdir()):
        if child.name == "lost+found" or (own and not os.access(child, os.R_OK | os.X_OK)):
            continue
        backups = kept_in(child)
        _warn_of_uploads(child, warn)
        if not own or any(origin and origin.id == child.name for origin in map(cluster_of, backups)):
            copied += backups
        if not backups and any(child.glob("state-*.log")):
            warn(f"{child} has logs but no backup, so it can't be restored")
    return oldest_first(own + copied)


def _warn_of_uploads(directory: Path, warn: Callable[[str], None]) -> None:
    for upload in sorted(directory.glob(f"state-*{UPLOAD}")):
        if not os.path.isfile(upload.with_suffix("")):
            warn(f"the interrupted upload {upload} is not used: if it is complete, rename it to {upload.stem}")


def later_upload(best: Coverage, coverages: list[Coverage]) -> str:
    """Return a message if an interrupted upload reaches further than `best`, or else ""."""
    for log in (coverage.log for coverage in coverages):
        if (index := extent_of(upload := Path(f"{log}{UPLOAD}")).last_index) > best.last_index:
            return (
                f"the interrupted upload {upload} has the latest writes, up to index {index}: rename it to {log.name}"
            )
    return ""


def later_orphaned_logs(best: Coverage, coverages: list[Coverage], group: str) -> Iterator[tuple[Path, str]]:
    """Yield each log that reaches further than `best` but is not among `coverages`, with a message."""
    known = {coverage.log for coverage in coverages}
    ends = f"writes after index {best.last_index}"
    for log in sorted({log for parent in {log.parent for log in known} for log in parent.glob("state-*.log")} - known):
        if log.stem.partition("@")[2] == group:
            extent = extent_of(log)
            if extent.start and extent.start.cluster == best.meta.cluster_id and extent.last_index > best.last_index:
                yield log, f"{log} reaches index {extent.last_index}, but lacks its backup: {ends} are missing"


def backups_beside(log: Path) -> list[Path]:
    """Return the existing files that have the name of a log's backup."""
    backup = log.with_name(log.stem.partition("@")[0])
    return [file for file in map(backup.with_suffix, (".snap", ".partial")) if exists(file)]


def shifted_logs(logs: Iterable[Path]) -> dict[Path, str]:
    """Return the logs that begin with another log's first entry under a lower index, each with a message.
    After overlapping saves, archivers up to 0.6.0 wrote such logs, with valid checksums."""
    firsts = {log: first for log in logs if (first := first_entry(log)) and not _is_chunk(first.entry)}
    highest = {(first.term, first.entry): first.index for first in sorted(firsts.values())}
    return {
        log: f"{log} has entries under wrong indexes, so a state that is rebuilt from it may lack writes:"
        " move it and its .complete file away, and save a new backup"
        for log, first in firsts.items()
        if first.index < highest[first.term, first.entry]
    }


def _is_chunk(entry: bytes) -> bool:
    """Return whether an entry is a chunk of a recursive deletion, which a leader may log many times."""
    try:
        command = command_decoder.decode(command_view(entry))
    except UNREADABLE:
        return False
    return isinstance(command, KvDeleteTree) and command.in_parts


def highest_index(source: Path) -> int:
    """Return the highest index of any cluster's backup in a directory, including that backup's log, or 0
    for a file. Clients may remember that index even if an earlier state is restored. Raises: CoorddError."""
    with wrap_os_errors(f"the backups in {source} can't be read"):
        backups = backups_in(source, lambda _: None) if is_directory(source) else []
    metas = {file: meta for file in backups if (meta := group_in(file, ""))}
    if not metas:
        return 0
    file = max(reversed(metas), key=lambda file: metas[file].index)
    return coverage_of(file, metas[file]).last_index


def coverage_of(file: Path, meta: Meta, group: str = "") -> Coverage:
    log = log_of(file, group)
    extent = extent_of(log)
    if extent.start and (extent.start.index, extent.start.term) != (meta.index, meta.term):
        extent = Extent(error=f"{log} does not belong to the backup beside it")
    return Coverage(file, meta, log, extent)


def furthest(coverages: list[Coverage]) -> Coverage:
    """Return the backup that reaches the highest index, and among equals the one with the least to replay."""
    return max(
        reversed(coverages),
        key=lambda coverage: (coverage.last_index, not coverage.extent.error, coverage.meta.index),
    )


def latest_of(
    backups: list[Path], warn: Callable[[str], None], group: str = "", group_id: str = ""
) -> tuple[Coverage, int]:
    """Return the backup that reaches furthest for the root cluster or a group, and the time until
    which its log is complete. Raises: InvalidError if a file that is not older than that backup is
    damaged, or the files show later writes; NotFoundError; OSError."""
    metas = {file: group_in(file, group) for file in backups}
    coverages = [
        coverage_of(file, meta, group)
        for file, meta in metas.items()
        if meta is not None and (not group or meta.cluster_id == group_id)
    ]
    if not coverages:
        if group:
            raise NotFoundError(f"there is no backup of the group {group}")
        raise InvalidError(f"{backups[-1]} is damaged or unreadable, and there is no intact backup")
    best = furthest(coverages)
    if upload := later_upload(best, coverages):
        raise InvalidError(upload)
    errors = {file: f"{file} is damaged or unreadable" for file, meta in metas.items() if meta is None and not group}
    errors |= {coverage.file: coverage.extent.error for coverage in coverages if coverage.extent.error}
    for file, error in errors.items():
        if backups.index(file) >= backups.index(best.file):
            earlier = f"restore less with --at {best.last_index}" if file == best.file and not group else "move it away"
            raise InvalidError(f"{error}, and may hold the latest writes: fetch it again, or {earlier}")
        warn(f"{error}; the newer {best.file.name} is used")
    if missing := next(_missing_writes(best, coverages, backups, group), ""):
        earlier = "name an earlier time with --at" if group else f"restore less with --at {best.last_index}"
        raise InvalidError(f"{missing}; fetch the files again, or {earlier}")
    if warning := _doubtful_end(best, coverages):
        warn(warning)
    marks = [coverage.extent.mark for coverage in coverages]
    times = [time for index, time in marks if index <= best.last_index]
    return best, max(best.last_time, *times, *(saved_after(coverage.file) for coverage in coverages))


def saved_after(file: Path) -> int:
    """Return the time of the last write in any archive of a backup."""
    root = group_in(file, "") or Meta()
    return max([root.time, *(meta.time for group in root.groups if (meta := group_in(file, group.name)))])


def _missing_writes(best: Coverage, coverages: list[Coverage], backups: list[Path], group: str) -> Iterator[str]:
    """Yield a message for each file that proves that the original log continued after `best`."""
    ends = f"writes after index {best.last_index}"
    for coverage in coverages:
        if (index := coverage.extent.mark[0]) > best.last_index:
            yield f"{coverage.log} is an incomplete copy of a log that reached index {index}: {ends} are missing"
    for log, message in later_orphaned_logs(best, coverages, group):
        if all(backup in backups for backup in backups_beside(log)):  # otherwise its backup was just saved
            yield message
    for upload in sorted(best.file.parent.glob(f"state-*.snap{UPLOAD}")) if not group else ():
        number = upload.name.partition(".")[0].rpartition("-")[2]
        if number.isdecimal() and int(number) > best.last_index:
            yield f"{ends} are only in the interrupted upload {upload}: if it is complete, rename it to {upload.stem}"


def _doubtful_end(best: Coverage, coverages: list[Coverage]) -> str:
    """Return a warning if the original log may have continued after `best`. A killed archiver leaves such files too."""
    ends = f"writes after index {best.last_index}"
    for coverage in coverages:
        if coverage.last_index < best.last_index and coverage is not coverages[-1]:
            continue
        if coverage.extent.is_truncated:
            return f"{coverage.log} ends within a record: {ends} may be missing"
        if coverage.extent.start is None and coverage in (best, coverages[-1]):
            return f"{coverage.log} is missing or empty: any {ends} are not restored"
    return ""


def warn_if_log_continues(file: Path, warn: Callable[[str], None]) -> None:
    """Warn if the logs next to a backup show writes that the backup lacks."""
    if not os.path.isfile(file):
        return
    extents = map(extent_of, [log_of(file), *file.parent.glob(f"{escape(file.stem)}@*.log")])
    if any(extent.start and (extent.last_time or extent.error) for extent in extents):
        warn(
            f"the archived log continues after {file}, and its writes are not restored:"
            f" to include them, name the directory {file.parent} with --at latest"
        )
