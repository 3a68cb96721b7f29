"""Point-in-time restore: load a backup, and replay the log up to an index or a time.

The replay runs in a temporary directory, with the same state machine as on a server. The result is
restored like any other archive, through the cluster's log.

Each Raft group is replayed to the same time by its own log. `RootCommits` corrects that cut, so that
a group has exactly those transactions across groups that the root cluster had committed, and the keys
that the root's shard map assigns to it.

A log must reach the moment: by a later entry, or by its record of completeness (`log_file.py`).
Otherwise the restore is refused, because writes may be missing.
"""

import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby, islice, takewhile
from pathlib import Path
from typing import IO, NamedTuple

from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.backups.archive_file import Archive, ArchiveWriter, GroupArchive, Meta, groups_with_keys, read_meta
from coordd.backups.dating import is_predicted
from coordd.backups.log_file import LoggedEntry, complete_until, first_entry, log_of, read_entries
from coordd.errors import InvalidError, NotFoundError, UnsupportedError
from coordd.messages import levels
from coordd.messages.command import Command, DecideTransaction, command_decoder, encode
from coordd.messages.entry import COMMAND, UNREADABLE, CommandHeader, decode_command, encode_command
from coordd.messages.groups import Groups, ListGroups, MoveKeys
from coordd.messages.mirror import YieldKeys
from coordd.messages.two_phase import ForgetCommits, ResolveIntent
from coordd.processes.file_access import exists
from coordd.state.backups.export import Export
from coordd.state.backups.loading import load
from coordd.state.events import wall_clock
from coordd.state.keys.schema import CommitRow
from coordd.state.machine import Machine, StateView
from coordd.state.schema import ClockRow
from coordd.types import Index, Term

_SECOND = 1_000_000_000
_SLEW = 50
"""The lag may change by 1/_SLEW of the elapsed time, which is twice the real slew rate."""


@dataclass
class _Segment:
    """Consecutive entries without a jump of the lag."""

    first: Index
    term: Term
    """The term of the last entry. `time` and `lag` belong to that entry too."""
    time: int
    """Replicated time."""
    lag: int
    jumps: int = 0
    """The sum of the jumps of the lag before this segment."""

    def continues(self, time: int, lag: int) -> bool:
        return abs(lag - self.lag) <= _SECOND + (time - self.time) // _SLEW


@dataclass(frozen=True)
class ClockJump:
    """A clock jump. Writes can't be dated between `begin` and `end`, in nanoseconds since 1970."""

    after_index: Index
    """Index of the last entry before the jump."""
    begin: int
    end: int


class ClockSteps:
    """Detects jumps of leaders' clocks in one log. Call `note` for each entry in order, and then
    query.

    Replicated time advances steadily, whatever a clock does (`server/leader/state_time.py`). The
    *lag* is how far the leader's clock is ahead of it. The lag changes by at most 1 % of the
    elapsed time, and jumps only if the leader changes, a clock is set, or the host was suspended.

    If the lag later jumps back, the clock was wrong in between, and entries from that period are
    dated with the earlier lag. After any other jump it is unknown which clock was right, so times
    within the jump are ambiguous.
    """

    def __init__(self) -> None:
        self._segments: list[_Segment] = []
        self._wrong: list[tuple[Index, Index, int]] = []
        """First and last entry that a wrong clock dated, and how far that clock was ahead."""
        self._steps: list[tuple[int, ClockJump]] = []
        """Each jump, with the number of segments before it."""
        self._last: Index = 0

    def note(self, index: Index, term: Term, state_time: int, time: int) -> None:
        """Add an entry. `time` is by the leader's clock."""
        lag = time - state_time
        known = self._segments
        back = next((n for n in reversed(range(len(known))) if self._resumes(known[n], state_time, lag)), None)
        if back is None:
            jumps = 0
            if known:
                self._jumped(known[-1], term, state_time, lag)
                jumps = known[-1].jumps + lag - known[-1].lag
            known.append(_Segment(index, term, state_time, lag, jumps))
        else:
            if back < len(known) - 1:
                self._mark_wrong_after(back)
            known[back].term, known[back].time, known[back].lag = term, state_time, lag
        self._last = index

    def _resumes(self, segment: _Segment, time: int, lag: int) -> bool:
        """Return whether an entry belongs to a segment. For an earlier segment, the entry's jump must undo
        most of the jumps since then: elections and slewing can lead to a similar lag too."""
        last = self._segments[-1]
        jump = lag - last.lag
        return segment.continues(time, lag) and (segment is last or abs(last.jumps - segment.jumps + jump) < abs(jump))

    def _jumped(self, before: _Segment, term: Term, time: int, lag: int) -> None:
        if lag < before.lag:
            step = ClockJump(self._last, time + lag, before.time + before.lag)
        elif term == before.term:
            step = ClockJump(self._last, time + before.lag, time + lag)
        else:
            return
        self._steps.append((len(self._segments), step))

    def _mark_wrong_after(self, to: int) -> None:
        """Record that a wrong clock dated all segments after this one."""
        right, wrong = self._segments[to], self._segments[to + 1 :]
        ends = [*(segment.first - 1 for segment in wrong[1:]), self._last]
        self._wrong += [(segment.first, end, segment.lag - right.lag) for segment, end in zip(wrong, ends, strict=True)]
        del self._segments[to + 1 :]
        self._steps = [(before, step) for before, step in self._steps if before <= to]

    def corrected(self, index: Index, time: int) -> int:
        """Return when an entry was really written, given the time of its leader's clock."""
        return time - next((ahead for first, last, ahead in self._wrong if first <= index <= last), 0)

    def across(self, time: int) -> ClockJump | None:
        """Return the clock jump whose interval contains `time`, or None."""
        return next((step for _, step in self._steps if step.begin <= time < step.end), None)


_BATCHES_PER_CHECKPOINT = 16
_ENTRIES_AT_ONCE = 500


class Moment(NamedTuple):
    """The moment after the entry with this index. If `index` is 0, it is the moment after the last
    entry up to `time`, in nanoseconds since 1970."""

    index: Index = 0  # type: ignore[assignment]  # hides tuple.index, which is not used here
    time: int = 0

    def reached_by(self, meta: Meta) -> bool:
        """Return whether a backup is from this moment or earlier."""
        return meta.index <= self.index if self.index else meta.time <= self.time

    def before(self, entry: LoggedEntry) -> bool:
        if self.index:
            return entry.index > self.index
        return entry.time > self.time


class LogEndsError(NotFoundError):
    """A log is not known to reach the moment."""

    def __init__(self, backup: Path, index: Index, time: int) -> None:
        super().__init__(f"the log of {backup} ends at index {index}: use --at latest to restore the latest state")
        self.index = index
        self.time = time
        """The log is complete up to this time, in nanoseconds since 1970."""


def newest_before(moment: Moment, backups: list[Path]) -> Path:
    """Return the newest backup from which the moment can be reached. `backups` are sorted oldest
    first. Raises: NotFoundError, InvalidError, OSError."""
    later = None
    for backup in reversed(backups):
        meta = _meta(backup)
        if moment.reached_by(meta):
            return (
                later if later and not moment.index and _leads_to(later, moment, meta.index, log_of(backup)) else backup
            )
        later = backup
    raise NotFoundError("there is no backup from before that moment")


def _meta(backup: Path) -> Meta:
    try:
        with backup.open("rb") as file:
            return read_meta(file)
    except InvalidError as error:
        raise InvalidError(f"{backup}: {error}") from error


def _leads_to(later: Path, moment: Moment, index: Index, log: Path) -> bool:
    """Return whether the log shows that everything in the later backup was written before the
    moment. That happens if the backup was made while a clock was ahead."""
    end = _meta(later).index
    for entry in _entries(log):
        if entry.index > end or moment.before(entry):
            break
        index = entry.index
    return index == end


@dataclass
class RootCommits:
    """The transactions across Raft groups that the root cluster had decided at a moment. `state_at`
    collects them from the root's log, and then applies them to each group."""

    index: Index = 0
    """The root's last entry."""
    prepared: dict[str, Index] = field(default_factory=dict)
    """By group, the last entry with an intent that the root had decided on."""
    committed: set[str] = field(default_factory=set)
    moves: dict[str, Index] = field(default_factory=dict)
    """By prefix, the entry that began its last handover to a group."""
    epochs: dict[str, dict[str, int]] = field(default_factory=dict)
    """By group, the prefixes that it owns, each with the epoch of its handover."""
    intents: dict[tuple[str, str], Index] = field(default_factory=dict)
    """By group and transaction, the entry of the decided intent. A duplicate of it must not commit."""
    backup_index: Index = 0
    """The last entry in the root's backup."""

    def replay_root(self, machine: Machine, entries: Iterator[LoggedEntry]) -> None:
        """Apply the root's entries. Raises: NotFoundError if they end during a handover of keys, in
        which the group may have accepted writes before the root learned that it had taken over."""
        self.backup_index = machine.applied
        commits = _stored_commits(machine)  # the log may forget them
        decisions: list[CommitRow] = []
        _apply(machine, (self._noted(entry, decisions) for entry in entries))
        for owner in machine.shards().values():
            if owner.cluster and owner.stage:
                self.epochs.setdefault(owner.cluster, {})[owner.prefix] = owner.epoch
            if owner.prefix in self.moves and owner.cluster and not owner.stage:
                raise NotFoundError(
                    f"at that moment the keys under {owner.prefix} were being handed over to {owner.cluster}:"
                    f" choose index {self.moves[owner.prefix] - 1}, or a moment after the move"
                )
        self.index = machine.applied
        commits += _stored_commits(machine)
        self.committed.update(commit.id for commit in commits)
        created = {group.name: group.create_index for group in machine.groups()}
        for row in decisions + commits:
            if row.decided > created.get(row.cluster, 0):  # earlier ones belong to a removed group of that name
                self._note_intent(row.cluster, row.id, row.prepared)

    def _note_intent(self, group: str, transaction: str, prepared: Index) -> None:
        self.intents[group, transaction] = prepared
        self.prepared[group] = max(prepared, self.prepared.get(group, 0))

    def has_later_decision(self, group: str, root_log: Path, until: Index) -> bool:
        """Return whether the root may have committed an intent of the group after the moment, up to
        an index. A backup from that index on would then have a write that the moment lacks."""
        entries = takewhile(lambda entry: entry.index <= until, _entries(root_log)) if until > self.index else ()
        commands = (_command_in(entry) for entry in entries if entry.index > self.index)
        decisions = (command for command in commands if isinstance(command, DecideTransaction))
        try:
            return any(group in dict(decision.prepared) and not decision.errors for decision in decisions)
        except InvalidError:  # the log is damaged after the moment, which can still be restored
            return True

    def _noted(self, entry: LoggedEntry, decisions: list[CommitRow]) -> LoggedEntry:
        """Note an entry of the root, and return it. `decisions` collects commits and aborts."""
        match _command_in(entry):
            case DecideTransaction(id=transaction, prepared=prepared):
                decisions.extend(CommitRow(group, transaction, index, entry.index) for group, index in prepared)
            case ForgetCommits(ids=ids):
                self.committed.update(ids)
            case MoveKeys(prefix=prefix):
                self.moves[prefix] = entry.index
        return entry

    def replay_group(self, group: str, machine: Machine, entries: Iterator[LoggedEntry], log: Path) -> None:
        """Apply `entries`, but go on to the last decided intent, and stop before any later commit.
        An intent precedes its decision in real time, so these two never contradict each other.
        The same holds for the arrival and the deletion of moved keys. Raises: InvalidError if the
        log is too short, NotFoundError if it has no state with the group's keys."""
        for command in map(_command_in, _entries(log)):  # the root may have forgotten these before its backup
            if isinstance(command, ResolveIntent) and command.prepared and 0 < command.decided <= self.backup_index:
                self.committed.add(command.id)
                self._note_intent(group, command.id, command.prepared)
        needed, epochs = self.prepared.get(group, 0), self.epochs.get(group, {})
        _apply_while_owner(machine, takewhile(self._is_early, entries), epochs)
        _apply_until_owner(machine, log, epochs, group)
        if machine.applied < needed:
            _apply(machine, (entry for entry in _entries(log) if machine.applied < entry.index <= needed))
        if machine.applied < needed:
            raise InvalidError(
                f"the log of the group {group} ends at index {machine.applied}, before its part of a transaction"
                " across groups; choose an earlier moment"
            )
        for transaction, prepared in machine.two_phase.intents():
            intent_index = self.intents.get((group, transaction), prepared)
            resolve = ResolveIntent(transaction, intent_index if transaction in self.committed else 0)
            entry = encode_command(CommandHeader(machine.state_time), encode(resolve))
            machine.apply(machine.applied + 1, [(machine.applied_term, entry)])

    def _is_early(self, entry: LoggedEntry) -> bool:
        command = _command_in(entry)
        return not isinstance(command, ResolveIntent) or command.decided <= self.index


def _stored_commits(machine: Machine) -> list[CommitRow]:
    state = machine.two_phase
    return [row for group, ids in state.commit_ids().items() for id in ids if (row := state.commit_of(group, id))]


def _entries(log: Path, clock: ClockRow | None = None) -> Iterator[LoggedEntry]:
    return read_entries(log, clock) if exists(log) else iter(())


def _command_in(entry: LoggedEntry) -> Command | None:
    """Return an entry's command. The state machine reports one that can't be read."""
    with suppress(struct.error, *UNREADABLE):
        if entry.entry[:1] == bytes([COMMAND]):
            command: Command = command_decoder.decode(decode_command(entry.entry)[1])
            return command
    return None


def _apply(machine: Machine, entries: Iterator[LoggedEntry]) -> None:
    batches = 0
    while batch := list(islice(entries, _ENTRIES_AT_ONCE)):
        machine.apply(batch[0].index, [(entry.term, entry.entry) for entry in batch])
        batches += 1
        if batches % _BATCHES_PER_CHECKPOINT == 0:  # or SQLite's WAL grows by up to a few pages per entry
            machine.checkpoint()


def _apply_while_owner(machine: Machine, entries: Iterator[LoggedEntry], epochs: dict[str, int]) -> None:
    """Apply a group's entries, but stop before it deletes one of these prefixes after a later handover."""

    def yielded_prefix(entry: LoggedEntry) -> str:
        command = _command_in(entry)
        if isinstance(command, YieldKeys) and command.prefix in epochs and command.epoch > epochs[command.prefix]:
            return command.prefix
        return ""

    for prefix, run in groupby(entries, yielded_prefix):
        if prefix and (shard := machine.shards().get(prefix)) and shard.epoch > epochs[prefix]:
            return
        _apply(machine, run)


def _apply_until_owner(machine: Machine, log: Path, epochs: dict[str, int], group: str) -> None:
    """Apply further entries until these prefixes have arrived. Raises: NotFoundError if the log
    ends first, or if the group's backup was saved after one of them had left."""
    later = (entry for entry in _entries(log) if entry.index > machine.applied)
    for prefix, epoch in epochs.items():
        while (shard := machine.shards().get(prefix)) is None or shard.epoch < epoch:
            if (entry := next(later, None)) is None:
                break
            machine.apply(entry.index, [(entry.term, entry.entry)])
        is_owner = shard is not None and shard.epoch == epoch
        is_handing_over = shard is not None and shard.epoch == epoch + 1 and not shard.stage
        if not (is_owner or is_handing_over):
            raise NotFoundError(
                f"at that moment the keys under {prefix} were moving to or from {group}:"
                " choose a moment before or after the move"
            )


def state_at(
    moment: Moment,
    backup: Path,
    archive: Archive,
    directory: Path,
    spool: IO[bytes],
    commits: RootCommits | None = None,
    group: str = "",
    complete_at: int = 0,
) -> Archive:
    """Return the state at a moment as an archive. `archive` is the content of the file `backup`.
    `directory` and `spool` must be empty. Pass the same `commits` for the root cluster and then for
    each `group`. `complete_at` is a time up to which other backups show the log to be complete.
    If the backup turns out to be from after the moment, so is the time of the result.
    Raises: LogEndsError, InvalidError, NotFoundError, UnsupportedError, StorageError, OSError."""
    meta = archive.meta
    if meta.feature_level > levels.SUPPORTED:
        raise UnsupportedError(
            f"{backup} is of feature level {meta.feature_level}, this version knows {levels.SUPPORTED}: use a later one"
        )
    if not meta.others:
        raise InvalidError(f"{backup} can't be rolled forward: only backups of `backup save --keep` can")
    path = directory / "state.db"
    with closing(load(path, archive.chunks(others=True))) as machine:
        log = log_of(backup)
        if clock := _backup_clock(meta, machine, log):
            meta = replace(meta, time=clock.since + clock.ahead, term=clock.term)
        steps = _clock_steps(moment, meta, machine.state_time, log, clock)
        entries = _until(moment, meta, log, steps, complete_at, clock)
        if commits is None:
            _apply(machine, entries)
        elif group:
            commits.replay_group(group, machine, entries, log)
        else:
            commits.replay_root(machine, entries)
        writer = ArchiveWriter(spool)
        writer.groups, writer.cluster_id, writer.group_of = _groups(machine), meta.cluster_id, meta.group_of
        time = _time_at(machine.applied, meta, log, steps, clock)
    with closing(Export(path, meta.cluster, whole=True)) as export:
        while chunk := export.next():
            writer.add(chunk, other=export.other)
    return writer.unpacked(replace(export.info, time=time))


def _backup_clock(meta: Meta, machine: Machine, log: Path) -> ClockRow | None:
    """Return the lag at a backup's last write, or None if no leader has logged its clock. `meta.time` has
    the lag at the time of the save, or none at all after a stale save up to 0.7.0."""
    if (clock := wall_clock.latest(machine.file.rows)) is None:
        return None
    time, first = machine.state_time, first_entry(log)
    lag, before = meta.time - time, (first.term, first.entry) if first else None
    logged = wall_clock.lag_at(clock, time)
    if lag in (0, logged) or (clock.term == meta.term and is_predicted(lag, clock, time, before)):
        return ClockRow(time, clock.term, logged)
    return ClockRow(time, meta.term, lag)


def _groups(machine: StateView) -> tuple[GroupArchive, ...]:
    """Return the state's Raft groups, with their prefixes."""
    groups = machine.query(ListGroups(), ALLOW_ALL).value
    return groups_with_keys(groups) if isinstance(groups, Groups) else ()


def _time_at(index: Index, meta: Meta, log: Path, steps: ClockSteps, clock: ClockRow | None = None) -> int:
    """Return the time of the last write up to `index`, by the leader's clock. The state has only
    replicated time, which may be hours behind."""
    time = meta.time
    for entry in islice(_entries(log, clock), index - meta.index):
        if entry.time:
            time = steps.corrected(entry.index, entry.time)
    return time


def _clock_steps(
    moment: Moment, meta: Meta, state_time: int | None, log: Path, clock: ClockRow | None = None
) -> ClockSteps:
    """Return the jumps of clocks. `state_time` is the backup's replicated time, if it is known.
    Raises: InvalidError if the moment is a time within a jump."""
    steps = ClockSteps()
    if state_time is not None:
        steps.note(meta.index, meta.term, state_time, meta.time)
    try:
        for entry in _entries(log, clock):
            if entry.time:
                steps.note(entry.index, entry.term, decode_command(entry.entry)[0].state_time, entry.time)
    except InvalidError:
        if not moment.index:  # an index before the damage can still be restored
            raise
    if not moment.index and (step := steps.across(moment.time)):
        begin, end = (datetime.fromtimestamp(time // 10**9, UTC).isoformat() for time in (step.begin, step.end))
        raise InvalidError(
            f"the leader's clock jumped after index {step.after_index}, so times from {begin} to {end}"
            " are ambiguous; give an index instead of a time"
        )
    return steps


def _until(
    moment: Moment, meta: Meta, log: Path, steps: ClockSteps, complete_at: int, clock: ClockRow | None
) -> Iterator[LoggedEntry]:
    """Yield the entries up to the moment. Raises: LogEndsError if the log may end before it."""
    last, last_time = meta.index, meta.time
    if last == moment.index:
        return
    for entry in _entries(log, clock):
        time = steps.corrected(entry.index, entry.time)
        if moment.before(entry._replace(time=time)):
            return
        yield entry
        last, last_time = entry.index, time or last_time
        if last == moment.index:
            return
    complete_at = max(complete_at, complete_until(log, last))
    if moment.index or moment.time > complete_at:
        raise LogEndsError(log.with_suffix(".snap"), last, max(complete_at, last_time - 1))
