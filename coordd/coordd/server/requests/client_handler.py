"""The part of a server that serves clients. In each iteration the loop calls

1. `receive`: handle requests, propose their writes as one batch, and start their reads. Under a
   backlog, renewals and heartbeats come first (`inbox.py`),
2. `applied`: reply to the writes whose entries were applied,
3. `publish`: run the leader's duties, wake the watches of changed data, and reply to reads.
"""

from collections.abc import Callable, Iterable

import msgspec

from coordd.errors import BusyError
from coordd.messages import write_batch
from coordd.messages.client import BatchResults, Error, ReadResult, Reply, ReplyBody, Request, View, Written
from coordd.messages.codec import MAX_FRAME_BYTES, encode_reply, encode_size_error
from coordd.messages.stream import Delta
from coordd.raft.output import ReadReady, Refusal
from coordd.server.consensus.node import Node
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.forwarding import Forwarder
from coordd.server.gateway import GatewayProcess
from coordd.server.leader.autopilot_runner import AutopilotRunner
from coordd.server.leader.duties import LeaderDuties
from coordd.server.leader.heartbeats import HeartbeatRelay
from coordd.server.members.bootstrap_state import BootstrapState
from coordd.server.members.feature_levels import Levels
from coordd.server.requests.api import Api
from coordd.server.requests.barrier import ReadBarrier
from coordd.server.requests.operator import Operator
from coordd.server.requests.proposals import Proposals
from coordd.server.requests.reads import Reads
from coordd.server.requests.status import Overview
from coordd.server.requests.two_phase.coordinator import Coordinator
from coordd.server.requests.watches import Watches
from coordd.server.requests.writes import Writes
from coordd.server.rpc.answer_cache import AnswerCache
from coordd.server.rpc.replies import ForwardedConnection, Waiter, error_body
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.time_slices import SLICE_S
from coordd.server.settings import LimitSettings
from coordd.state.topics import Topic
from coordd.transport.clients import ClientSocket
from coordd.types import Index

_MESSAGES, _BYTES = 256, 1024 * 1024
"""Maximum messages and bytes read per loop iteration. Fewer are read if the time slice ends
first. Each write of a batch counts as a message."""
_BACKPRESSURE_S = 1.0
"""How long backpressure leaves requests unread while nothing commits. After that, reads are served
again and new writes are rejected."""

_MAX_WATCHES_FIRST = 8
"""Maximum number of watches that are notified of a change before its writer gets the reply."""
_REPLIES_FIRST_FACTOR = 20
"""If notifying watches first took longer than a time slice, writers get their replies first for
this multiple of that time."""
_CONNECTION_CHECK_S, _CHECKS_PER_TICK = 2.0, 256
_REPEATABLE = frozenset((Written, BatchResults, ReadResult))


class SocketReplies:
    """Sends answers through the client socket. Types are compared with `is`, because `isinstance`
    takes ten times as long for a Struct of another type."""

    def __init__(self, socket: ClientSocket, observed: ServerMetrics, cache: AnswerCache | None = None) -> None:
        self._socket = socket
        self._observed = observed
        self._cache = cache or AnswerCache()

    def send_to(self, waiter: Waiter, body: ReplyBody) -> bool:
        if waiter.then is not None:
            waiter.then(body)
            return True
        if waiter.audit is not None:
            waiter.audit(body)
        if type(body) is Error and body.code == BusyError.code:
            self._observed.requests_refused += 1
        known = body
        if type(body) is ReadResult or type(body) is Delta or type(body) is View:
            known = self._with_cached_encoding(body)
        frame = encode_reply(Reply(waiter.request, known))
        if type(body) is BatchResults and len(frame) > write_batch.MAX_FRAME_BYTES:
            # Limits on frames and send buffers must apply to each large result on its own.
            sent = [self.send_to(waiter._replace(request=request), reply) for request, reply in body.replies]
            return all(sent)
        if len(frame) > MAX_FRAME_BYTES:
            frame = encode_size_error(waiter.request, len(frame))
        if type(waiter.connection) is ForwardedConnection:
            return waiter.connection.send(waiter.request, frame)
        # A client repeats a request whose reply is lost. The sender of a pushed message must know.
        send = self._socket.send_soon if type(body) in _REPEATABLE else self._socket.send
        if send(waiter.connection, frame):
            return True
        if isinstance(body, ReadResult):  # a read can be retried; a view is resent once the buffer drains
            text = "this connection's send buffer is full: try again"
            self._socket.send(waiter.connection, encode_reply(Reply(waiter.request, error_body(BusyError(text)))))
        return False

    def _with_cached_encoding(self, body: ReadResult | Delta | View) -> ReplyBody:
        encoded = self._cache.encoded(body.value)
        return body if encoded is None else msgspec.structs.replace(body, value=encoded)


class ClientHandler:
    """Owns and drives the components that serve clients."""

    def __init__(
        self,
        node: Node,
        deps: Deps,
        operator: Operator,
        heartbeats: HeartbeatRelay,
        duties: LeaderDuties,
        levels: Levels,
        overview: Overview,
        bootstrap: BootstrapState,
        autopilot: AutopilotRunner,
    ) -> None:
        self._socket = deps.requests
        self._node = node
        self._operator = operator
        self._overview = overview
        self._autopilot = autopilot
        self._duties = duties
        self._wall = deps.wall
        self._was_leading = self._was_led = False
        self._last_progress: tuple[Index, float] = 0, float("-inf")
        """The applied index, and the last time it advanced or the write queue had capacity."""
        self._stuck = False
        self.caught_up = True
        """Whether the socket has been empty since the last tick."""
        self.awake = True
        """Whether something has happened since the last `publish` that may concern waiting clients
        or the leader's duties."""
        self._replies_first_until = 0.0
        self._changes: set[Topic] = set()
        self._unchecked: list[bytes] = []
        """Connections to check for disconnection. The last batch was selected at `_checked_at`."""
        self._checked_at = 0.0
        limits = deps.settings.limits
        self.proposals = Proposals(deps.replies, limits.pending_writes)
        self.watches = Watches(limits.watches, limits.watch_idle_ms / 1000, lambda query: node.machine.topics(query))
        self.barrier = ReadBarrier(node, deps)
        self.reads = Reads(node, deps, self.barrier, self.watches)
        self.gateway = GatewayProcess(node, deps, lambda *args: self.writes.propose_for(*args), overview.servers)
        self.coordinator = Coordinator(
            node, deps, self.barrier, duties, self.gateway, lambda *args: self.writes.propose_for(*args), self._wake
        )
        self.writes = Writes(node, deps, self.proposals, self.barrier, duties, levels, self.gateway, self.coordinator)
        self.api = Api(
            node,
            deps,
            self.writes,
            self.barrier,
            self.reads,
            self.watches,
            duties,
            operator,
            heartbeats,
            self.gateway,
            Forwarder(node, deps, self.barrier.authority.admit),
            overview,
            bootstrap,
        )
        self.inbox, self._renewals = self.api.inbox, self.api.renewals
        node.on_reads = self.reads_ready
        node.on_leadership = self.leadership_changed
        node.on_machine = self.machine_replaced

    def use(self, limits: LimitSettings) -> None:
        """Apply changed limits. Requests that already wait are kept."""
        self.proposals.limit = limits.pending_writes
        self.watches.quota.maximum, self.watches.idle = limits.watches, limits.watch_idle_ms / 1000
        self.barrier.quota.maximum, self.reads.longest_wait = limits.pending_reads, limits.watch_wait_ms / 1000

    @property
    def full(self) -> bool:
        """Return whether backpressure applies: only renewals and heartbeats are handled, because
        too many writes await commit. If nothing commits for a while, this becomes false again and
        only writes are rejected."""
        return len(self.proposals) >= self.proposals.limit and not self._stuck

    @property
    def accepts_input(self) -> bool:
        """Return whether `receive` would read the socket or make room for that."""
        return not (self.full and self.inbox.is_full)

    @property
    def has_backlog(self) -> bool:
        """Return whether `receive` has work even if the socket is empty."""
        return bool(self.inbox.urgent or (self.inbox.ordinary and not self.full))

    def receive(self, clock: Callable[[], float]) -> None:
        """Handle received requests, propose their writes as one batch, and start their reads."""
        inbox = self.inbox
        end = clock() + SLICE_S
        if inbox.count or self.full:
            self._handle_urgent(clock)
            if not self.full:
                self._handle(inbox.take(inbox.ordinary, _MESSAGES, _BYTES), clock)
        else:
            self._handle(self._socket.iter_messages(_MESSAGES, _BYTES), clock)
            if self._socket.drained:
                self.caught_up = True
            else:
                self._handle_urgent(clock)
        now = clock()
        if self.proposals.batch:
            self._propose(now)
        if self._renewals.unfinished:
            self.awake = True
        if self.reads.unfinished:
            self.awake = True
            if now < end:
                self.reads.run_once(clock)

    def _handle_urgent(self, clock: Callable[[], float]) -> None:
        self.caught_up |= self.inbox.read_ahead(clock())
        self._handle(self.inbox.take(self.inbox.urgent, _MESSAGES, _BYTES), clock)

    def _handle(self, requests: Iterable[tuple[bytes, bytes]], clock: Callable[[], float]) -> None:
        """Handle requests for one time slice. The clock is read for each request: a lease that was
        valid before the request arrived proves nothing (rule 60)."""
        end, handled = clock() + SLICE_S, 0
        for connection, frame in requests:
            now = clock()
            handled += (count := self.api.handle(connection, frame, now))
            if count > 1:
                now = clock()  # no request may overtake the rest of a batch that ran out of time
            if now >= end or handled > _MESSAGES:
                break

    def send_permissions(self, request: Request, then: Callable[[ReplyBody], None], now: float) -> None:
        self.api.send_permissions(request, then, now)
        self.awake = True

    def _wake(self) -> None:
        self.awake = True

    def reads_ready(self, ready: list[ReadReady]) -> None:
        """Queue confirmed read indexes. The node calls this in the middle of a step."""
        self.awake = True
        self.barrier.on_read_index(ready)
        self._renewals.reads_ready(ready)

    def applied(self, batch: AppliedBatch, clock: Callable[[], float]) -> None:
        """Reply to the writes whose entries were just applied.

        If only a few watches are affected, they are notified first. As with etcd, a client that
        watches a key then sees its own write before the reply. Otherwise Kubernetes' API server
        would use its stale cache, and its next write would be rejected. Large watch results must
        not delay every writer, though.
        """
        self.awake = True
        self._changes |= self._node.writable.changes
        self.watches.changed(self._node.writable.changes)
        began = now = clock()
        if 0 < len(self.watches.due.owners) <= _MAX_WATCHES_FIRST and began >= self._replies_first_until:
            self.reads.serve_watches(clock)
            now = clock()
            if now - began > SLICE_S:
                self._replies_first_until = now + _REPLIES_FIRST_FACTOR * (now - began)
        self.proposals.applied(batch, now)

    def publish(self, clock: Callable[[], float]) -> None:
        """Do the leader's duties, wake the watches of changed data, and answer reads."""
        self.awake = False
        now = clock()
        self._run_duty(self._duties.run_once, self._changes, now, self._wall())
        self._changes = set()
        if self._renewals.unfinished:
            self._renewals.run_once(clock)
            self.awake |= self._renewals.unfinished
        if self.barrier.intents.waiting and self.barrier.intents.run_once():
            self.awake = True
        if self.coordinator.admitted:
            self._run_duty(self.coordinator.run_once, clock())
        if self.reads.run_once(clock):
            self.awake = True
        if self.proposals.batch:  # writes that were denied at first, and allowed once the state had caught up
            self._propose(clock())

    def tick(self, now: float) -> None:
        """Run periodic work, and time out waiting requests."""
        self.awake = True
        applied = self._node.machine.applied
        if applied != self._last_progress[0] or len(self.proposals) < self.proposals.limit:
            self._last_progress = applied, now
        self._stuck = now - self._last_progress[1] >= _BACKPRESSURE_S
        caught_up, self.caught_up = self.caught_up, False
        self._renewals.expire(now)
        waiting_since = min(self.inbox.urgent_since, self._renewals.waiting_since)
        self._run_duty(self._duties.tick, now, self._wall(), caught_up=caught_up, waiting_since=waiting_since)
        self._run_duty(self.writes.trim_history, now)
        self._run_duty(self.coordinator.tick, now)
        self.barrier.intents.expire(now)
        self.writes.key_cache.tick(now)
        self._propose(now)
        self._overview.run_once(now)
        self._autopilot.run_once(now)
        self._operator.run_once(now)
        self.proposals.expire(now)
        self.reads.expire(now)
        self.watches.tick(now)
        self.api.saving.tick(now)
        self.api.forwarder.tick(now)
        self.api.list_watchers.tick(now)
        self._drop_disconnected(now)
        for connection in self._socket.decongested():
            self.watches.resend_views(connection)

    def _drop_disconnected(self, now: float) -> None:
        """Drop the pending requests of disconnected clients. Connections are checked in batches."""
        if not self._unchecked and now - self._checked_at >= _CONNECTION_CHECK_S:
            self._checked_at = now
            self._unchecked = [*self.watches.suspect_connections(now).union(self.gateway.waiting.connections)]
        looked_for, self._unchecked = self._unchecked[:_CHECKS_PER_TICK], self._unchecked[_CHECKS_PER_TICK:]
        for connection in looked_for:
            if type(connection) is not ForwardedConnection and not self._socket.is_connected(connection):
                self.watches.gone(connection)
                self.gateway.gone(connection)

    def leadership_changed(self) -> None:
        """Notify waiting clients that this server has stepped down or lost its leader. The node
        calls this in the middle of a step."""
        self.awake = True
        leading, led = self._node.leading, self._node.raft.replica.leader is not None
        if self._was_leading and not leading:
            self.proposals.leadership_lost()
        if (self._was_leading and not leading) or (self._was_led and not led):
            self.watches.wake_blocked()
        self._was_leading, self._was_led = leading, led

    def machine_replaced(self) -> None:
        """Wake all watches after the state was replaced: everything may have changed."""
        self.awake = True
        self.reads.forget()
        self.api.saving.close()
        self.watches.wake_all()
        self._changes.clear()

    def _run_duty[**P](self, duty: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Run a leader duty and catch its exceptions, so that data written by a client can't crash
        one leader after another."""
        try:
            duty(*args, **kwargs)
        except Exception as error:
            self._node.to_request_error(error)

    def _propose(self, now: float) -> None:
        entries = self.proposals.take_batch(now)
        if entries:
            answer = self._node.propose(entries, now)
            hint = self._overview.leader_address() if answer is Refusal.NOT_LEADER else ""
            self.proposals.proposed(answer, hint)
