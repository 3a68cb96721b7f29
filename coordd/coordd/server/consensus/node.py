"""Drives the consensus core, and connects it to the log, the network and the state machine.

The core (`coordd.raft`) does no I/O. `Node` steps it with each event, such as a message, a finished
write or an expired timer, and carries out the resulting `Output` in the order that `raft/output.py`
prescribes. An example on a follower:

1. `receive` passes the leader's append to the core.
2. The core outputs a write, and a response to send once that is durable. `Node` submits the write
   to the log writer and holds the response back.
3. The writer reports completion. `completed` steps the core and sends the response.
4. Once the core knows that the entries are committed, `apply_some` applies them to the state.
   An entry that exceeds its budget takes several calls (`long_entry.py`).

`Node` has no sockets or clock of its own, and its tasks run in lockstep, so the daemon and the simulator run the same
code. It is single-threaded. Each method takes `now` in monotonic seconds, and finishes all work
that does not depend on a completion. If a method raises InvariantError or StorageError, the process
must exit.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from coordd.errors import (
    CoorddError,
    DamagedError,
    DiskFullError,
    InvariantError,
    RequestError,
    StorageError,
    invariant,
)
from coordd.messages.entry import COMMAND_BEGIN
from coordd.messages.peer import HeartbeatResponse, InstallSnapshot, RaftMessage
from coordd.processes.internal_errors import InternalErrors
from coordd.raft import events
from coordd.raft.output import LogEvent, Output, ProposalAnswer, ReadReady, Refusal
from coordd.server.consensus.clock_skew import Clocks
from coordd.server.consensus.disk_space import (
    RoomReports,
    StateSpace,
    pending_bytes,
    quorum_has_space,
    room_to_apply,
    successor,
    without_space,
)
from coordd.server.consensus.long_entry import LongEntry
from coordd.server.consensus.replay import Replay
from coordd.server.consensus.role import Role, Staleness
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.runtime.autosize import volume_bytes
from coordd.server.runtime.metrics import SLOW_WRITE_S
from coordd.server.runtime.query_runner import QueryRunner
from coordd.server.runtime.time_slices import begin_slice, until
from coordd.server.snapshots.resync import Resync, has_other_voter
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import Applied, Machine, StateView
from coordd.storage.failures import RESTORE
from coordd.storage.recovery import Recovered
from coordd.storage.writer import (
    BaseInstalled,
    CompactLog,
    Completion,
    DiskFull,
    InstallBase,
    LogCompacted,
    LogRead,
    ReadLog,
    WriterFailed,
    WritesDone,
)
from coordd.types import Base, Index, ServerId, SnapshotMeta, Term


class Node(Role):
    """One server's Raft core and state machine, without client handling."""

    def __init__(self, deps: Deps, machine: Machine, snapshots: Snapshots) -> None:
        self.raft = raft = deps.raft
        self._budget = deps.budget
        self.machine: StateView
        """The state that reads see: the writable one, a snapshot of it during a long entry, or an empty
        view after it was lost."""
        self._writable: Machine | None
        """None while a long entry has it, and after it was lost."""
        self._use(machine)
        self.queries = QueryRunner(self, deps.budget, deps.clock)
        self._path = deps.files.path
        self._long_entry: LongEntry | None = None
        self._long_index: Index = 0
        """Index of the last entry that exceeded its budget."""
        self._long_command = b""
        """The last long command. If it is repeated, as the chunks of a deletion are, no attempt is
        wasted on it."""
        self.checkpoint_blocked = False
        """Whether a reader has kept the pending checkpoint from completing."""
        self.checkpoint_began_at = math.inf
        """When the first pass of the running checkpoint began, or infinity if none is running."""
        self.observed = deps.server_metrics
        self.reserve = deps.reserve
        self._clock = deps.clock
        self.clocks = Clocks(deps.server_metrics, lambda event: self.on_event(event), deps.wall)
        self.rooms = RoomReports(raft.replica, deps.clock)
        self._staleness = Staleness()
        self._writer = deps.writer
        self._links = deps.links
        self._snapshots = snapshots
        self._submitted = 0
        """Sequence number of the newest write that was handed to the writer."""
        self._persisted = 0
        self._after_persist: deque[tuple[int, list[RaftMessage]]] = deque()
        """Messages that wait for a write, by its sequence number, in ascending order."""
        self._installing: SnapshotMeta | None = None
        self.resync = Resync(raft.replica, deps.links, snapshots, deps.writer)
        self._compacting = False
        self._replay = Replay(raft.replica, deps.writer)
        self._lost: set[ServerId] = set()
        """Peers to which a message was dropped since the last `check_links`."""
        self._unreachable: frozenset[ServerId] = frozenset()
        self._log_full = False
        self._space = StateSpace(self._on_disk_full)
        self._internal_errors = InternalErrors(
            "server", lambda fields: self.on_event(LogEvent("request failed", {**fields}))
        )
        self.committed: Index = 0
        """Index up to which entries may be applied."""
        self.next_deadline = 0.0
        self.holding = False
        """Whether applying is paused. Nothing is written to the state's file meanwhile."""
        self.state_file = ""
        self.on_reads: Callable[[list[ReadReady]], None] = lambda ready: None
        self.on_configuration: Callable[[], None] = lambda: None
        self.on_leadership: Callable[[], None] = lambda: None
        self.on_event: Callable[[LogEvent], None] = deps.on_event
        self.on_machine: Callable[[], None] = lambda: None
        """Called after the state was replaced by a snapshot, or lost."""

    @property
    def writable(self) -> Machine:
        """Return the state for writing. Raises: InvariantError if it is lost, or during a long entry."""
        if self._writable is None:
            raise InvariantError("the state can't be changed: it is lost, or a long entry is being applied")
        return self._writable

    def _use(self, machine: Machine) -> None:
        """Read from this state, and apply entries to it."""
        self.machine = self._writable = machine
        machine.count_steps(self._budget.cpu_clock)

    def _only_read(self, view: StateView) -> None:
        self.machine, self._writable = view, None

    # --- starting -----------------------------------------------------------------------------------------------------

    def start(self, me: ServerId, boot: int, recovered: Recovered, now: float) -> None:
        """Start the core from the recovered data. Raises: DamagedError if the log and the state are
        inconsistent and no other server can repair that."""
        machine, base = self.machine, recovered.base
        self.state_file = base.state_file
        self.resync.lost = machine.applied < base.index
        if self.resync.lost and not has_other_voter(recovered.newest_configuration, me):
            raise DamagedError(
                f"the state file {base.state_file} holds entries up to {machine.applied}, but the log begins after"
                f" {base.index}: {RESTORE}"
            )
        if machine.applied > max(recovered.tail.last, recovered.promised):
            raise DamagedError(
                f"the state file {base.state_file} holds entries up to {machine.applied}, but the log ends at"
                f" {recovered.tail.last}: {RESTORE}"
            )
        self.committed = max(machine.applied, base.index)
        self._step(
            events.Restarted(
                me=me,
                boot=boot,
                hard_state=recovered.hard_state,
                base=base,
                tail=recovered.tail,
                tail_previous_term=recovered.tail_previous_term,
                earlier_runs=recovered.earlier_runs,
                configurations=recovered.configurations,
                applied=self.committed,
                promised=(recovered.promised_term, recovered.promised),
            ),
            now,
        )
        if self.resync.lost:
            self._report_state_lost("it is older than the first log entry", now)

    # --- events -------------------------------------------------------------------------------------------------------

    def receive(self, message: RaftMessage, now: float) -> None:
        """Handle a message. The caller must have authenticated its sender."""
        self.clocks.heard(message, now)
        self.rooms.record(message)
        self._step(events.Received(message), now)
        if isinstance(message, InstallSnapshot) and self.resync.can_adopt(message.snapshot):
            self._snapshots.expect(message.sender, message.session, message.term, message.snapshot, now)

    def tick(self, now: float) -> None:
        """Process timers. Call this when `next_deadline` is reached."""
        since = self._writer.pending_since
        stalled = since is not None and now - since > self.raft.replica.election_timeout / 2 and not self._log_full
        self._step(events.Ticked(disk_stalled=stalled, leader_gone=self.leader_gone()), now)
        self._transfer_if_full(now)

    def leader_gone(self) -> bool:
        """Return whether the leader is unreachable, which suggests that its process has exited."""
        replica = self.raft.replica
        return replica.leader not in (None, replica.me) and not self._links.reaches(replica.leader)

    def silence_s(self, peer: ServerId) -> float:
        """Return the time since a peer last answered this leader, at most the age of the leadership."""
        leading = self.raft.replica.leading
        progress = leading.peers.get(peer) if leading else None
        return self._clock() - progress.contact if progress else math.inf

    def _transfer_if_full(self, now: float) -> None:
        """Transfer leadership if this disk is full and another server has space. Otherwise stay
        leader and keep serving reads."""
        if self.disk_full and (target := successor(self.raft.replica, now)):
            self.transfer(target, now)

    def completed(self, completion: Completion, now: float) -> None:
        """Handle a finished job of the log writer."""
        if isinstance(completion, WritesDone | LogCompacted | BaseInstalled):
            self._log_full = False  # a finished write shows that there is space again
        match completion:
            case WritesDone(sequence=sequence, seconds=seconds):
                self.observed.fsync_seconds = seconds
                if (seconds >= SLOW_WRITE_S or self.observed.slow_writes) and (event := self.observed.written(seconds)):
                    self.on_event(event)
                self._persisted = sequence
                self._step(events.Persisted(sequence), now)
                if self._after_persist:
                    self._release()
            case LogRead(peer=peer) if peer == self.raft.replica.me:
                self._replay.arrived(completion.slice)
            case LogRead(peer=peer, session=session, previous_term=previous_term, slice=entries):
                self._step(events.EntriesRead(peer, session, previous_term, entries), now)
            case LogCompacted(base=base) if self.resync.adopting is None:
                self._compacting = False
                self.observed.compactions += 1
                self._step(events.Compacted(base), now)
            case LogCompacted(base=base) | BaseInstalled(base=base):
                self._snapshots.open(base.state_file, partial(self._switch_state, base.state_file), self._on_disk_full)
            case DiskFull(error=error):
                self._log_full = True
                self._on_disk_full(error)
            case WriterFailed(error=error):
                raise error

    def _on_disk_full(self, error: DiskFullError) -> None:
        self.reserve.give_up()
        self.on_event(LogEvent("disk full", {"error": str(error)}))

    def propose(self, entries: list[bytes], now: float) -> ProposalAnswer:
        """Propose commands of clients, and return the core's answer. While `lacks_space` is true,
        only commands that free space may be proposed."""
        if self._log_full:
            return Refusal.NO_SPACE
        answer = self._step(events.Proposed(entries), now).proposal
        if answer is None:
            raise InvariantError("the core did not answer a proposal")
        if self.reserve.count_write(sum(map(len, entries))):  # clients can fill a small disk between two ticks
            self.renew_reserve(now)
        return answer

    def read(self, read: int, now: float) -> None:
        """Request a read index. `on_reads` is called with it, possibly before this method
        returns."""
        self._step(events.ReadRequested(read), now)

    def bootstrap(self, event: events.Bootstrapped, now: float) -> ProposalAnswer:
        """Bootstrap a new cluster by writing entry 1."""
        return self._step(event, now).change or Refusal.HAS_LOG

    def change(self, event: events.ChangeRequested, now: float) -> ProposalAnswer:
        return self._step(event, now).change or Refusal.NOT_LEADER

    def transfer(self, target: ServerId | None, now: float) -> ServerId | Refusal:
        return self._step(events.TransferRequested(target), now).transfer or Refusal.NOT_LEADER

    def snapshot_sent(self, event: events.SnapshotSent | events.SnapshotFailed, now: float) -> None:
        self.observed.snapshots_sent += isinstance(event, events.SnapshotSent)
        self._step(event, now)

    def snapshot_received(self, event: events.SnapshotReceived, now: float) -> None:
        if self.resync.can_adopt(event.snapshot) and not self._compacting:
            self.resync.adopt(event.snapshot)
        elif self.resync.adopting is None:
            self._step(event, now)

    def check_links(self, connected: frozenset[ServerId], now: float) -> None:
        """Report to the core which peers had a message dropped, and which have reconnected."""
        lost, self._lost = self._lost, set()
        for peer in sorted(self._unreachable & connected):
            self._step(events.PeerConnected(peer), now)
        for peer in sorted(lost - connected):
            self._step(events.PeerUnreachable(peer), now)
        self._unreachable = (self._unreachable | lost) - connected

    def to_request_error(self, error: Exception) -> RequestError:
        """Convert an exception from a request into the error for the client. Raises: the same
        exception if it is fatal."""
        if isinstance(error, RequestError):
            return error
        if isinstance(error, CoorddError):
            raise error
        self.observed.requests_failed += 1
        return self._internal_errors.answer(error)

    # --- applying -----------------------------------------------------------------------------------------------------

    @property
    def behind(self) -> bool:
        """Return whether there are entries that can be applied now."""
        return (
            self.machine.applied < self.committed
            and not self.holding
            and not self._space.pausing
            and self.has_state
            and not self._replay.waiting
        )

    def apply_some(self, max_entries: int, now: float) -> AppliedBatch | None:
        """Apply up to `max_entries` committed entries within one time slice. Return None if there
        were none."""
        if self._space.pausing:
            self._space.resume_if_due(now)
        if not self.behind:
            return None
        if self._long_entry is not None:
            return self._continue_long_entry(self._long_entry, now)
        applier = self.writable
        first = applier.applied + 1
        log_slice = self._replay.entries(first, min(self.committed, first + max_entries - 1))
        if log_slice is None:
            return None
        entries = list(zip(log_slice.terms(), log_slice.entries, strict=True))
        budget: int | None = self._budget.entry
        if self._long_command and entries[0][1].endswith(self._long_command):
            self._long_index = max(first, self._long_index)
        if first <= self._long_index:
            if self._begin_long_entry(entries[: self._long_index - first + 1], now):
                return None
            budget = None
        batch: Iterable[tuple[Term, bytes]] = entries
        if len(entries) > 1:
            batch = until(begin_slice(self._clock), applier.read_ahead(first, entries))
        try:
            # Held changes are written later in one batch. While the disk is full nothing is held,
            # so that each write needs little space. Without a budget they may not fit in memory.
            applied = applier.apply(first, batch, held=not self.disk_full and budget is not None, budget=budget)
        except OverBudgetError:
            self._long_index = max(first, applier.aborted_at)
            return None
        except DiskFullError as error:
            self._space.refused(error, now)
            return None
        return self._applied(applier, applied, entries, now)

    @property
    def is_applying_long_entry(self) -> bool:
        return self._long_entry is not None

    def _begin_long_entry(self, entries: list[tuple[Term, bytes]], now: float) -> bool:
        """Return False if there is no snapshot to serve from, so that the loop has to wait."""
        before = self.open_snapshot(now)
        if before is None:
            return False
        before.stand_in_for(self.machine)
        self._long_entry = LongEntry(self.writable, before, entries, self._budget)
        self._only_read(before)
        self.observed.long_entries += 1
        return True

    def _continue_long_entry(self, long_entry: LongEntry, now: float) -> AppliedBatch | None:
        if not long_entry.resume():
            return None
        self._long_entry = None
        self._use(long_entry.writer)
        was_long = long_entry.work > self._budget.slice
        self._long_command = long_entry.entries[-1][1][COMMAND_BEGIN:] if was_long else b""
        try:
            applied = long_entry.finish()
        except DiskFullError as error:
            self._space.refused(error, now)
            return None
        return self._applied(long_entry.writer, applied, long_entry.entries, now)

    def _applied(
        self, applier: Machine, applied: list[Applied], entries: list[tuple[Term, bytes]], now: float
    ) -> AppliedBatch:
        if applier.fault is not None:
            self.to_request_error(applier.fault)
            applier.fault = None
        if not applier.held:  # held changes are not written yet, so they prove nothing
            self._space.recovered()
        self.raft.applied(self.machine.applied)
        self._staleness.note(self.machine.applied, *self.raft.vouched(now))
        return AppliedBatch(applied, entries[: len(applied)])

    def commit_state(self, now: float) -> bool:
        """Commit the results of applied entries, so that other connections can read them. Returns
        False if there is no space at the moment."""
        if self.holding:
            return not self.machine.held
        return self._space.commit(self._writable, now, behind=self.machine.applied < self.committed)

    def open_snapshot(self, now: float) -> StateView | None:
        """Return a read-only copy of the current state, which the caller must close. Return None
        without disk space or file descriptors."""
        if self.resync.lost or (self.machine.held and not self.commit_state(now)):
            return None
        try:
            snapshot = self.machine.snapshot(str(self._path(self.state_file)))
        except StorageError:  # if the file is damaged, the state's own connection will report it
            return None
        if snapshot is not None:
            snapshot.count_steps(self._budget.cpu_clock)
        return snapshot

    def cancel_tasks(self) -> None:
        """Cancel the running queries and the long entry. Call this before closing `machine`."""
        self.queries.close()
        if (long_entry := self._long_entry) is not None:
            long_entry.cancel()
            self._long_entry = None
            self._use(long_entry.writer)
        self._long_index = 0

    def renew_reserve(self, now: float) -> None:
        """Check the free space and reallocate the disk reserve, unless writes are waiting for space."""
        if not self._log_full and not self._space.lacking:
            is_needed = self.reserve.is_enabled and self.has_state
            self.reserve.renew(now, pending_bytes(self.raft.replica, self.machine) if is_needed else 0)
        self.observed.disk_lacks_bytes = self.reserve.lacks if self.disk_full else 0
        if self.has_state:
            self.rooms.own = room_to_apply(self.reserve, self.machine).now
            self.rooms.own_volume = volume_bytes(self.machine.path.parent)

    # --- compaction ---------------------------------------------------------------------------------------------------

    def compact(self, up_to: Index, now: float) -> bool:
        """Compact the log up to this index, or a lower one that the core chooses. The state must
        hold those entries durably. Return False if no compaction is running afterwards; the caller
        must then retry."""
        if self._compacting:
            return False
        index = self._step(events.CompactionRequested(up_to), now).compact
        if index:
            at, configuration = self.raft.replica.configuration_at(index)
            term = self.raft.replica.log.term(index)
            if configuration is not None and term is not None:
                base = Base(index, term, 0, configuration, at, self.state_file)
                self._compacting = True
                self._writer.submit(CompactLog(base))
        return self._compacting

    def _switch_state(self, state_file: str, machine: Machine) -> None:
        """Switch to the state of an installed snapshot, once the log refers to it."""
        now = self._clock()
        snapshot = self._installing or self.resync.adopting
        invariant(snapshot is not None, "an unrequested snapshot was installed", state_file=state_file)
        if snapshot is None:
            return
        if snapshot.index < self.machine.applied:
            # The log had lost its tail, so the state reverts to an older index.
            self._staleness = Staleness()
        self.cancel_tasks()
        self.machine.close()
        self._use(machine)
        invariant(self.machine.applied == snapshot.index, "snapshot and state differ", applied=self.machine.applied)
        self.state_file = state_file
        self._replay.forget()
        self._space.recovered()
        replaced, self._installing = self._installing is not None, None
        self.committed = snapshot.index  # the step below raises it if the log has later committed entries
        self.observed.snapshots_installed += 1
        self.resync.done()
        self._step(events.SnapshotInstalled(snapshot) if replaced else events.StateRestored(snapshot.index), now)
        self.on_machine()

    # --- lost state ---------------------------------------------------------------------------------------------------

    def lose_state(self, reason: str, now: float) -> None:
        """Quarantine a corrupt state, and request a new one from the leader. Raises: DamagedError
        if there is no other server."""
        if not self.has_state:
            return
        if not has_other_voter(self.configuration, self.raft.replica.me):
            raise DamagedError(f"the state file {self.state_file} is damaged ({reason}): restore a backup of it")
        self.cancel_tasks()
        self.machine.close()
        self._snapshots.quarantine(self.state_file)
        self._only_read(StateView.empty())
        self.resync.lost = True
        self._staleness = Staleness()
        self._report_state_lost(reason, now)
        self.on_machine()

    def _report_state_lost(self, reason: str, now: float) -> None:
        self.observed.states_lost += 1
        self.on_event(LogEvent("state lost", {"reason": reason, "base": self.raft.replica.log.base_index}))
        self._step(events.StateLost(), now)

    # --- carrying out the core's output -------------------------------------------------------------------------------

    def _step(self, event: events.Event, now: float) -> Output:
        """Step the core with an event, and carry out its output."""
        try:
            out = self.raft.step(event, now)
            self._handle_output(out, now)
        except CoorddError:
            raise
        except Exception as error:
            # The core may have stopped in the middle of a change, so it can't be used any further.
            raise InvariantError(f"a step of the core failed: {error!r}") from error
        return out

    def _handle_output(self, out: Output, now: float) -> None:
        """Carry out the core's output in the prescribed order."""
        if out.write is not None:
            self._submitted = out.write.sequence
            self._writer.submit(out.write)
        if out.install_snapshot is not None:
            self._install(out.install_snapshot)
        if out.messages_now:
            self._send(out.messages_now)
        if out.messages_after_persist:
            self._hold(out.messages_after_persist)
            self._release()
        if out.committed:
            self.committed = max(self.committed, out.committed)
        self.next_deadline = out.next_deadline
        for request in out.read_entries:
            self._writer.submit(ReadLog(request.peer, request.session, request.first, request.max_bytes))
        for peer in out.stop_snapshot:
            self._snapshots.stop(peer)
        for order in out.send_snapshot:
            self._snapshots.send(order, now)
        if out.expect_snapshot is not None:
            self._snapshots.expect(*out.expect_snapshot, now)
        if out.reads_ready:
            self.on_reads(out.reads_ready)
        for event in out.log_events:
            self.observed.count(event)
            self.on_event(event)
        if out.configuration_changed:
            self.rooms.keep_only([member.id for member in self.members])
            self.clocks.keep_only([member.id for member in self.members])
            self.on_configuration()
        if out.leadership_changed:
            self.on_leadership()

    def _install(self, snapshot: SnapshotMeta) -> None:
        """Start replacing the log and the state. Nothing is applied until `_switch_state`."""
        self._installing = snapshot
        state_file = self._snapshots.adopt(snapshot)
        configuration, at = snapshot.configuration, snapshot.configuration_index
        base = Base(snapshot.index, snapshot.term, snapshot.chain, configuration, at, state_file)
        self._writer.submit(InstallBase(base))

    def _hold(self, messages: list[RaftMessage]) -> None:
        """Hold messages until the newest write is durable. Deduplicate them, since a leader keeps
        retrying a server whose disk is stalled."""
        if self._after_persist and self._after_persist[-1][0] == self._submitted:
            waiting = self._after_persist[-1][1]
            waiting += [message for message in messages if message not in waiting]
        else:
            self._after_persist.append((self._submitted, messages))

    def _release(self) -> None:
        """Send the messages whose writes are durable, but none of an older term (rule 97)."""
        term = self.raft.replica.term
        while self._after_persist and self._after_persist[0][0] <= self._persisted:
            self._send(self._after_persist.popleft()[1], term)

    def _send(self, messages: list[RaftMessage], min_term: Term = 0) -> None:
        for message in messages:
            if message.term < min_term:
                continue
            if isinstance(message, HeartbeatResponse):
                message = self.rooms.stamped(without_space(message) if self.disk_full else message)
            if not self._links.send(self.clocks.stamped(message)):
                self.observed.dropped += 1
                self._lost.add(message.receiver)

    # --- status -------------------------------------------------------------------------------------------------------

    @property
    def disk_full(self) -> bool:
        """Return whether this server is out of disk space, or its reserve is incomplete. Only
        writes that free space are accepted then."""
        return self._log_full or self._space.lacking or not self.reserve.whole

    def lacks_space(self) -> bool:
        """Return whether new writes might hit a full disk, on this server or on a quorum."""
        return self.disk_full or not quorum_has_space(self.raft.replica)
