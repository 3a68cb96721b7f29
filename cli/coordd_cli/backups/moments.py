"""Rebuilds the state at a point in time from a directory of backups and logs.

The root cluster's log and each group's must be known to be complete up to that time. A later backup
can show that too: if a group has the index at which its log ends, nothing was written in between.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta, tzinfo
from datetime import time as clock_time
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from coordd.backups import synced_file
from coordd.backups.archive_file import Archive, GroupArchive, Meta
from coordd.backups.log_file import log_of, mark_of
from coordd.backups.point_in_time import LogEndsError, Moment, RootCommits, newest_before, state_at
from coordd.backups.with_groups import Backup, read_archive
from coordd.errors import InvalidError, NotFoundError
from coordd.processes.file_access import exists, is_directory
from coordd_cli.backups.clusters import group_in, of_one_cluster
from coordd_cli.backups.coverage import (
    Coverage,
    backups_in,
    coverage_of,
    furthest,
    latest_of,
    saved_after,
    shifted_logs,
    warn_if_log_continues,
)
from coordd_cli.backups.files import name_invalid, of_cluster, opened, wrap_os_errors
from coordd_cli.core import progress
from coordd_cli.core.call import Call, UsageError
from coordd_cli.core.parsing.values import whole_number

LATEST = "latest"
_PRECISION_NS = 5_000_000
_Clock: TypeAlias = Callable[[tzinfo | None], datetime]


class _GroupBackup(NamedTuple):
    file: Path
    meta: Meta
    """The metadata of the group's archive."""
    saved_after: int
    """The time of the last write in either cluster."""
    root_index: int


def parse_moment(text: str, clock: _Clock = datetime.now) -> Moment:
    """Parse the index or time that `--at` names. Raises: UsageError."""
    if text.isdecimal():
        return Moment(index=whole_number(text))
    try:
        time_ = _last(clock_time.fromisoformat(text), clock) if text[2:3] == ":" else datetime.fromisoformat(text)
    except ValueError as error:
        raise UsageError(
            f"{text!r} is neither an index nor a time such as 14:05 or 2026-03-01T14:05:00Z, nor `latest`"
        ) from error
    if time_.tzinfo is None:
        raise UsageError(f"{text} needs a time zone: {text}Z for UTC")
    since = time_ - datetime.fromtimestamp(0, UTC)
    return Moment(time=(since // timedelta(microseconds=1)) * 1000)


def _last(time_: clock_time, clock: _Clock) -> datetime:
    """Return the most recent occurrence of this time of day, in its time zone or the local one."""
    now = clock(time_.tzinfo)
    today = datetime.combine(now, time_)
    return (today if today <= now else today - timedelta(days=1)).astimezone()


def opened_offline(call: Call, source: Path, at: str = LATEST, cluster: str = "") -> AbstractContextManager[Backup]:
    """Open a backup file, a directory of backups or a fetched copy, without contacting a server. A
    file is opened without its log. Raises: CoorddError."""
    is_latest = at == LATEST
    if is_directory(source):
        if is_latest:
            return opened_latest(call, source, cluster)
        return opened_at(call, source, parse_moment(at), cluster, offline=True)
    if not is_latest:
        raise UsageError(f"--at requires a directory, not {source}")
    warn_if_log_continues(source, call.render.note)
    return of_cluster(opened(source), cluster)


@contextmanager
def opened_latest(call: Call, directory: Path, cluster: str) -> Iterator[Backup]:
    """Open the latest state that the backups in a directory and their logs reach, and report its
    time. Raises: CoorddError."""
    with ExitStack() as stack:
        with wrap_os_errors(f"the backups in {directory} can't be read"):
            own = of_one_cluster(backups_in(directory, call.render.note), cluster, None)
            if not own:
                raise NotFoundError(f"there is no backup of `backup save --keep` in {directory} or its subdirectories")
            backup, time = _Rebuild(call, stack, own).latest()
        call.render.note(f"the backups have all writes up to {_format(time)}, index {backup.first.meta.index}")
        yield backup


@contextmanager
def opened_at(call: Call, directory: Path, moment: Moment, cluster: str, *, offline: bool = False) -> Iterator[Backup]:
    """Open the state at a point in time, rebuilt from a backup in the directory and its logs.
    `cluster` is passed to `of_one_cluster` as `named`. Raises: CoorddError."""
    with ExitStack() as stack:
        with wrap_os_errors(f"the backups in {directory} can't be read"):
            every = backups_in(directory, call.render.note)
            own = of_one_cluster(every, cluster, None if offline else lambda: call.link)
            try:
                backup = newest_before(moment, own)
            except NotFoundError as error:
                others = "; there are backups of other clusters: name one with --cluster"
                raise NotFoundError(error.text + (others if len(own) < len(every) else "")) from error
            rebuilt = _Rebuild(call, stack, own).at(moment, backup)
        yield rebuilt


class _Rebuild:
    def __init__(self, call: Call, stack: ExitStack, backups: list[Path]) -> None:
        self._call = call
        self._stack = stack
        self._backups = backups
        self._commits = RootCommits()

    def at(self, moment: Moment, backup: Path) -> Backup:
        first, backup = self._root_before(moment, backup, self._backups)
        _require_not_later(first, moment.time, "")
        time = moment.time or first.meta.time
        groups = {group.name: self._group(time, group, log_of(backup)) for group in first.meta.groups}
        return Backup(first, groups)

    def _root_before(self, moment: Moment, backup: Path, candidates: list[Path]) -> tuple[Archive, Path]:
        """Rebuild a moment from `backup`, or from another candidate if that backup turns out to be too new
        or its log too short. Return the state, and the backup that was used."""
        older = candidates[: candidates.index(backup)]
        try:
            first = self._root(moment, backup)
        except LogEndsError as error:
            if 0 < moment.time <= error.time:  # the backup is too new
                return self._root_before(moment, newest_before(moment, older), older)
            base = self._furthest_before(moment, candidates)
            if base.last_index > error.index and base.file != backup:
                return self._root_before(moment, base.file, candidates)
            if moment.index:
                raise
            later = (meta.time for file in self._backups if (meta := group_in(file, "")) is not None)
            resumes_at = min((time for time in later if time > moment.time), default=0)
            raise NotFoundError(f"{error.text}, or {_choices(error.time, resumes_at)}") from error
        if _is_later(first, moment.time):
            commits = self._commits
            with suppress(InvalidError, NotFoundError):
                return self._root_before(moment, newest_before(moment, older), older)
            self._commits = commits
        return first, backup

    def latest(self) -> tuple[Backup, int]:
        """Rebuild the state at the time until which all logs are complete, and return that time too."""
        note = self._call.render.note
        with progress.phase("reading the logs"):
            root, time = latest_of(self._backups, note)
        if root.last_index == root.meta.index and not root.meta.groups:
            return self._stack.enter_context(opened(root.file)), time
        first = self._root(Moment(index=root.last_index), root.file)
        ends, complete = {"": root}, {"": time}
        try:
            for group in first.meta.groups:  # the log of a removed group ends early, and limits nothing
                ends[group.name], complete[group.name] = latest_of(self._backups, note, group.name, group.cluster_id)
            limiting = min(complete, key=complete.__getitem__)
            time = complete[limiting]
            if limiting and time < min(first.meta.time, root.last_time):
                root = self._furthest_before(Moment(time=time), self._backups)
                first = self._root(Moment(time=time), root.file, saved_after(root.file))
            groups = {
                group.name: self._group(time, group, root.log, complete.get(group.name, 0))
                for group in first.meta.groups
            }
        except (InvalidError, NotFoundError) as error:
            raise InvalidError(f"the state at {_format(time)} can't be restored: {error.text}") from error
        reached = {name: archive.meta.index for name, archive in {"": first, **groups}.items()}
        for name, end in ends.items():
            if end.last_time > time or reached.get(name, 0) < end.last_index:
                note(
                    f"the log of {_describe(limiting)} is complete only until {_format(time)}, so later writes"
                    f" of {_describe(name)} are omitted, up to index {end.last_index} at {_format(end.last_time)}"
                )
        return Backup(first, groups), time

    def _furthest_before(self, moment: Moment, candidates: list[Path]) -> Coverage:
        metas = ((file, group_in(file, "")) for file in candidates)
        earlier = [coverage_of(file, meta) for file, meta in metas if meta is not None and moment.reached_by(meta)]
        if not earlier:
            raise NotFoundError("there is no backup from before that moment")
        return furthest(earlier)

    def _root(self, moment: Moment, backup: Path, complete_at: int = 0) -> Archive:
        self._commits = RootCommits()
        with opened(backup) as begun:
            return self._state_at(moment, backup, begun.first, complete_at=complete_at)

    def _group(self, time: int, group: GroupArchive, root_log: Path, known_complete: int = 0) -> Archive:
        """Return the state of a group at a time. `known_complete` is a time until which its furthest log
        is complete. Raises: CoorddError."""
        candidates = list(self._backups_of(group))
        state, base = self._group_from(candidates, time, group, root_log, known_complete)
        if not known_complete:
            with suppress(InvalidError, NotFoundError):
                while state.meta.index == base and _is_later(state, time):
                    candidates = [_dated(backup, state.meta) for backup in candidates]
                    state, base = self._group_from(candidates, time, group, root_log, 0)
            if state.meta.index == base:
                _require_not_later(state, time, group.name)
        return state

    def _group_from(
        self, candidates: list[_GroupBackup], time: int, group: GroupArchive, root_log: Path, known_complete: int
    ) -> tuple[Archive, int]:
        """Return the state for `_group`, and the index of the backup that was used."""
        is_too_new = partial(self._commits.has_later_decision, group.name, root_log)
        earlier = (backup for backup in reversed(candidates) if backup.meta.time <= time)
        base = next((backup for backup in earlier if not is_too_new(backup.root_index)), None)
        if base is None:
            first = f": the first is from {_format(candidates[0].saved_after + 999)}" if candidates else ""
            raise NotFoundError(f"there is no backup of the group {group.name} from before that moment{first}")
        coverages = [coverage_of(backup.file, backup.meta, group.name) for backup in candidates]
        chosen = coverages[candidates.index(base)]
        if chosen.last_time <= time:  # the log of an older backup may reach further
            chosen = furthest([coverage for coverage in coverages if coverage.meta.index <= base.meta.index])
        if chosen.extent.error:
            raise InvalidError(chosen.extent.error)
        log, last = chosen.log, chosen.last_index
        complete_at = max(backup.saved_after for backup in candidates if backup.meta.index <= last)
        if last == furthest(coverages).last_index:
            complete_at = max(complete_at, known_complete)
        resumes_at = min((backup.saved_after for backup in candidates if backup.meta.index > last), default=0)
        if not (exists(mark_of(root_log)) or resumes_at) and complete_at < time:
            self._call.render.note(
                f"an earlier version archived these logs: if the log of the group {group.name} was not followed"
                " until that moment, its last writes are missing"
            )
            complete_at = time
        # The replay dates the last write more exactly than `last_time`, which must not exclude that write.
        moment = Moment(index=last) if known_complete and chosen.last_time <= time <= complete_at else Moment(time=time)
        with chosen.file.open("rb") as source, ExitStack() as files:
            with name_invalid(chosen.file):
                archive = read_archive(source, files, group.name)
            try:
                state = self._state_at(moment, log.with_suffix(".snap"), archive, group.name, complete_at)
            except LogEndsError as error:
                raise NotFoundError(
                    f"the archived log of the group {group.name} does not reach that moment:"
                    f" {_choices(error.time, resumes_at)}"
                ) from error
        return state, archive.meta.index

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
            state = state_at(moment, backup, archive, Path(work), spool, self._commits, group, complete_at)
        shifted = shifted_logs(log_of(file, group) for file in self._backups)
        if state.meta.index > archive.meta.index and (error := shifted.get(log_of(backup))):
            raise InvalidError(error)
        return state


def _is_later(state: Archive, time: int) -> bool:
    return 0 < time < state.meta.time - _PRECISION_NS


def _require_not_later(state: Archive, time: int, group: str) -> None:
    if _is_later(state, time):
        raise NotFoundError(
            f"the backup of {_describe(group)} has later writes, and no earlier backup and log reach that moment:"
            f" choose a time from {_format(state.meta.time + 999)} on"
        )


def _dated(backup: _GroupBackup, meta: Meta) -> _GroupBackup:
    """Correct the time of a backup that includes the state of `meta`."""
    if backup.meta.index < meta.index:
        return backup
    return backup._replace(meta=replace(backup.meta, time=max(backup.meta.time, meta.time)))


def _describe(group: str) -> str:
    return f"the group {group}" if group else "the root cluster"


def _choices(complete_at: int, resumes_at: int) -> str:
    later = f", or from {_format(resumes_at + 999)} on" if resumes_at else ""
    return f"choose a time up to {_format(complete_at)}{later}"


def _format(time: int) -> str:
    """Return a time as `--at` takes it, rounded down to a microsecond."""
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time // 1000)).isoformat()
