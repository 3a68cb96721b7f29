"""Serve reads at the requested consistency level (Raft thesis, 6.4).

- `default`: the leader reads its state under its lease, and checks the lease again afterwards.
  Without a valid lease it uses a read index.
- `consistent`: any server requests a read index, waits until it has applied that index, and
  replies. Reads that arrive in the same loop iteration share one read index.
- `stale`: this server replies from its current state, and reports the state's age.

A blocking read sleeps in `watches` until something changes after the client's index. It is then
evaluated again at the same consistency level.

Reads that can proceed, and due watches, are served fairly by token and connection. A query that
exceeds its budget is deferred (`results.py`). Its watch exists meanwhile, so it misses no change.

Two other kinds of request wait here. Denied requests wait for a state that is sure to include their
token. Requests that need a leader wait during an election, because clients would back off for
longer than it takes.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from coordd.backoff import time_to_work
from coordd.errors import BusyError, DeniedError, NoLeaderError, NotLeaderError, RequestError, TimedOutError
from coordd.messages.client import Progress, Read, ReadResult, ReplyBody, Subscribe, View
from coordd.messages.footprint import footprint
from coordd.messages.query import Query
from coordd.quotas import Caller
from coordd.raft.output import ReadReady
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.authorization import Authority
from coordd.server.requests.filtered_index import RestrictedIndexes
from coordd.server.requests.results import Outcome, Results
from coordd.server.requests.stream import Stream
from coordd.server.requests.two_phase.waits import IntentWaits
from coordd.server.requests.watches import BlockedRead, Subscription, Watch, Watches
from coordd.server.rpc.delegated_acl import unresolved_token_error
from coordd.server.rpc.quotas import RequestQuota, caller_of
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.runtime.fair_queue import FairQueue, Owner
from coordd.server.runtime.query_runner import LONGEST_SECONDS
from coordd.server.runtime.time_slices import SLICE_SECONDS, begin_slice, until
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import QueryAnswer
from coordd.types import Index

_MAX_A_SLICE = 256
"""Maximum watches evaluated per loop iteration."""
_EXPENSIVE_WORK, _CONTENDED_SECONDS = 2_000, 0.1
"""After a read that took this much work, new reads are queued for this long instead of being served
on arrival. Otherwise heartbeats would wait in the socket behind expensive reads."""
_ELECTION_SECONDS = 0.5
"""How long a request waits for a leader. Clients try another server after one second."""
DOUBT_SECONDS = 5.0
"""How long a denied request waits for a newer state. Then its client is sent to another server."""


class _OpenRead(NamedTuple):
    waiter: Waiter
    token: str
    read: Read
    until: float
    """When a blocking read times out and returns the current state."""


@dataclass(slots=True, eq=False)
class _Waiting:
    """A request that resumes once a read index is confirmed or a leader is elected."""

    waiter: Waiter
    then: Callable[[float], ReplyBody | None]
    """Returns the answer, or None if that follows later."""
    caller: Caller = ()
    """The caller whose quota the waiting request counts against."""
    owner: Owner = ("", b"")


class Reads:
    """One server's pending reads."""

    def __init__(self, node: Node, deps: Deps, watches: Watches) -> None:
        self._node = node
        self.authority = Authority(node, deps.delegated_acl, deps.wall)
        self.intents = IntentWaits(node, deps, self.authority)
        self._answers = deps.answers
        self._links = deps.links
        self._watches = watches
        self.quota = RequestQuota(deps.settings.limits.pending_reads, "waiting reads")
        """Quota for all requests that wait here for a leader, a read index or the state."""
        self.longest_wait = deps.settings.limits.watch_wait_ms / 1000
        self._next: list[_Waiting] = []
        """Reads that will share the next read index."""
        self._confirming: dict[int, list[_Waiting]] = {}
        self._ready: list[ReadReady] = []
        """Read indexes that the core has reported during a step. `turn` handles them."""
        self._applying: list[tuple[Index, deque[_Waiting]]] = []
        """Batches of confirmed reads, each with the index that must be applied first."""
        self._for_a_leader: deque[tuple[float, _Waiting]] = deque()
        """Requests that wait for the end of an election, each with the time at which it is refused."""
        self._runnable: FairQueue[_Waiting] = FairQueue()
        """Requests that wait only for their turn."""
        self._contended_until = 0.0
        self._retried: list[Watch] = []
        """Woken watches that are retried soon: a quota is exhausted, or a Raft group is still
        resolving the token."""
        self._deferred: dict[Watch, bool] = {}
        """Watches whose query is deferred, each with whether it was woken since."""
        self._steps: deque[Callable[[Callable[[], float]], None]] = deque(
            (self._serve, self.show, lambda clock: node.queries.turn())
        )
        self._number = 0
        self._restricted = RestrictedIndexes()
        self._cache = deps.answer_cache
        self._stream = Stream(node, deps, watches, self.authority, self._restricted)
        self._results = Results(node, self.authority, self._cache, self._restricted)

    def ask(self, waiter: Waiter, token: str, read: Read, now: float) -> ReplyBody | None:
        """Return the answer to a read, or None if it follows later. Raises: RequestError."""
        until = now
        if read.index:
            until = now + min(read.wait_ms / 1000, self.longest_wait, time_to_work(waiter.deadline - now))
        pending = _OpenRead(waiter, token, read, until)
        if now >= self._contended_until or read.consistency == "consistent":
            return self._go(pending, now)
        self.authority.require(token, read.query)  # now, so that the caller can retry a denial
        self._make_runnable(self._admit(_Waiting(waiter, partial(self._go, pending))))
        return None

    def confirm(self, waiter: Waiter, then: Callable[[float], ReplyBody], now: float) -> ReplyBody | None:
        """Return the result of `then(now)` after confirming that this server leads. Without a valid
        lease that takes a read index: None is returned, and the answer follows later. Raises:
        RequestError."""
        if self._node.raft.lease_valid(now):
            return then(now)
        self._by_index(_Waiting(waiter, then))
        return None

    def after_read_index(self, waiter: Waiter, then: Callable[[float], ReplyBody | None]) -> None:
        """Answer with the result of `then(now)` once this server's state has all writes that were
        acknowledged before this call. Raises: BusyError."""
        self._by_index(_Waiting(waiter, then))

    def once_sure(self, waiter: Waiter, token: str, then: Callable[[float], ReplyBody | None]) -> None:
        """Reply with `then(now)` once the token's permissions are known from a state that has all
        writes acknowledged before this call. Raises: BusyError."""
        delegated, waiting = self.authority.delegated_acl, _Waiting(waiter, then)
        if delegated is None:
            self._by_index(waiting)
            return

        def known() -> None:
            if delegated.is_sure:
                self._resume(waiting, delegated.clock())
            else:
                self._answers.answer(waiter, error_body(unresolved_token_error()))

        delegated.ask(token, waiter.connection, known, waiter.size)

    def await_leader(self, waiter: Waiter, then: Callable[[float], ReplyBody | None], now: float) -> bool:
        """Answer with the result of `then(now)` once there is a leader, or after
        `_ELECTION_SECONDS`. Returns False if there is no election, or if too many requests wait."""
        if self._is_decided:
            return False
        try:
            waiting = self._admit(_Waiting(waiter, then))
        except BusyError:
            return False
        self._for_a_leader.append((min(waiter.deadline, now + _ELECTION_SECONDS), waiting))
        return True

    @property
    def _is_decided(self) -> bool:
        """Return whether the leader is known, and ready to answer if it is this server."""
        node = self._node
        if node.leading or node.configuration is None:
            return node.ready or not node.leading
        return node.raft.replica.leader is not None and not node.leader_gone()

    def is_current(self) -> bool:
        """Return whether the state is known to have all acknowledged writes."""
        node = self._node
        return node.ready and node.machine.applied >= node.raft.replica.log.commit and node.lease_still_valid()

    def is_sure(self) -> bool:
        """Return whether a denial is final, because the permissions reflect all acknowledged
        writes."""
        delegated = self.authority.delegated_acl
        return self.is_current() if delegated is None else delegated.is_sure

    def subscribe(self, waiter: Waiter, token: str, body: Subscribe, now: float) -> None:
        """Begin a subscription. Raises: RequestError."""
        denied = False
        try:
            self.authority.require(token, body.query)
        except DeniedError:
            denied = True
        watch = self._watches.subscribe(waiter, token, body, now, self.authority.standing(token))
        if denied:
            self._doubt(watch, now)

    def progress(self, connection: bytes, now: float) -> Progress:
        """Return how current the state and a connection's subscriptions are."""
        subscriptions = self._watches.subscriptions_of(connection)
        return Progress(
            self._links.cluster_id,
            _age_ms(self._current_at(now), now),
            min((watch.waiter.request for watch in subscriptions), default=0),
            tuple(
                (watch.request.subscription, _age_ms(watch.current_at, now))
                for watch in subscriptions
                if self._is_behind(watch)
            ),
        )

    def _current_at(self, now: float) -> float | None:
        age = self._node.age(now)
        return None if age is None else now - age

    def _is_behind(self, watch: Subscription) -> bool:
        """Return whether the subscription may be owed a change of the state. One without credit
        always may: its `dirty` flag would reveal changes that are hidden from its token."""
        is_incomplete = watch.stream is not None and watch.stream.more
        return watch.dirty or watch.credit <= 0 or watch in self._deferred or is_incomplete

    def told(self, ready: list[ReadReady]) -> None:
        """Queue read indexes for `turn`. The node calls this in the middle of a step."""
        self._ready += ready

    def forget(self) -> None:
        """Drop the cached results."""
        self._results.forget()

    @property
    def unfinished(self) -> bool:
        """Return whether the next loop iteration has work that it can do without waiting."""
        if self._next or self._ready or self._runnable or self._watches.due or self._node.queries.is_busy:
            return True
        if self._for_a_leader and self._is_decided:
            return True
        applied = self._node.machine.applied
        return bool(self._applying) and any(batch and index <= applied for index, batch in self._applying)

    def turn(self, clock: Callable[[], float]) -> bool:
        """Begin new reads, and answer what can be answered within a time slice. Returns whether
        there is more to do."""
        if not (self._applying or self._for_a_leader or self.unfinished):
            return False
        over, now = begin_slice(clock), clock()
        while self._for_a_leader and (self._is_decided or self._for_a_leader[0][0] <= now) and not over():
            _, waiting = self._for_a_leader.popleft()
            self.quota.finish(waiting.caller, waiting.waiter.size)
            self._resume(waiting, clock())
        if self._next:
            batch, self._next = self._next, []
            self._number += 1
            self._confirming[self._number] = batch
            self._node.read(self._number, now)
        while self._ready:
            ready, self._ready = self._ready, []
            for confirmed in ready:
                self._confirmed(confirmed, now)
        for pending in self._take_applied():
            self._make_runnable(pending)
        # Each step has a time slice of its own, so that many reads can't delay watches. If the steps
        # overrun, the next loop iteration begins with the one that was left out.
        for step in until(begin_slice(clock, 2 * SLICE_SECONDS), tuple(self._steps)):
            self._steps.rotate(-1)
            step(clock)
        return self.unfinished

    def _make_runnable(self, waiting: _Waiting) -> None:
        self._runnable.push(waiting, waiting.owner)

    def _serve(self, clock: Callable[[], float]) -> None:
        if self._runnable:
            for waiting in until(begin_slice(clock), self._runnable.serve(clock)):
                self.quota.finish(waiting.caller, waiting.waiter.size)
                self._resume(waiting, clock())

    def show(self, clock: Callable[[], float]) -> None:
        """Evaluate the watches that are due, until a time slice is used up."""
        if self._watches.due:
            current_at = self._current_at(clock())
            for watch in until(begin_slice(clock), self._watches.take_due(_MAX_A_SLICE, clock)):
                self._woken(watch, clock())
                if isinstance(watch, Subscription) and not self._is_behind(watch):
                    watch.current_at, watch.is_settled = current_at, True

    def expire(self, now: float) -> None:
        """Drop reads whose clients have stopped waiting, and wake the watches of tokens that have
        expired. To be called regularly."""
        if expired := self.authority.newly_expired():
            self.forget()
            self._watches.changed(expired)
        self._watches.state_is_current(self._current_at(now))
        retried, self._retried = self._retried, []
        for watch in filter(self._watches.holds, retried):
            self._watches.make_due(watch)
        self._cache.expire(now)
        self._stream.tick(now)
        self._node.queries.tick(now)
        for waiting in [waiting for waiting in self._runnable if waiting.waiter.deadline <= now]:
            self._runnable.discard(waiting)
            self._refuse(waiting, TimedOutError("the deadline passed before the read was served"))
        for number, batch in list(self._confirming.items()):
            self._confirming[number] = self._keep_timely(batch, now)
            if not self._confirming[number]:
                del self._confirming[number]
        self._applying = [
            (index, deque(timely)) for index, batch in self._applying if (timely := self._keep_timely(batch, now))
        ]

    def _keep_timely(self, batch: Iterable[_Waiting], now: float) -> list[_Waiting]:
        for pending in batch:
            if pending.waiter.deadline <= now:
                self._refuse(pending, TimedOutError("the deadline passed before the read was confirmed"))
        return [pending for pending in batch if pending.waiter.deadline > now]

    # --- the ways to an answer ----------------------------------------------------------------------------------------

    def _go(self, pending: _OpenRead, now: float) -> ReplyBody | None:
        match pending.read.consistency:
            case "stale":
                self._node.observed.reads_stale += 1
                return self._stale(pending, now)
            case "default" if self._node.ready and self._node.raft.lease_valid(now):
                self._node.observed.reads_lease += 1
                return self._under_lease(pending, now)
            case _:
                self._node.observed.reads_index += 1
                self._by_index(self._wait(pending))
                return None

    def _under_lease(self, pending: _OpenRead, now: float) -> ReplyBody | None:
        """Answer under the lease, once all committed entries are applied here. The lease guarantees
        that there is no other leader. But a follower may have applied, and shown to clients, an
        entry that the leader has committed but not yet applied."""
        commit = self._node.raft.replica.log.commit
        if self._node.machine.applied >= commit:
            return self._evaluate(pending, now, under_lease=True)
        waiting = self._admit(self._wait(pending, under_lease=True))
        self._applying.append((commit, deque([waiting])))
        return None

    def _wait(self, pending: _OpenRead, *, under_lease: bool = False) -> _Waiting:
        return _Waiting(pending.waiter, partial(self._evaluate, pending, under_lease=under_lease))

    def _by_index(self, waiting: _Waiting) -> None:
        self._next.append(self._admit(waiting))

    def _admit(self, waiting: _Waiting) -> _Waiting:
        """Acquire a quota slot for the request, and return the request. Raises: BusyError."""
        waiter = waiting.waiter
        standing = self.authority.standing(waiter.token)
        caller = caller_of(waiter, waiter.token, standing)
        self.quota.admit(caller, waiter.size, trusted=standing == "management")
        waiting.caller, waiting.owner = caller, ("" if standing == "stranger" else waiter.token, waiter.connection)
        return waiting

    def _stale(self, pending: _OpenRead, now: float) -> ReplyBody | None:
        age = self._node.age(now)
        bound = pending.read.max_stale_ms
        if bound and (age is None or age * 1000 > bound):
            raise NoLeaderError(
                f"this server's state may be older than {bound} ms: try another server, or drop the staleness limit"
            )
        return self._evaluate(pending, now, age=age)

    def _confirmed(self, ready: ReadReady, now: float) -> None:
        confirmed = self._confirming.pop(ready.read, [])
        if ready.index is None:
            for pending in confirmed:
                self._refuse(pending, NoLeaderError("no leader has confirmed the read"))
        elif confirmed:
            self._applying.append((ready.index, deque(confirmed)))

    def _take_applied(self) -> Iterator[_Waiting]:
        """Remove and yield the reads whose index is applied."""
        applied = self._node.machine.applied
        for index, batch in self._applying:
            while index <= applied and batch:
                yield batch.popleft()
        self._applying = [each for each in self._applying if each[1]]

    def _resume(self, waiting: _Waiting, now: float) -> None:
        try:
            body = waiting.then(now)
        except Exception as error:
            body = error_body(self._node.to_request_error(error))
        if body is not None:
            self._answers.answer(waiting.waiter, body)

    def _refuse(self, waiting: _Waiting, error: RequestError) -> None:
        self.quota.finish(waiting.caller, waiting.waiter.size)
        self._answers.answer(waiting.waiter, error_body(error))

    def _evaluate(
        self, pending: _OpenRead, now: float, *, under_lease: bool = False, age: float | None = 0.0
    ) -> ReplyBody | None:
        """Reply from the current state, or block the read until its data changes."""
        read, machine = pending.read, self._node.machine
        if read.consistency != "stale" and self.intents.blocks(read.query):
            resume = partial(self._evaluate, pending, under_lease=under_lease)
            self.intents.hold(footprint(read.query), pending.waiter, resume)
            return None
        blocks = bool(read.index) and pending.until > now and not _is_of_another_cluster(read, machine.applied)
        answer: QueryAnswer | str | None
        used = machine.meter.used
        try:
            answer = self._results.get(pending.token, read.query, after=read.index if blocks else 0)
            if blocks and (answer is None or answer.index <= read.index):
                self._block(pending)
                return None
        except OverBudgetError:
            answer = None
        except DeniedError as error:
            # Keep only the text. The exception refers to this frame, so the two would keep the
            # request in memory until the garbage collector runs.
            answer = error.text
        finally:
            if machine.meter.used - used > _EXPENSIVE_WORK:
                self._contended_until = now + _CONTENDED_SECONDS
        if under_lease and not self._node.lease_still_valid():
            self._by_index(self._wait(pending))
            return None
        if isinstance(answer, str):
            raise DeniedError(answer)
        if answer is not None:
            return self._reply(read, answer, age)
        watch = self._block(pending) if blocks else None
        try:
            self._defer(pending.waiter, pending.token, read.query, watch, partial(self._finish, pending, watch, age))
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

    def _block(self, pending: _OpenRead) -> BlockedRead:
        self._require_news(pending.read)
        standing = self.authority.standing(pending.token)
        return self._watches.block(pending.waiter, pending.token, pending.read, pending.until, standing)

    def _require_news(self, read: Read) -> None:
        """Raise NotLeaderError or NoLeaderError if no change could wake this read, because
        leadership was lost while it waited for the state."""
        if read.consistency == "default" and not self._node.ready:
            raise NotLeaderError("this server does not lead any more")
        if read.consistency == "consistent" and self._node.raft.replica.leader is None:
            raise NoLeaderError("this server has lost its leader")

    # --- deferred queries ---------------------------------------------------------------------------------------------

    def _defer(
        self,
        waiter: Waiter,
        token: str,
        query: Query,
        watch: Watch | None,
        then: Callable[[Outcome, float], ReplyBody | None],
    ) -> None:
        """Run a query on a snapshot, and then reply with `then(outcome, now)`. Raises: BusyError,
        DeniedError."""
        waiting = self._admit(_Waiting(waiter._replace(deadline=math.inf), lambda now: None))

        def done(outcome: Outcome) -> None:
            waiting.then = partial(then, outcome)
            self._make_runnable(waiting)

        try:
            self._results.defer(token, query, isinstance(watch, BlockedRead), waiting.owner, waiter.deadline, done)
        except RequestError:
            self.quota.finish(waiting.caller, waiter.size)
            raise
        if watch is not None:
            self._deferred[watch] = False

    def _resume_watch(self, watch: Watch) -> bool:
        """Let a watch be evaluated again after its deferred query. Return whether it still exists."""
        was_woken, exists = self._deferred.pop(watch), self._watches.holds(watch)
        if was_woken and exists:
            self._watches.make_due(watch)
        return exists

    def _finish(
        self, pending: _OpenRead, watch: BlockedRead | None, age: float | None, outcome: Outcome, now: float
    ) -> ReplyBody | None:
        """Reply to a deferred read, or leave it blocked. Raises: RequestError."""
        if watch is not None and not self._resume_watch(watch):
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

    def _finish_view(self, watch: Subscription, current_at: float | None, outcome: Outcome, now: float) -> None:
        if not self._resume_watch(watch):
            return
        is_outdated, watch.dirty = watch.dirty, True
        try:
            result = self._results.take(watch.token, watch.request.query, outcome)
        except RequestError as error:
            self._view_failed(watch, error, now)
            return
        self._send_view(watch, result.answer, result.applied)
        if not watch.dirty:
            watch.current_at = current_at
        watch.dirty |= is_outdated
        watch.is_settled = not self._is_behind(watch)

    # --- watches ------------------------------------------------------------------------------------------------------

    def _woken(self, watch: Watch, now: float) -> None:
        if watch in self._deferred:
            self._deferred[watch] = True
            return
        if self.authority.delegated_acl is not None and not self.authority.delegated_acl.knows(watch.token):
            self._retried.append(watch)
            return
        if isinstance(watch, Subscription):
            self._view(watch, now)
            return
        self._watches.end(watch)
        self._resume(_Waiting(watch.waiter, partial(self._look_again, watch)), now)

    def _look_again(self, watch: BlockedRead, now: float) -> ReplyBody | None:
        if watch.read.consistency == "default" and not self._node.ready:
            raise NotLeaderError("this server does not lead any more")
        return self._go(_OpenRead(watch.waiter, watch.token, watch.read, watch.until), now)

    def _view(self, watch: Subscription, now: float) -> None:
        connection = watch.waiter.connection
        if not watch.dirty or watch.credit <= 0 or watch.doubted or not self._watches.may_have_room(connection):
            return
        try:
            if watch.stream is not None:
                self._stream.send(watch, watch.stream)
            else:
                self._build_view(watch, now)
        except Exception as error:
            self._view_failed(watch, self._node.to_request_error(error), now)

    def _build_view(self, watch: Subscription, now: float) -> None:
        query = watch.request.query
        try:
            answer = self._results.get(watch.token, query, shown=watch.shown if watch.sent else None)
        except OverBudgetError:
            waiter = watch.waiter._replace(deadline=now + LONGEST_SECONDS)
            self._defer(waiter, watch.token, query, watch, partial(self._finish_view, watch, self._current_at(now)))
            watch.dirty = False
            return
        self._send_view(watch, answer, self._node.machine.applied)

    def _view_failed(self, watch: Subscription, error: RequestError, now: float) -> None:
        if isinstance(error, DeniedError):
            self._doubt(watch, now)
        elif isinstance(error, BusyError | TimedOutError):
            self._retried.append(watch)
        else:
            self._end(watch, error_body(error))

    def _send_view(self, watch: Subscription, answer: QueryAnswer | None, applied: Index) -> None:
        """Send the result that the query had at the index `applied`, if it is new."""
        shown = watch.shown if answer is None else (answer.index, answer.filtered)
        if answer is None or watch.shown == shown:
            # The change is invisible to this token, or it was a change of ACLs that doesn't concern
            # it.
            watch.dirty = False
            return
        # Each view needs an index of its own, or the client could not notice a missing one. A
        # change of ACLs raises no topic's index, so the applied index is used.
        index = max(answer.index, applied)
        if index <= watch.sent:
            # The state was replaced by an older one. The next view is sent once it has passed the
            # last one.
            return
        view = View(watch.request.subscription, index, watch.sent, answer.value, answer.filtered, answer.index)
        if self._answers.answer(watch.waiter, view):
            watch.dirty = False
            watch.credit -= 1
            watch.sent, watch.shown = index, shown
        else:
            # The client is gone or reads too slowly. The view is resent when the buffer drains, or
            # on the next keepalive.
            self._watches.found_no_room(watch.waiter.connection)

    def _doubt(self, watch: Subscription, now: float) -> None:
        """Authorize a denied subscription again once the state has all acknowledged writes."""
        watch.doubted = True
        waiter = watch.waiter._replace(deadline=now + DOUBT_SECONDS, then=partial(self._end, watch))
        try:
            self.once_sure(waiter, watch.token, partial(self._reauthorize, watch))
        except BusyError as error:
            self._end(watch, error_body(error))

    def _reauthorize(self, watch: Subscription, now: float) -> None:
        """Make the final authorization decision for a denied subscription, and send its result.
        Raises: DeniedError."""
        if self._watches.holds(watch):
            self.authority.require(watch.token, watch.request.query)
            watch.doubted = False
            self._view(watch, now)

    def _end(self, watch: Subscription, error: ReplyBody) -> None:
        watch.doubted = False
        if not self._watches.holds(watch):
            return
        # If the send buffer is full, the error is resent like a view, on the next keepalive or
        # credit.
        if self._answers.answer(watch.waiter, error):
            self._watches.end(watch)


def _age_ms(current_at: float | None, now: float) -> int:
    return -1 if current_at is None else math.ceil((now - current_at) * 1000)


def _is_of_another_cluster(read: Read, applied: Index) -> bool:
    """Return whether the client's index is ahead of this state, and so comes from a lost cluster. A
    `stale` read is exempt, because this server may just be lagging."""
    return read.index > applied and read.consistency != "stale"
