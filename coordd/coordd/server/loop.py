"""The server's event loop, over injected sockets, disk and clock.

Each iteration

  1. handles messages from other servers,
  2. handles results from other threads,
  3. handles client requests, renewals and heartbeats first, and proposes their writes as one batch,
  4. applies committed entries and replies to their clients (`consensus/apply_schedule.py`),
  5. evaluates reads and watches.

Raft's timers and small log writes (`runtime/small_writes.py`) precede step 4, because they may commit
entries. Background work comes last.

Each step is bounded, so that busy clients can't delay a heartbeat. A query or entry that exceeds its
budget continues in later iterations (`runtime/tasks.py`). An iteration that still takes half of the
election timeout is logged with its longest stage.

The caller does the waiting, on a poller (`daemon.py`) or in virtual time (the simulators):

    while True:
        loop.update_backpressure()
        loop.run_once(poll(until=loop.next_deadline(clock())))
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from coordd.server.assembly import Parts
from coordd.server.consensus.apply_schedule import ApplySchedule
from coordd.server.deps import Deps
from coordd.server.peer_handler import PeerHandler
from coordd.server.runtime.slow_iterations import SlowIterations
from coordd.storage.writer import ChainFound, LogRead

_APPLY_ENTRIES = 512
_TICK_S = 0.1
PUSH_S = 0.002
"""Poll interval for a connection whose send buffer is full."""


@dataclass(frozen=True, kw_only=True)
class ProcessHooks:
    """The sources that a loop's process polls beside `Deps.requests`, and the process's own work."""

    peer_sockets: object
    wakeup: object
    """Ready when another thread has a result."""
    on_wakeup: Callable[[], None] = lambda: None
    """Called before the results of other threads are collected."""
    read_pipes: Callable[[Collection[object]], None] = lambda ready: None
    """Called in step 3 if any further source is ready."""
    has_reconnect_storm: Callable[[], bool] = lambda: False
    """Called once per tick. Returns whether many clients have connected since the last call."""
    on_tick: Callable[[float], None] = lambda now: None


class Loop:
    """Drives a server's components. If a method raises CoorddError, the process must exit."""

    def __init__(self, parts: Parts, deps: Deps, peers: PeerHandler, process: ProcessHooks) -> None:
        self._deps = deps
        self._clock = deps.clock
        self._client_socket = deps.requests
        self._writer = deps.writer
        self._metrics = deps.server_metrics
        self._node = parts.node
        self._clients = parts.clients
        self._snapshots = parts.snapshots
        self._maintenance = parts.maintenance
        self._log_reader = parts.log_reader
        self._peers = peers
        self._process = process
        self._apply_schedule = ApplySchedule(parts.node, self._is_state_awaited)
        self._sources_without_requests = frozenset((process.peer_sockets, process.wakeup))
        self._own_sources = self._sources_without_requests | {deps.requests}
        self._slow = SlowIterations(deps.settings.raft.election_ms, lambda event: parts.node.on_event(event))
        self._tick_at = 0.0
        self.tick_s = _TICK_S
        self.max_apply_entries = _APPLY_ENTRIES
        self.polls_clients = True
        self.is_stopping = False
        """Whether the process is shutting down, so that no apply may be delayed."""

    def update_backpressure(self) -> None:
        """Stop or resume polling the client socket: requests that can't be read must not wake the loop."""
        if self.polls_clients is not self._clients.accepts_input:
            self.polls_clients = not self.polls_clients
            self._deps.watch(self._client_socket, self.polls_clients)

    def next_deadline(self, now: float) -> float:
        """Return when the next iteration is due even without input. The time may have passed."""
        node, clients = self._node, self._clients
        behind = node.machine.applied < node.committed and node.behind
        if (behind and self._apply_schedule.is_due(now)) or clients.awake or self._writer.waiting:
            return now
        if clients.inbox.count and clients.has_backlog:
            return now
        due = min(node.next_deadline, self._tick_at, self._maintenance.next_at)
        if behind:
            due = min(due, self._apply_schedule.due_at)
        if self._snapshots.active and self._snapshots.pushing:
            due = min(due, now + max(PUSH_S, self._snapshots.quota.pause(now)))
        return due

    def run_once(self, ready: Collection[object]) -> None:
        """Run one iteration.

        `ready` holds the readable sources. Others are not read, and steps without work are not
        called, because both are a noticeable cost in an iteration with a single message.
        """
        node, clients, clock = self._node, self._clients, self._clock
        began = peers_end = threads_end = apply_end = reads_end = maintenance_end = clock()
        late = began - node.next_deadline  # Read now, because handling a message may move the deadline.
        if late > 0:
            self._metrics.tick_late_ms_max = max(self._metrics.tick_late_ms_max, late * 1000)

        # 1. Other servers
        if self._process.peer_sockets in ready:
            self._peers.receive(clock)
            peers_end = clock()

        # 2. Other threads
        if self._process.wakeup in ready:
            self._handle_thread_results()
            threads_end = clock()

        # 3. Requests
        if (clients.inbox.count and clients.has_backlog) or not self._sources_without_requests.issuperset(ready):
            self._handle_requests(ready)
        elif self.polls_clients:
            clients.caught_up = True

        # 4. Commit and apply
        now = requests_end = clock()
        if now >= node.next_deadline:
            node.tick(now)
        if self._writer.waiting:
            if self._writer.write():
                self._take_completions()
            now = clock()  # The write may have taken long, and `now` must never go back for the core.
        if node.machine.applied < node.committed and self._apply_schedule.is_due(now):
            self._apply(now)
            apply_end = clock()

        # 5. Reads and watches
        if clients.awake:
            clients.publish(clock)
            reads_end = clock()

        # Background work
        if self._snapshots.active or now >= self._maintenance.next_at:
            self._maintain(now)
            maintenance_end = clock()
        if now >= self._tick_at:
            self._tick(now)
        if self._client_socket.unsent:
            self._client_socket.flush()
        if (end := clock()) - began > self._slow.threshold_s:
            self._slow.report(
                began, peers_end, threads_end, requests_end, now, apply_end, reads_end, maintenance_end, end
            )

    def _maintain(self, now: float) -> None:
        if self._snapshots.active:
            self._peers.advance_snapshots(now)
        if now >= self._maintenance.next_at:
            self._maintenance.run_once(now)

    def _handle_thread_results(self) -> None:
        self._process.on_wakeup()
        self._deps.worker.run_once()
        self._deps.flusher.run_once()
        self._take_completions()

    def _take_completions(self) -> None:
        for completion in self._writer.completions():
            if isinstance(completion, ChainFound):
                self._snapshots.builder.chain_found(completion)
            elif not (isinstance(completion, LogRead) and self._log_reader.taken(completion)):
                self._node.completed(completion, self._clock())

    def _handle_requests(self, ready: Collection[object]) -> None:
        """Apply delayed entries, and then handle the requests of clients and of other processes."""
        if self._apply_schedule.end_delay():
            self._apply(self._clock())
        if self._client_socket in ready or self._clients.has_backlog:
            self._clients.receive(self._clock)
            if self._client_socket.unsent:
                self._client_socket.flush()
        elif self.polls_clients:
            self._clients.caught_up = True
        if not self._own_sources.issuperset(ready):
            self._process.read_pipes(ready)

    def _apply(self, now: float) -> None:
        batch = self._node.apply_some(self._maintenance.max_batch_entries(self.max_apply_entries), now)
        if batch is not None:
            self._metrics.commands_applied += len(batch.applied)
            self._clients.applied(batch, self._clock)
            if self._client_socket.unsent:
                self._client_socket.flush()
            self._maintenance.applied(batch, now)
            self._apply_schedule.applied(now)

    def _is_state_awaited(self) -> bool:
        """Return whether a watch or a read waits for the state to advance, or the process exits."""
        return bool(self._clients.watches or self._clients.barrier.quota) or self.is_stopping

    def _tick(self, now: float) -> None:
        """Run periodic work."""
        self._tick_at = now + self.tick_s
        if self._process.has_reconnect_storm():
            self._clients.caught_up = False
        self._clients.tick(now)
        self._peers.advance_snapshots(now)
        self._peers.tick(now)
        self._maintenance.tick(now)
        self._process.on_tick(now)
