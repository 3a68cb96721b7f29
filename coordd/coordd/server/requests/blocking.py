"""Blocking queries, and queries that are deferred because they exceed their budget.

A blocking query sleeps in `watches.py` until something changes after the client's index. A deferred
query runs on a snapshot (`results.py`). Its watch exists meanwhile, so that it misses no change, and
is evaluated again only after the query has ended. The same holds for subscriptions.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coordd.errors import NoLeaderError, NotLeaderError, RequestError
from coordd.messages.client import Read, ReplyBody
from coordd.messages.query import Query
from coordd.server.consensus.node import Node
from coordd.server.requests.barrier import HeldRequest, ReadBarrier
from coordd.server.requests.results import Outcome, Results
from coordd.server.requests.watches import BlockedRead, Watch, Watches
from coordd.server.rpc.replies import Waiter


class PendingRead(NamedTuple):
    waiter: Waiter
    token: str
    read: Read
    until: float
    """When a blocking read times out and returns the current state."""


class BlockingQueries:
    def __init__(self, node: Node, barrier: ReadBarrier, watches: Watches, results: Results) -> None:
        self._node = node
        self._barrier = barrier
        self._authority = barrier.authority
        self._watches = watches
        self._results = results
        self.retried: list[Watch] = []
        """Woken watches that are retried soon: a quota is exhausted, or a Raft group is still
        resolving the token."""
        self.deferred: dict[Watch, bool] = {}
        """Watches whose query is deferred, each with whether it was woken since."""

    def block(self, pending: PendingRead) -> BlockedRead:
        self._require_leader(pending.read)
        trust_level = self._authority.trust_level(pending.token)
        return self._watches.block(pending.waiter, pending.token, pending.read, pending.until, trust_level)

    def _require_leader(self, read: Read) -> None:
        """Raise NotLeaderError or NoLeaderError if no change could wake this read, because
        leadership was lost while it waited for the state."""
        if read.consistency == "default" and not self._node.ready:
            raise NotLeaderError("this server does not lead any more")
        if read.consistency == "consistent" and self._node.raft.replica.leader is None:
            raise NoLeaderError("this server has lost its leader")

    def postpone(self, watch: Watch) -> bool:
        """Postpone a woken watch and return True, if it can't be evaluated now."""
        if watch in self.deferred:
            self.deferred[watch] = True
            return True
        if self._authority.delegated_acl is not None and not self._authority.delegated_acl.knows(watch.token):
            self.retried.append(watch)
            return True
        return False

    def retry_postponed(self) -> None:
        retried, self.retried = self.retried, []
        for watch in filter(self._watches.holds, retried):
            self._watches.make_due(watch)

    def defer(
        self,
        waiter: Waiter,
        token: str,
        query: Query,
        watch: Watch | None,
        then: Callable[[Outcome, float], ReplyBody | None],
    ) -> None:
        """Run a query on a snapshot, and then reply with `then(outcome, now)`. Raises: BusyError,
        DeniedError."""
        waiting = self._barrier.admit(HeldRequest(waiter._replace(deadline=math.inf), lambda now: None))

        def done(outcome: Outcome) -> None:
            waiting.then = partial(then, outcome)
            self._barrier.make_runnable(waiting)

        try:
            self._results.defer(token, query, isinstance(watch, BlockedRead), waiting.owner, waiter.deadline, done)
        except RequestError:
            self._barrier.quota.finish(waiting.caller, waiter.size)
            raise
        if watch is not None:
            self.deferred[watch] = False

    def resume_watch(self, watch: Watch) -> bool:
        """Let a watch be evaluated again after its deferred query. Return whether it still exists."""
        was_woken, exists = self.deferred.pop(watch), self._watches.holds(watch)
        if was_woken and exists:
            self._watches.make_due(watch)
        return exists
