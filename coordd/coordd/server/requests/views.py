"""Sends subscribers a view, the complete result of their query, after each change.

`stream.py` sends deltas in place of views. A subscription that is denied ends only after a state with
all acknowledged writes has denied it too.
"""

import math
from functools import partial

from coordd.errors import BusyError, DeniedError, RequestError, TimedOutError
from coordd.messages.client import Progress, ReplyBody, Subscribe, View
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.barrier import REAUTHORIZE_TIMEOUT_S, ReadBarrier
from coordd.server.requests.blocking import BlockingQueries
from coordd.server.requests.results import Outcome, Results
from coordd.server.requests.stream import Stream
from coordd.server.requests.watches import Subscription, Watches
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.runtime.query_runner import MAX_S
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import QueryAnswer
from coordd.types import Index


class Views:
    def __init__(
        self,
        node: Node,
        deps: Deps,
        barrier: ReadBarrier,
        watches: Watches,
        blocking: BlockingQueries,
        results: Results,
    ) -> None:
        self._node = node
        self._replies = deps.replies
        self._links = deps.links
        self._barrier = barrier
        self._authority = barrier.authority
        self._watches = watches
        self._blocking = blocking
        self._results = results
        self.stream = Stream(node, deps, watches, barrier.authority, results.restricted)

    def subscribe(self, waiter: Waiter, token: str, body: Subscribe, now: float) -> None:
        """Begin a subscription. Raises: RequestError."""
        denied = False
        try:
            self._authority.require(token, body.query)
        except DeniedError:
            denied = True
        watch = self._watches.subscribe(waiter, token, body, now, self._authority.trust_level(token))
        if denied:
            self._schedule_reauthorization(watch, now)

    def progress(self, connection: bytes, now: float) -> Progress:
        """Return how current the state and a connection's subscriptions are."""
        subscriptions = self._watches.subscriptions_of(connection)
        return Progress(
            self._links.cluster_id,
            _age_ms(self.current_at(now), now),
            min((watch.waiter.request for watch in subscriptions), default=0),
            tuple(
                (watch.request.subscription, _age_ms(watch.current_at, now))
                for watch in subscriptions
                if self.is_behind(watch)
            ),
        )

    def current_at(self, now: float) -> float | None:
        age = self._node.age(now)
        return None if age is None else now - age

    def is_behind(self, watch: Subscription) -> bool:
        """Return whether the subscription may be owed a change of the state. One without credit
        always may: its `dirty` flag would reveal changes that are hidden from its token."""
        is_incomplete = watch.stream is not None and watch.stream.more
        return watch.dirty or watch.credit <= 0 or watch in self._blocking.deferred or is_incomplete

    def update(self, watch: Subscription, now: float) -> None:
        connection = watch.waiter.connection
        if not watch.dirty or watch.credit <= 0 or watch.is_reauthorizing or not self._watches.may_send(connection):
            return
        try:
            if watch.stream is not None:
                self.stream.send(watch, watch.stream)
            else:
                self._build_view(watch, now)
        except Exception as error:
            self._view_failed(watch, self._node.to_request_error(error), now)

    def _build_view(self, watch: Subscription, now: float) -> None:
        query = watch.request.query
        try:
            answer = self._results.get(watch.token, query, shown=watch.shown if watch.sent else None)
        except OverBudgetError:
            waiter = watch.waiter._replace(deadline=now + MAX_S)
            self._blocking.defer(
                waiter, watch.token, query, watch, partial(self._finish_view, watch, self.current_at(now))
            )
            watch.dirty = False
            return
        self._send_view(watch, answer, self._node.machine.applied)

    def _finish_view(self, watch: Subscription, current_at: float | None, outcome: Outcome, now: float) -> None:
        if not self._blocking.resume_watch(watch):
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
        watch.is_settled = not self.is_behind(watch)

    def _view_failed(self, watch: Subscription, error: RequestError, now: float) -> None:
        if isinstance(error, DeniedError):
            self._schedule_reauthorization(watch, now)
        elif isinstance(error, BusyError | TimedOutError):
            self._blocking.retried.append(watch)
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
        gaps = tuple(gap for gap in self._node.machine.gaps if gap[0] > answer.index)
        view = View(
            watch.request.subscription, index, watch.sent, answer.value, answer.filtered, answer.index, gaps=gaps
        )
        if self._replies.send_to(watch.waiter, view):
            watch.dirty = False
            watch.credit -= 1
            watch.sent, watch.shown = index, shown
        else:
            # The client is gone or reads too slowly. The view is resent when the buffer drains, or
            # on the next keepalive.
            self._watches.mark_send_buffer_full(watch.waiter.connection)

    def _schedule_reauthorization(self, watch: Subscription, now: float) -> None:
        """Authorize a denied subscription again once the state has all acknowledged writes."""
        watch.is_reauthorizing = True
        waiter = watch.waiter._replace(deadline=now + REAUTHORIZE_TIMEOUT_S, then=partial(self._end, watch))
        try:
            self._barrier.after_acl_sync(waiter, watch.token, partial(self._reauthorize, watch))
        except BusyError as error:
            self._end(watch, error_body(error))

    def _reauthorize(self, watch: Subscription, now: float) -> None:
        """Make the final authorization decision for a denied subscription, and send its result.
        Raises: DeniedError."""
        if self._watches.holds(watch):
            self._authority.require(watch.token, watch.request.query)
            watch.is_reauthorizing = False
            self.update(watch, now)

    def _end(self, watch: Subscription, error: ReplyBody) -> None:
        watch.is_reauthorizing = False
        if not self._watches.holds(watch):
            return
        # If the send buffer is full, the error is resent like a view, on the next keepalive or
        # credit.
        if self._replies.send_to(watch.waiter, error):
            self._watches.end(watch)


def _age_ms(current_at: float | None, now: float) -> int:
    return -1 if current_at is None else math.ceil((now - current_at) * 1000)
