"""Checkpoints the state, then compacts the log. This needs no copy of the state.

**Checkpoints.** SQLite first writes changes to its write-ahead log (WAL). A checkpoint moves them
into the state file. Worker threads do this, because a sync can outlast an election timeout. A
checkpoint has several passes:

1. While much is left in the WAL, passes run concurrently with new commits.
2. During the last pass no entries are applied, so the WAL does not grow.
3. If the WAL is then fully checkpointed, the state file holds all applied entries, and the log may
   be compacted.

**WAL writeback.** The WAL need not be durable, but writeback is started every few megabytes.
Otherwise ext4 may flush several seconds of it during a log sync, and delay that sync until a busy
leader is deposed.

**Free space.** Between checkpoints, the state file's free pages are returned in time slices
(`vacuum_schedule.py`). A WAL above its limit shrinks with the first commit after each checkpoint, so
an idle server makes empty commits until it fits.

**Retention.** Compaction keeps `trailing_entries` for slow followers, or fewer if they exceed half
of `compact_after_bytes`. The other half is for writes until the next compaction. It also keeps
entries that are being replicated to a follower, or that follow a snapshot being sent. But for this
the log never outgrows the larger of the state and `compact_after_bytes`. A follower that lags
further gets a newer snapshot.

A snapshot transfer always runs to completion. A follower needs snapshot after snapshot only if it
receives more slowly than the cluster writes. Then its link, its disk or `snapshot_mib_per_s` is too
slow.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from coordd.errors import BusyError, DamagedError, DiskFullError
from coordd.raft.snapshots import follower_positions
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.maintenance.vacuum_schedule import CHECKPOINT_BYTES, DELAY_S, MAX_STEP_BYTES, PACE, VacuumSchedule
from coordd.server.runtime.time_slices import begin_slice
from coordd.state.file.checkpoint import checkpoint_file, log_bytes, pending_growth, shrink_wal
from coordd.storage import vacuum
from coordd.types import Index

_MAX_PASSES = 5
_RETRY_S = 5.0
"""Delay after a checkpoint hit a full disk, and between attempts to free space."""
_COMMIT_S = 1.0
"""Under continuous writes, the maximum delay before a change is visible to other readers of the
file."""
_MARKS = 16
"""Number of positions that are remembered within half of `compact_after_bytes`."""
_MUCH_ENTRIES, _MUCH_BYTES = 500, 4 * 1024 * 1024
"""Applied entries, or their bytes, that trigger WAL writeback. Each entry dirties a few 4 KiB
pages, and the WAL holds whole pages."""
_MIN_PENDING_GROWTH = 1024 * 1024
_WAL_LIMITS = 4
"""Size that the state's WAL may keep, in multiples of `wal_limit_bytes`."""
_SHRINK_S = 0.05
"""The time slice of a vacuum on a full disk. It runs on a thread, but applying is paused."""


class Compaction:
    """Schedules one server's state checkpoints and log compactions.

    **Phases.** `run_once` starts each job, and the job's callback ends it on the event loop.

    1. *Between checkpoints* (`_passes` is 0, and `_running` is false). `run_once` commits applied
       entries and runs steps of the vacuum, until `_due` calls for a checkpoint.
    2. *Concurrent passes* (`_passes` is above 0, and `Node.holding` is false). A thread copies the
       WAL into the state file while entries are still applied. This phase ends after `_MAX_PASSES`,
       or once little was applied during a pass. It is skipped if the WAL may have nothing new.
    3. *Last pass* (`Node.holding` is true). Applying is paused while a thread copies the rest.
    4. *Compaction* (`_checkpoint_done`). If the log is long, or a deferred compaction is due, the
       node compacts the log. If followers that are not too far behind still need some of the
       entries, `_deferred` records the intended index, and another checkpoint becomes due once they
       no longer do.

    A pass that fails, or that a reader blocks, leads back to phase 1 without a compaction.

    A full disk adds two paths. If applied entries can't be committed, `_make_space` runs a deferred
    compaction, or a last pass for the earlier commits. If no pass is due or fits, `_reclaim` also
    compacts the trailing entries, or else vacuums the state file on a thread (`_shrink`).

    **Invariants.**

    - No compaction is requested beyond `_in_file`, and `_deferred` never exceeds it. Only a complete
      last pass raises `_in_file`. So a crash that loses the WAL loses no compacted entry.
    - At most one pass or `_shrink` runs at a time (`_running`), and no step of the vacuum runs
      meanwhile. WAL writeback is independent of them (`_flushing`).
    - `Node.holding` is true only during a last pass or `_shrink`, and is cleared even if they fail.
    - A concurrent pass starts only if the applied index is above `_seen`. This avoids the SQLite
      bug that `_run_pass` describes.
    - A pass starts only if the disk has space for the state file's growth (`_fits`).
    - If the state is replaced or lost during a pass, the result of the pass is ignored.
      `_follow_state` resets `_in_file` and `_deferred` before the first pass on the new file.
    """

    def __init__(self, node: Node, deps: Deps, snapshots: Callable[[], list[Index]]) -> None:
        """`snapshots` returns the indexes of the snapshots in use."""
        self._node = node
        self._helper = deps.worker
        self._flusher = deps.flusher
        self._store = deps.files
        self._raft = raft = deps.settings.raft
        self._storage = deps.settings.storage
        self._snapshots = snapshots
        self._report = deps.report

        # The checkpoint in progress.
        self._state_file: str | None = None
        """Name of the state file in use, "" without a state, None before the start."""
        self._running = False
        """Whether a pass or `_shrink` is running on a thread."""
        self._passes = 0
        """Number of concurrent passes in the current checkpoint."""
        self._seen: Index = node.machine.applied
        """Index up to which committed changes may already be in the file."""
        self._clock = deps.clock

        # The last complete checkpoint.
        self._last_at = self._clock()
        self._last_index: Index = node.machine.applied
        """With `_last_at`, the point from which `_due` counts entries and time."""
        self._in_file: Index = 0
        """Index up to which the state's file is known to hold everything without its WAL."""

        # Retries after a failure, and on a full disk.
        self._not_before = self._shrink_at = 0.0
        """The earliest times for the next pass, compaction or vacuum, and for the next `_shrink`."""
        self._min_unused = 0
        """Unused bytes required before the next `vacuum.drop_end`."""

        # Sizes of the log and the WAL, which decide when to checkpoint and how much log to keep.
        self._checked_at: Index = 0
        """The applied index when the log's length was last checked."""
        self._bytes = 0
        """Bytes of the entries that were applied since then."""
        self._half_bytes = raft.compact_after_bytes // 2
        reserve = node.reserve.size
        self._max_pending_growth = max(reserve // 2, _MIN_PENDING_GROWTH) if reserve else raft.compact_after_bytes
        """Limit on how much the next checkpoint may grow the state file. On a full disk the reserve
        must cover it."""
        self._wal_limit = self._wal_kept = _WAL_LIMITS * self._storage.wal_limit_bytes
        """The size to which the state's WAL file is truncated on reset, and its size after the last
        reset."""
        self._marks: deque[tuple[Index, int]] = deque([(node.machine.applied, 0)])
        """Sampled indexes, each with the value of `_all_bytes` there. The entries after the first
        sample total at most `_half_bytes`."""

        # The pace of WAL writeback, passes and commits.
        self._flushing = False
        """Whether a thread is starting WAL writeback."""
        self._all_bytes = 0
        """Bytes of all entries that were applied since the start."""
        self._flushed_at = self._pass_at = self._ticked_at = self._position()
        """Positions (`_position`) of the last WAL writeback, the last pass, and the last call of
        `run_once`."""
        self._committed_at = self._last_at
        """When `run_once` last tried to commit the state."""

        # Space that is still to be returned: log entries, and free pages of the state file.
        self._deferred: Index = 0
        """The index of a compaction that was deferred for a follower, or 0."""
        self._vacuum = VacuumSchedule()
        self._released = 0
        """Bytes that the vacuum has released since the last checkpoint, at least 1 for each step.

        The count is also a trigger, because only a checkpoint shrinks the file: `_due` is true from
        `CHECKPOINT_BYTES` while the vacuum is active, and from 1 otherwise. So a step that only
        commits to shrink the WAL counts as 1. If a later step hits a full disk, it sets the count
        to `CHECKPOINT_BYTES` to force a checkpoint."""
        self._rests_until = 0.0
        """The earliest time for the vacuum's next step."""
        self.next_at = math.inf
        """When `run_once` has to be called for the vacuum's next step, besides on each tick."""

        # Recent writes.
        self._written_at = self._last_at
        """When entries were last applied."""
        self._long_entries = node.observed.long_entries
        """The node's count of long entries at that time."""

        # Metrics and logging.
        self.checkpoints = 0
        self._obstacle = ""
        """Why the last checkpoint failed, or "". Failure and recovery are each logged once."""

    def applied(self, size: int) -> None:
        """Record that `size` bytes of entries were applied."""
        self._bytes += size
        self._all_bytes += size
        if self._all_bytes - self._marks[-1][1] >= self._half_bytes // _MARKS:
            self._marks.append((self._node.machine.applied, self._all_bytes))
        while len(self._marks) > 1 and self._all_bytes - self._marks[0][1] > self._half_bytes:
            self._marks.popleft()
        self._written_at = self._clock()
        if self._long_entries != self._node.observed.long_entries:
            # The next entry may be long too, and then no periodic tick would fall between them.
            self._long_entries = self._node.observed.long_entries
            self.run_once(self._written_at)

    def is_idle(self, now: float) -> bool:
        """Return whether nothing was applied for a while, and no work is in progress."""
        is_busy = self._passes or self._vacuum.is_active or self._released or self._deferred or self._node.disk_full
        return now - self._written_at >= DELAY_S and not is_busy

    def run_once(self, now: float) -> None:
        self.next_at = math.inf
        if self._node.holding or self._node.is_applying_long_entry:
            return
        self._follow_state()
        if self._needs_writeback(self._flushed_at) and not self._flushing and self._node.has_state:
            self._flush()
        if self._should_delay_commit(now):
            return
        self._committed_at = now
        committed = self._node.commit_state(now)
        if self._running or now < self._not_before or not self._node.has_state:
            return
        if not committed:
            self._make_space(now)
        elif (self._passes or self._due(now)) and self._fits():
            self._next_pass()
        elif self._node.disk_full:
            self._reclaim(now)
        elif not (self._passes or self._due(now)):
            self._release_pages(now)

    def _release_pages(self, now: float) -> None:
        """Run a step of the vacuum, if one is due. All applied entries must be committed."""
        machine = self._node.writable
        before = machine.file_usage()
        self._vacuum.observe(before, now)
        is_idle = now - self._written_at >= DELAY_S
        if not (self._vacuum.is_active or (is_idle and log_bytes(machine) > self._wal_limit)):
            return
        if now < self._rests_until:
            self.next_at = self._rests_until
            return
        began = self._clock()
        try:
            machine.release_pages(MAX_STEP_BYTES, begin_slice(self._clock, PACE.slice_s))
        except DiskFullError as error:
            if self._released:  # a checkpoint shrinks the file, and lets the WAL be reused
                self._released = CHECKPOINT_BYTES
            else:
                self._wait(error, _RETRY_S)
            return
        after = machine.file_usage()
        self._vacuum.observe(after, now)
        self._released += max(1, before.reclaimable - after.reclaimable)
        self.next_at = self._rests_until = PACE.next_at(began, self._clock())
        self._seen = 0  # the WAL has new pages, so a concurrent pass has work to do

    def _should_delay_commit(self, now: float) -> bool:
        """Return whether to delay the next commit, to coalesce changes to the same page. Never
        delay while a checkpoint needs the commit, or while the disk is full."""
        before, self._ticked_at = self._ticked_at, self._position()
        soon = before == self._ticked_at or now - self._committed_at >= _COMMIT_S
        return not (soon or self._passes or self._due(now) or self._node.disk_full or self._vacuum.is_active)

    def _follow_state(self) -> None:
        """If the state was replaced, reset the tracking and release the old file."""
        name = self._node.state_file if self._node.has_state else ""
        if self._state_file is None:
            self._state_file = name
            self._estimate_log_size()
        elif name != self._state_file and not self._running:
            self._state_file = name
            self._store.close()
            self._seen = self._node.machine.applied
            self._passes = self._last_index = self._in_file = self._deferred = 0
            self._estimate_log_size()

    def _estimate_log_size(self) -> None:
        """Estimate the log's size after a start or a state change. A log that is not fully in
        memory counts as long, so that compaction is considered soon."""
        log, applied = self._node.raft.replica.log, self._node.machine.applied
        self._checked_at = log.base_index + self._raft.trailing_entries
        self._bytes = log.memory_bytes if log.first == log.base_index + 1 else self._raft.compact_after_bytes
        self._marks = deque([(applied, self._all_bytes)])
        step = 1 + (applied - log.first) // _MARKS
        while (last := self._marks[0][0]) >= log.first:
            before = max(last - step, log.first - 1)
            size = self._marks[0][1] - log.size_between(before + 1, last)
            if self._all_bytes - size > self._half_bytes:
                break
            self._marks.appendleft((before, size))

    def _next_pass(self) -> None:
        """Begin the next pass of a checkpoint. Everything applied must be committed."""
        if not self._passes:
            self._node.checkpoint_began_at = self._clock()
        little = self._passes > 0 and not self._needs_writeback(self._pass_at)
        if little or self._passes == _MAX_PASSES or self._node.machine.applied <= self._seen:
            self._run_pass(self._checkpoint_done, last=True)
            return
        self._passes += 1
        self._pass_at = self._position()
        self._run_pass(self._pass_done, last=False)

    def _pass_done(self, whole: bool) -> None:
        """Handle the end of a concurrent pass. If a reader blocked it, restart the checkpoint
        rather than pause applying for nothing."""
        if not whole:
            self._passes = 0

    def _run_pass(self, then: Callable[[bool], None], *, last: bool) -> None:
        """Run one checkpoint pass. Unless the state is replaced meanwhile, call `then` with whether
        the WAL was fully checkpointed.

        Nothing is written during the `last` pass, or the WAL would never drain. SQLite syncs the
        file only after a full checkpoint, so concurrent passes sync it themselves, to keep the last
        pass short.

        SQLite up to 3.51.2 may corrupt a file if one connection writes while another checkpoints an
        already fully checkpointed WAL (https://www.sqlite.org/wal.html#walresetbug). So a
        concurrent pass must always have work to do.
        """
        node = self._node
        name = node.state_file
        self._running, node.holding = True, last

        def move() -> bool:
            whole = checkpoint_file(self._store.path(name))
            if whole and not last:
                self._store.sync_state(name)
            return whole

        def moved(whole: bool) -> None:
            self._running = node.holding = False
            if last or not whole:
                node.checkpoint_began_at = math.inf
            if name == node.state_file and node.has_state:
                node.checkpoint_blocked = not whole or (node.checkpoint_blocked and not last)
                if whole:
                    in_wal = node.machine.applied - len(node.machine.held)
                    self._seen = node.committed if node.is_applying_long_entry else in_wal  # it may have committed
                then(whole)

        (self._flusher if last else self._helper).run(move, moved, partial(self._failed, name))

    def _fits(self) -> bool:
        """Return whether the disk has space for the state file's growth, releasing the reserve if
        necessary. A failed checkpoint would consume the space needed to free more."""
        reserve, growth = self._node.reserve, pending_growth(self._node.machine)
        if reserve.has_free(growth) or (reserve.give_up() and reserve.has_free(growth)):
            return True
        path = self._store.path(self._node.state_file)
        self._wait(DiskFullError(f"no space left for {path}: free some, nothing was changed"), 0.0)
        return False

    def _make_space(self, now: float) -> None:
        """Free space when applied entries can't be committed: compact the log if followers no
        longer need it, or checkpoint so that the WAL can be reused."""
        machine = self._node.machine
        committed = machine.applied - len(machine.held)
        if self._deferred_compaction_due(now):
            up_to, self._deferred = min(self._deferred, committed), 0
            self._node.compact(up_to, now)
        elif committed > self._in_file and self._fits():
            self._run_pass(lambda whole: self._made_space(committed) if whole else None, last=True)
        else:
            self._reclaim(now)

    def _made_space(self, committed: Index) -> None:
        self._in_file = max(self._in_file, committed)
        self._shrink_wal()

    def _shrink_wal(self) -> None:
        full = self._node.disk_full
        self._wal_kept = shrink_wal(self._node.writable, 0 if full else self._wal_limit, at_once=full)

    def _reclaim(self, now: float) -> None:
        """Free space on a full disk: compact the log, including the trailing entries, or else
        vacuum the state file."""
        up_to = min([self._in_file, *self._needed(now)])
        compacting = up_to > self._node.raft.replica.log.base_index and self._node.compact(up_to, now)
        if not compacting and not self._node.machine.held and now >= self._shrink_at:
            self._shrink(now, self._fits())

    def _shrink(self, now: float, fits: bool) -> None:
        """Vacuum the state file. All applied entries must be committed, and applying is paused, or
        the file would be locked.

        If the file's pending growth does not fit on the disk (`fits`), shrink the state within the
        WAL instead, until the rest fits.
        """
        name = self._node.state_file
        path = self._store.path(name)
        self._shrink_at = now + _RETRY_S
        self._running = self._node.holding = True

        def ended(is_more_due: bool) -> None:
            self._running = self._node.holding = False
            # The WAL may be empty now, and must then not be checkpointed concurrently: see
            # `_run_pass`.
            self._seen = self._node.machine.applied
            if is_more_due:
                self._shrink_at = 0.0

        def dropped(minimum: int) -> None:
            self._min_unused = minimum
            ended(minimum == 0)

        new_slice = partial(begin_slice, self._clock, _SHRINK_S)
        if fits:
            self._min_unused = 0
            self._flusher.run(lambda: vacuum.shrink(path, new_slice), ended, partial(self._failed, name))
        else:
            minimum = self._min_unused
            self._flusher.run(lambda: vacuum.drop_end(path, minimum, new_slice), dropped, partial(self._failed, name))

    def _position(self) -> tuple[Index, int]:
        return self._node.machine.applied, self._all_bytes

    def _needs_writeback(self, before: tuple[Index, int]) -> bool:
        """Return whether enough was applied since this position to trigger writeback, or the state
        was rolled back."""
        (index, size), (old_index, old_size) = self._position(), before
        return not 0 <= index - old_index < _MUCH_ENTRIES or size - old_size >= _MUCH_BYTES

    def _flush(self) -> None:
        self._flushing = True
        self._flushed_at = self._position()
        name = self._node.state_file

        def ended(_: object) -> None:
            self._flushing = False

        def failed(error: Exception) -> None:
            raise error

        self._flusher.run(lambda: self._store.start_writeback(name), ended, failed)

    def _due(self, now: float) -> bool:
        applied = self._node.machine.applied
        if self._deferred_compaction_due(now) or (self._node.disk_full and applied > self._in_file):
            return True
        if self._released >= (CHECKPOINT_BYTES if self._vacuum.is_active else 1):
            return True
        if applied == self._last_index:
            return False
        late = now - self._last_at >= self._storage.state_checkpoint_ms / 1000
        many = applied - self._last_index >= self._storage.state_checkpoint_entries
        return late or many or self._log_is_long() or self._much_growth_pending()

    def _much_growth_pending(self) -> bool:
        machine = self._node.machine
        return (
            pending_growth(machine) >= self._max_pending_growth
            or log_bytes(machine) >= self._wal_kept + self._max_pending_growth
        )

    def _log_is_long(self) -> bool:
        new = self._node.machine.applied - self._checked_at
        return new > self._raft.compact_after_entries or self._bytes > self._half_bytes

    def _deferred_compaction_due(self, now: float) -> bool:
        """Return whether followers no longer need the entries that the last compaction kept for
        them. A full disk may be waiting for that space."""
        return self._deferred > 0 and all(index >= self._deferred for index in self._needed(now))

    def _needed(self, now: float) -> list[Index]:
        """Return the indexes after which followers need the log, except those already compacted."""
        replica = self._node.raft.replica
        needed = [*self._snapshots(), *follower_positions(replica, now)]
        return [index for index in needed if index >= replica.log.base_index]

    def _checkpoint_done(self, whole: bool) -> None:
        """Handle the end of a checkpoint. After a complete one, compact the log if it is long."""
        self._passes = 0
        if not whole:
            return
        now, applied = self._clock(), self._node.machine.applied
        self._last_at, self._last_index, self._in_file = now, applied, applied
        self._released = 0
        self._shrink_wal()
        self.checkpoints += 1
        if self._obstacle:
            self._obstacle = ""
            self._report("checkpoints work again", f"the state is in its file up to index {applied}")
        if self._log_is_long():
            wanted = max(applied - self._raft.trailing_entries, self._marks[0][0])
            up_to = min([wanted, *self._needed_within_limit(applied, now)])
            self._deferred = wanted if up_to < wanted else 0
            self._checked_at, self._bytes = applied, 0
            self._node.compact(up_to, now)
        elif self._deferred_compaction_due(now):
            up_to, self._deferred = min(self._deferred, applied), 0
            self._node.compact(up_to, now)

    def _needed_within_limit(self, applied: Index, now: float) -> list[Index]:
        """Return the indexes from `_needed` that can be retained without the log growing too
        long."""
        first, before = self._marks[0]
        entry_bytes = (self._all_bytes - before) / max(applied - first, 1)
        state_bytes = self._store.path(self._node.state_file).stat().st_size
        maximum = (max(state_bytes, self._raft.compact_after_bytes) - self._half_bytes) / max(entry_bytes, 1.0)
        return [index for index in self._needed(now) if index >= applied - int(maximum)]

    def _failed(self, name: str, error: Exception) -> None:
        """Handle a checkpoint error: retry later for lack of disk space or descriptors, and discard
        a corrupt state. Any other error is fatal: see `state.failures`."""
        self._running = self._node.holding = False
        self._passes, self._node.checkpoint_began_at = 0, math.inf
        if name != self._node.state_file or not self._node.has_state:
            return  # the file was replaced by a snapshot or quarantined meanwhile
        if isinstance(error, DamagedError):
            self._node.lose_state(str(error), self._clock())
        elif isinstance(error, DiskFullError):
            self._wait(error, 0.0 if self._node.reserve.give_up() else _RETRY_S)
        elif isinstance(error, BusyError):
            self._wait(error, _RETRY_S)
        else:
            raise error

    def _wait(self, error: Exception, seconds: float) -> None:
        self._not_before = self._clock() + seconds
        if self._obstacle != str(error):
            self._obstacle = str(error)
            self._report("checkpoint failed", self._obstacle)
