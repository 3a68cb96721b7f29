"""Make the state durable, and cut the log behind it. This needs no copy of the state.

**Checkpoints.** SQLite first writes changes to its write-ahead log (WAL). A checkpoint moves them
into the state's file. Helper threads do this, because a sync can take longer than an election
timeout. A checkpoint has several passes:

1. While much is left in the WAL, a pass runs beside new commits.
2. For the last pass nothing is applied, so that nothing new comes in.
3. If nothing is left in the WAL then, the state's file holds everything applied, and the log may be
   cut.

**Writing out the WAL.** The WAL need not be durable, but it is written out every few megabytes.
Otherwise ext4 may write some seconds' worth of it just when the log must become durable, and delay
that for so long that a busy leader loses its office.

**What a cut leaves.** Some entries stay as a reserve for slow followers: `trailing_entries`, or
fewer if these take more than half of `compact_after_bytes`. The other half is for what is written
before the next cut. Entries also stay while a follower needs them, because they are being sent to it
or lie behind the snapshot that it gets. But the log never grows larger than the state for this (or
than `compact_after_bytes`). A follower that lags further gets a newer snapshot.

A snapshot that was begun is sent to its end. Only a follower that receives more slowly than the
cluster writes needs another one each time. Then its link, its disk or `snapshot_mib_per_s` is too
slow.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from coordd.errors import BusyError, DamagedError, DiskFullError
from coordd.raft.snapshots import streamed_behind
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.state.file.checkpoint import checkpoint_file, log_bytes, owed_bytes, shrink_wal
from coordd.storage import vacuum
from coordd.types import Index

_MAX_PASSES = 5
_PAUSE_SECONDS = 5.0
"""Pause after a checkpoint that lacked space, and between attempts to free some."""
_COMMIT_SECONDS = 1.0
"""How long a change may be missing in the file for other readers, while more changes come in."""
_MARKS = 16
"""Number of positions that are remembered within half of `compact_after_bytes`."""
_MUCH_ENTRIES, _MUCH_BYTES = 500, 4 * 1024 * 1024
"""Applied entries, and their bytes, after which the WAL is written out. Each entry changes some
pages of 4 KiB, and the WAL contains whole pages."""
_MIN_OWED = 1024 * 1024
_WAL_LIMITS = 4
"""Size that the state's WAL may keep, in multiples of `wal_limit_bytes`."""


class Compaction:
    """The checkpoints of one server, and the cuts of its log."""

    def __init__(self, node: Node, deps: Deps, snapshots: Callable[[], list[Index]]) -> None:
        """Create the compaction. `snapshots` returns the indexes of those in use."""
        self._node = node
        self._helper = deps.worker
        self._flusher = deps.flusher
        self._store = deps.files
        self._raft = raft = deps.settings.raft
        self._storage = deps.settings.storage
        self._snapshots = snapshots
        self._report = deps.report
        self._state_file: str | None = None
        """Name of the state file in use, "" without a state, None before the start."""
        self._running = False
        self._passes = 0
        """Number of passes beside commits in the present checkpoint."""
        self._seen: Index = node.machine.applied
        """Index up to which committed changes may already be in the file."""
        self._clock = deps.clock
        self._last_at = self._clock()
        self._last_index: Index = node.machine.applied
        self._in_file: Index = 0
        """Index up to which the state's file is known to hold everything without its WAL."""
        self._not_before = self._shrink_at = 0.0
        self._min_unused = 0
        """Unused bytes of the state from which on its end may be dropped: see `vacuum.drop_end`."""
        self._looked_at: Index = 0
        """Applied index when the log's length was last judged."""
        self._bytes = 0
        """Bytes of the entries that were applied since then."""
        self._half_bytes = raft.compact_after_bytes // 2
        reserve = node.reserve.size
        self._max_owed = max(reserve // 2, _MIN_OWED) if reserve else raft.compact_after_bytes
        """Most bytes by which the state's file may still have to grow. On a full disk the reserve
        must have room for them."""
        self._wal_limit = self._wal_kept = _WAL_LIMITS * self._storage.wal_limit_bytes
        """Size to which the file of the state's WAL is cut when it is begun anew, and the size that
        it had the last time."""
        self._marks: deque[tuple[Index, int]] = deque([(node.machine.applied, 0)])
        """Some indexes, each with the value of `_all_bytes` there. The entries behind the first one
        have at most `_half_bytes`."""
        self._flushing = False
        self._all_bytes = 0
        """Bytes of all entries that were applied since the start."""
        self._flushed_at = self._pass_at = self._turned_at = self._position()
        """Positions (`_position`) at which the WAL was last written out, the last pass began, and
        `turn` was last called."""
        self._committed_at = self._last_at
        self._spared: Index = 0
        """Index up to which the log would have been cut if no follower had needed it, or 0."""
        self.checkpoints = 0
        self._obstacle = ""
        """Why the last checkpoint failed, or "". This is logged once, and so is its end."""

    def applied(self, size: int) -> None:
        """Note that entries with so many bytes were applied."""
        self._bytes += size
        self._all_bytes += size
        if self._all_bytes - self._marks[-1][1] >= self._half_bytes // _MARKS:
            self._marks.append((self._node.machine.applied, self._all_bytes))
        while len(self._marks) > 1 and self._all_bytes - self._marks[0][1] > self._half_bytes:
            self._marks.popleft()

    def turn(self, now: float) -> None:
        if self._node.holding:
            return
        self._follow_state()
        if self._is_much_since(self._flushed_at) and not self._flushing and self._node.has_state:
            self._flush()
        if self._waits_for_more(now):
            return
        self._committed_at = now
        committed = self._node.commit_state(now)
        if self._running or now < self._not_before or not self._node.has_state:
            return
        if not committed:
            self._make_space(now)
        elif (self._passes or self._due(now)) and self._fits():
            self._move_some()
        elif self._node.disk_full:
            self._give_back(now)

    def _waits_for_more(self, now: float) -> bool:
        """Return whether to delay the next commit, so that several changes of a page share one.
        There is no delay while a checkpoint needs the commit, or while the disk is full."""
        before, self._turned_at = self._turned_at, self._position()
        soon = before == self._turned_at or now - self._committed_at >= _COMMIT_SECONDS
        return not (soon or self._passes or self._due(now) or self._node.disk_full)

    def _follow_state(self) -> None:
        """Begin anew if another state is in use, and free the old file's space."""
        name = self._node.state_file if self._node.has_state else ""
        if self._state_file is None:
            self._state_file = name
            self._look_at_log()
        elif name != self._state_file and not self._running:
            self._state_file = name
            self._store.close()
            self._seen = self._node.machine.applied
            self._passes = self._last_index = self._in_file = self._spared = 0
            self._look_at_log()

    def _look_at_log(self) -> None:
        """Estimate the log's length after a start, or with another state. If a part of it is not in
        memory it counts as long, so that it is soon judged how much can be cut."""
        log, applied = self._node.raft.replica.log, self._node.machine.applied
        self._looked_at = log.base_index + self._raft.trailing_entries
        self._bytes = log.memory_bytes if log.first == log.base_index + 1 else self._raft.compact_after_bytes
        self._marks = deque([(applied, self._all_bytes)])
        step = 1 + (applied - log.first) // _MARKS
        while (last := self._marks[0][0]) >= log.first:
            before = max(last - step, log.first - 1)
            size = self._marks[0][1] - log.size_between(before + 1, last)
            if self._all_bytes - size > self._half_bytes:
                break
            self._marks.appendleft((before, size))

    def _move_some(self) -> None:
        """Begin the next pass of a checkpoint. Everything applied must be committed."""
        little = self._passes > 0 and not self._is_much_since(self._pass_at)
        if little or self._passes == _MAX_PASSES or self._node.machine.applied <= self._seen:
            self._move(self._moved, last=True)
            return
        self._passes += 1
        self._pass_at = self._position()
        self._move(self._moved_some, last=False)

    def _moved_some(self, whole: bool) -> None:
        """Handle the end of a pass beside commits. If another connection reads the file, the
        checkpoint begins anew, and nothing has to wait in vain."""
        if not whole:
            self._passes = 0

    def _move(self, then: Callable[[bool], None], *, last: bool) -> None:
        """Run one pass of a checkpoint, and call `then` with whether nothing was left in the WAL, unless the
        state was replaced meanwhile.

        Nothing is written during the `last` pass, or there would always be something left. SQLite syncs the
        file only if nothing is left. So the passes beside commits sync it themselves, to keep the last one
        short.

        SQLite up to 3.51.2 may damage a file if one connection writes while another moves a WAL of which
        everything was moved already (https://www.sqlite.org/wal.html#walresetbug). So a pass beside commits
        must have something to move.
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
            if name == node.state_file and node.has_state:
                if whole:
                    self._seen = node.machine.applied - len(node.machine.held)
                then(whole)

        (self._flusher if last else self._helper).run(move, moved, partial(self._failed, name))

    def _fits(self) -> bool:
        """Return whether the disk has room for the growth of the state's file, if necessary in the
        place of the reserve. A failed attempt would use up all space with which more could be
        freed."""
        reserve, owed = self._node.reserve, owed_bytes(self._node.machine)
        if reserve.has_free(owed) or (reserve.give_up() and reserve.has_free(owed)):
            return True
        path = self._store.path(self._node.state_file)
        self._wait(DiskFullError(f"no space left for {path}: free some, nothing was changed"), 0.0)
        return False

    def _make_space(self, now: float) -> None:
        """Make space when the last applied entries can't be committed: cut the log, if followers no
        longer need it, or move changes into the state's file, so that their place in the WAL is
        free."""
        machine = self._node.machine
        committed = machine.applied - len(machine.held)
        if self._spared_in_vain(now):
            up_to, self._spared = min(self._spared, committed), 0
            self._node.compact(up_to, now)
        elif committed > self._in_file and self._fits():
            self._move(lambda whole: self._made_space(committed) if whole else None, last=True)
        else:
            self._give_back(now)

    def _made_space(self, committed: Index) -> None:
        self._in_file = max(self._in_file, committed)
        self._shrink_wal()

    def _shrink_wal(self) -> None:
        full = self._node.disk_full
        self._wal_kept = shrink_wal(self._node.machine, 0 if full else self._wal_limit, at_once=full)

    def _give_back(self, now: float) -> None:
        """Free space on a full disk: cut the log, also what followers may come back for, or else
        let the state's file give back the space of deleted rows."""
        up_to = min([self._in_file, *self._needed(now)])
        cut = up_to > self._node.raft.replica.log.base_index and self._node.compact(up_to, now)
        if not cut and not self._node.machine.held and now >= self._shrink_at:
            self._shrink(now, self._fits())

    def _shrink(self, now: float, fits: bool) -> None:
        """Let the state's file give back the space of deleted rows. Everything applied must be
        committed, and nothing is applied meanwhile: otherwise the file would be locked. If the disk
        has no room for the growth of the file (`fits`), the state is shortened in the WAL instead,
        until there is room for the rest."""
        name = self._node.state_file
        path = self._store.path(name)
        self._shrink_at = now + _PAUSE_SECONDS
        self._running = self._node.holding = True

        def ended(is_more_due: bool) -> None:
            self._running = self._node.holding = False
            # The WAL may be empty now, and an empty one must not be moved beside commits: see
            # `_move`.
            self._seen = self._node.machine.applied
            if is_more_due:
                self._shrink_at = 0.0

        def dropped(minimum: int) -> None:
            self._min_unused = minimum
            ended(minimum == 0)

        if fits:
            self._min_unused = 0
            self._flusher.run(lambda: vacuum.shrink(path), ended, partial(self._failed, name))
        else:
            minimum = self._min_unused
            self._flusher.run(lambda: vacuum.drop_end(path, minimum), dropped, partial(self._failed, name))

    def _position(self) -> tuple[Index, int]:
        return self._node.machine.applied, self._all_bytes

    def _is_much_since(self, before: tuple[Index, int]) -> bool:
        """Return whether much was applied since this position, or whether the state went back."""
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
        if self._spared_in_vain(now) or (self._node.disk_full and applied > self._in_file):
            return True
        if applied == self._last_index:
            return False
        late = now - self._last_at >= self._storage.state_checkpoint_ms / 1000
        many = applied - self._last_index >= self._storage.state_checkpoint_entries
        return late or many or self._log_is_long() or self._owes_much()

    def _owes_much(self) -> bool:
        machine = self._node.machine
        return owed_bytes(machine) >= self._max_owed or log_bytes(machine) >= self._wal_kept + self._max_owed

    def _log_is_long(self) -> bool:
        new = self._node.machine.applied - self._looked_at
        return new > self._raft.compact_after_entries or self._bytes > self._half_bytes

    def _spared_in_vain(self, now: float) -> bool:
        """Return whether followers no longer need what the last cut has left for them. A full disk
        may be waiting for this cut."""
        return self._spared > 0 and all(index >= self._spared for index in self._needed(now))

    def _needed(self, now: float) -> list[Index]:
        """Return the indexes behind which followers need the log, as far as it still has them."""
        replica = self._node.raft.replica
        needed = [*self._snapshots(), *streamed_behind(replica, now)]
        return [index for index in needed if index >= replica.log.base_index]

    def _moved(self, whole: bool) -> None:
        """Handle the end of a checkpoint. After a `whole` one a long log is cut."""
        self._passes = 0
        if not whole:
            return
        now, applied = self._clock(), self._node.machine.applied
        self._last_at, self._last_index, self._in_file = now, applied, applied
        self._shrink_wal()
        self.checkpoints += 1
        if self._obstacle:
            self._obstacle = ""
            self._report("checkpoints work again", f"the state is in its file up to index {applied}")
        if self._log_is_long():
            wanted = max(applied - self._raft.trailing_entries, self._marks[0][0])
            up_to = min([wanted, *self._needed_behind(applied, now)])
            self._spared = wanted if up_to < wanted else 0
            self._looked_at, self._bytes = applied, 0
            self._node.compact(up_to, now)
        elif self._spared_in_vain(now):
            up_to, self._spared = min(self._spared, applied), 0
            self._node.compact(up_to, now)

    def _needed_behind(self, applied: Index, now: float) -> list[Index]:
        """Return those indexes of `_needed` from which on the log is not too long."""
        first, before = self._marks[0]
        entry_bytes = (self._all_bytes - before) / max(applied - first, 1)
        state_bytes = self._store.path(self._node.state_file).stat().st_size
        maximum = (max(state_bytes, self._raft.compact_after_bytes) - self._half_bytes) / max(entry_bytes, 1.0)
        return [index for index in self._needed(now) if index >= applied - int(maximum)]

    def _failed(self, name: str, error: Exception) -> None:
        """Handle an error of a checkpoint. Without disk space or descriptors it is tried again
        later. A damaged state is given up. Any other error ends the process: see
        `state.failures`."""
        self._running = self._node.holding = False
        self._passes = 0
        if name != self._node.state_file or not self._node.has_state:
            return  # a snapshot has replaced the file meanwhile, or it was set aside as damaged
        if isinstance(error, DamagedError):
            self._node.lose_state(str(error), self._clock())
        elif isinstance(error, DiskFullError):
            self._wait(error, 0.0 if self._node.reserve.give_up() else _PAUSE_SECONDS)
        elif isinstance(error, BusyError):
            self._wait(error, _PAUSE_SECONDS)
        else:
            raise error

    def _wait(self, error: Exception, seconds: float) -> None:
        self._not_before = self._clock() + seconds
        if self._obstacle != str(error):
            self._obstacle = str(error)
            self._report("checkpoint failed", self._obstacle)
