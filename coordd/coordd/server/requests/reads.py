"""Serve reads at the requested consistency level (Raft thesis, 6.4).

- `default`: the leader reads its state under its lease, and checks the lease again afterwards.
  Without a valid lease it uses a read index.
- `consistent`: any server requests a read index, waits until it has applied that index, and
  replies. Reads that arrive in the same loop iteration share one read index.
- `stale`: this server replies from its current state, and reports the state's age.

Reads wait for their index in `barrier.py`. A blocking read that is woken (`blocking.py`) is evaluated
again at the same consistency level. Subscriptions are served by `views.py`.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from coordd.backoff import time_to_work
from coordd.errors import DeniedError, NoLeaderError, NotLeaderError, RequestError
from coordd.messages.client import Error, Read, ReadResult, ReplyBody
from coordd.messages.footprint import footprint
from coordd.messages.reasons import error_of, reply_of
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.barrier import HeldRequest, ReadBarrier
from coordd.server.requests.blocking import BlockingQueries, PendingRead
from coordd.server.requests.results import Outcome, Results
from coordd.server.requests.views import Views
from coordd.server.requests.watches import BlockedRead, Subscription, Watch, Watches
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.time_slices import SLICE_S, begin_slice, until
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import QueryAnswer, StateView
from coordd.types import is_skipped

_MAX_WATCHES_PER_SLICE = 256
"""Maximum watches evaluated per loop iteration."""
_EXPENSIVE_WORK, _CONTENDED_S = 2_000, 0.1
"""After a read that took this much work, new reads are queued for this long instead of being served
on arrival. Otherwise heartbeats would wait in the socket behind expensive reads."""


class Reads:
    """Serves one server's reads, and drives its barrier, blocking queries and views."""

    def __init__(self, node: Node, deps: Deps, barrier: ReadBarrier, watches: Watches) -> None:
        self._node = node
        self._barrier = barrier
        self.authority, self.quota = barrier.authority, barrier.quota
        self._watches = watches
        self.longest_wait = deps.settings.limits.watch_wait_ms / 1000
        self._contended_until = 0.0
        self._cache = deps.answer_cache
        self._results = Results(node, self.authority, self._cache)
        self._blocking = BlockingQueries(node, barrier, watches, self._results)
        self.views = Views(node, deps, barrier, watches, self._blocking, self._results)
        self._steps: deque[Callable[[Callable[[], float]], None]] = deque(
            (barrier.serve, self.serve_watches, lambda clock: node.queries.run_once())
        )

    def handle_read(self, waiter: Waiter, token: str, read: Read, now: float) -> ReplyBody | None:
        """Return the answer to a read, or None if it follows later. Raises: RequestError."""
        until = now
        if read.index:
            until = now + min(read.wait_ms / 1000, self.longest_wait, time_to_work(waiter.deadline - now))
        pending = PendingRead(waiter, token, read, until)
        if now >= self._contended_until or read.consistency == "consistent":
            return self._dispatch(pending, now)
        self.authority.require(token, read.query)  # now, so that the caller can retry a denial
        self._barrier.make_runnable(self._barrier.admit(HeldRequest(waiter, partial(self._dispatch, pending))))
        return None

    def forget(self) -> None:
        """Drop the cached results."""
        self._results.forget()

    @property
    def unfinished(self) -> bool:
        """Return whether the next loop iteration has work that it can do without waiting."""
        return self._barrier.unfinished or bool(self._watches.due.owners) or self._node.queries.is_busy

    def run_once(self, clock: Callable[[], float]) -> bool:
        """Begin new reads, and answer what can be answered within a time slice. Returns whether
        there is more to do."""
        if not (self._barrier.applying or self._barrier.awaiting_leader or self.unfinished):
            return False
        self._barrier.advance(clock)
        # Each step has a time slice of its own, so that many reads can't delay watches. If the steps
        # overrun, the next loop iteration begins with the one that was left out.
        for step in until(begin_slice(clock, 2 * SLICE_S), tuple(self._steps)):
            self._steps.rotate(-1)
            step(clock)
        return self.unfinished

    def serve_watches(self, clock: Callable[[], float]) -> None:
        """Evaluate the watches that are due, until a time slice is used up."""
        if self._watches.due.owners:
            current_at = self.views.current_at(clock())
            for watch in until(begin_slice(clock), self._watches.take_due(_MAX_WATCHES_PER_SLICE, clock)):
                self._evaluate_watch(watch, clock())
                if isinstance(watch, Subscription) and not self.views.is_behind(watch):
                    watch.current_at, watch.is_settled = current_at, True

    def expire(self, now: float) -> None:
        """Drop reads whose clients have stopped waiting, and wake the watches of tokens that have
        expired. To be called regularly."""
        if expired := self.authority.newly_expired():
            self.forget()
            self._watches.changed(expired)
        self._watches.state_is_current(self.views.current_at(now))
        self._blocking.retry_postponed()
        self._cache.expire(now)
        self.views.stream.tick(now)
        self._node.queries.tick(now)
        self._barrier.expire(now)

    def _dispatch(self, pending: PendingRead, now: float) -> ReplyBody | None:
        match pending.read.consistency:
            case "stale":
                self._node.observed.reads_stale += 1
                return self._stale(pending, now)
            case "default" if self._node.ready and self._node.raft.lease_valid(now):
                self._node.observed.reads_lease += 1
                return self._under_lease(pending, now)
            case _:
                self._node.observed.reads_index += 1
                self._barrier.await_read_index(self._wait(pending))
                return None

    def _under_lease(self, pending: PendingRead, now: float) -> ReplyBody | None:
        """Answer under the lease, once all committed entries are applied here. The lease guarantees
        that there is no other leader. But a follower may have applied, and shown to clients, an
        entry that the leader has committed but not yet applied."""
        commit = self._node.raft.replica.log.commit
        if self._node.machine.applied >= commit:
            return self._evaluate(pending, now, under_lease=True)
        self._barrier.await_applied(commit, self._wait(pending, under_lease=True))
        return None

    def _wait(self, pending: PendingRead, *, under_lease: bool = False) -> HeldRequest:
        return HeldRequest(pending.waiter, partial(self._evaluate, pending, under_lease=under_lease))

    def _stale(self, pending: PendingRead, now: float) -> ReplyBody | None:
        age = self._node.age(now)
        bound = pending.read.max_stale_ms
        if bound and (age is None or age * 1000 > bound):
            raise NoLeaderError(
                f"this server's state may be older than {bound} ms: try another server, or drop the staleness limit"
            )
        return self._evaluate(pending, now, age=age)

    def _evaluate(
        self, pending: PendingRead, now: float, *, under_lease: bool = False, age: float | None = 0.0
    ) -> ReplyBody | None:
        """Reply from the current state, or block the read until its data changes."""
        read, machine = pending.read, self._node.machine
        if read.consistency != "stale" and self._barrier.intents.blocks(read.query):
            resume = partial(self._evaluate, pending, under_lease=under_lease)
            self._barrier.intents.hold(footprint(read.query), pending.waiter, resume)
            return None
        blocks = bool(read.index) and pending.until > now and not _is_of_another_cluster(read, machine)
        answer: QueryAnswer | Error | None
        used = machine.meter.used
        try:
            answer = self._results.get(pending.token, read.query, after=read.index if blocks else 0)
            if blocks and (answer is None or answer.index <= read.index):
                self._blocking.block(pending)
                return None
        except OverBudgetError:
            answer = None
        except DeniedError as error:
            # Keep only the reply. The exception refers to this frame, so the two would keep the
            # request in memory until the garbage collector runs.
            answer = reply_of(error)
        finally:
            if machine.meter.used - used > _EXPENSIVE_WORK:
                self._contended_until = now + _CONTENDED_S
        if under_lease and not self._node.lease_still_valid():
            self._barrier.await_read_index(self._wait(pending))
            return None
        if isinstance(answer, Error):
            raise error_of(answer)
        if answer is not None:
            return self._reply(read, answer, age)
        watch = self._blocking.block(pending) if blocks else None
        try:
            self._blocking.defer(
                pending.waiter, pending.token, read.query, watch, partial(self._finish, pending, watch, age)
            )
        except RequestError:
            if watch is not None:
                self._watches.end(watch)
            raise
        return None

    def _reply(self, read: Read, answer: QueryAnswer, age: float | None) -> ReadResult:
        # Another server may have given the same filtered result a higher index.
        keeps_index = answer.filtered and read.consistency != "stale" and read.index <= self._node.machine.applied
        return ReadResult(
            max(answer.index, read.index) if keeps_index else answer.index,
            answer.value,
            age_ms=-1 if age is None else int(age * 1000),
            known_leader=self._node.raft.replica.leader is not None,
            filtered=answer.filtered,
        )

    def _finish(
        self, pending: PendingRead, watch: BlockedRead | None, age: float | None, outcome: Outcome, now: float
    ) -> ReplyBody | None:
        """Reply to a deferred read, or leave it blocked. Raises: RequestError."""
        if watch is not None and not self._blocking.resume_watch(watch):
            return None
        try:
            result = self._results.take(pending.token, pending.read.query, outcome)
        except RequestError:
            if watch is not None:
                self._watches.end(watch)
            raise
        if result.is_locked and pending.read.consistency != "stale":  # it may show writes that followed that commit
            if watch is not None:
                self._watches.end(watch)
            return self._evaluate(pending, now)
        if watch is not None:
            if min(result.answer.index, result.changed or math.inf) <= pending.read.index:
                return None
            self._watches.end(watch)
        return self._reply(pending.read, result.answer, age)

    def _evaluate_watch(self, watch: Watch, now: float) -> None:
        if self._blocking.postpone(watch):
            return
        if isinstance(watch, Subscription):
            self.views.update(watch, now)
            return
        self._watches.end(watch)
        self._barrier.resume(HeldRequest(watch.waiter, partial(self._reread, watch)), now)

    def _reread(self, watch: BlockedRead, now: float) -> ReplyBody | None:
        if watch.read.consistency == "default" and not self._node.ready:
            raise NotLeaderError("this server does not lead any more")
        return self._dispatch(PendingRead(watch.waiter, watch.token, watch.read, watch.until), now)


def _is_of_another_cluster(read: Read, state: StateView) -> bool:
    """Return whether the client's index comes from a lost cluster: a recovery has skipped it, or it is
    ahead of this state. The latter proves nothing for a `stale` read, because this server may be lagging."""
    if is_skipped(read.index, state.gaps):
        return True
    return read.index > state.applied and read.consistency != "stale"
