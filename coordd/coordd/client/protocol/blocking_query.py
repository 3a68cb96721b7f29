"""Follows a query with a series of blocking queries, and knows the age of its result. No I/O.

    query = BlockingQuery(KvGet("flag"), clock())
    while True:
        try:
            view = query.received(ask(query.request(clock())), clock())
        except CoorddError as error:
            sleep(query.failed(error, clock()))    # raises a permanent error

The contract:

1. **The first view is linearizable.** Without a quorum it is what any server has, with its true age,
   unless `accepts_stale` is False.
2. **Views are monotonic.** A view follows each change of the result or of `filtered`. Its index is
   lower than the last only if it has `reset`: the cluster is new, or has lost entries.
3. **The age is true.** Each reply confirms `freshness` as of a time that counts from the request. The
   age is 0 until the next confirmation is overdue, and the whole time from then on.
4. **No failure is silent.** `error` has the reason until a reply confirms the view. The log gets the
   failure, a warning at an age of 10 to 15 s, even without a first view, and the recovery. A request
   times out when that warning is due, so the caller needs no timer.
5. **An idle query is cheap.** An agent answers from its own subscription (`Read.seen`) with
   "unchanged, age N", and asks no server. Servers and gateways run a plain blocking
   query instead. For a large result it then asks only for the index, or waits longer.
"""

import threading
from collections.abc import Callable

import msgspec

from coordd.backoff import RetryPolicy
from coordd.client import request_types
from coordd.client.background import TaskStatus, subscription_log
from coordd.client.freshness import Freshness
from coordd.client.protocol.progress import CURRENT_AGAIN, SLACK_S, STALE_S, UNCONFIRMED, WARN_S, stale_warning
from coordd.client.request_types import ClientRequest
from coordd.errors import AgentUnreachableError, CoorddError, NoLeaderError, NoPathError, TimedOutError
from coordd.messages.client import Consistency, Read, ReadResult, ReplyBody, SeenView, View, ViewStatus
from coordd.messages.codec import encode_value
from coordd.messages.query import KvList, ListChecks, ListNodes, Query, QueryResult, ServiceHealth
from coordd.types import Index

WAIT_S = 2.0
"""The time between two confirmations, as for a subscription on the agent's socket."""
SLOW_WAIT_S = 5.0
"""The wait of readers that expose no age. It is short enough for the warning."""
_MIN_TIMEOUT_S = 2.0
_LARGE_BYTES = 8 * 1024
_BYTES_PER_S, _MAX_WAIT_S = 32 * 1024, 7.0
"""A plain blocking query returns an unchanged result again. It waits longer to stay below this rate."""


class RateLimitedError(AgentUnreachableError):
    """The agent or a proxy has refused a request with status 429."""


def _read_result(reply: ReplyBody) -> ReadResult:
    return request_types.expect(reply, ReadResult)


class QueryLog:
    """Logs the outages of a client's queries: once, however many they affect. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._status = TaskStatus("watching for changes", subscription_log)
        self._failing: dict[object, type[CoorddError]] = {}
        self._stale: set[object] = set()

    def failed(self, query: object, error: CoorddError) -> None:
        with self._lock:
            if type(error) not in self._failing.values():
                self._status.failed(error)
            self._failing[query] = type(error)

    def succeeded(self, query: object) -> None:
        with self._lock:
            if self._failing.pop(query, None) and not self._failing:
                self._status.succeeded()

    def stale(self, query: object, age_s: float) -> None:
        with self._lock:
            if not self._stale:
                subscription_log.warning("%s", stale_warning(age_s))
            self._stale.add(query)

    def current(self, query: object) -> None:
        with self._lock:
            self._stale.discard(query)
            if not self._stale:
                subscription_log.warning("%s", CURRENT_AGAIN)

    def forget(self, query: object) -> None:
        with self._lock:
            self._stale.discard(query)
            if self._failing.pop(query, None) and not self._failing:
                self._status.error = None


class RepeatedRead:
    """The part of `BlockingQuery` that does not depend on who builds the reads: age, errors, backoff
    and the views of plain results. Call `begin` before each read, then `received` or `failed`."""

    def __init__(
        self,
        now: float,
        *,
        wait_s: float = WAIT_S,
        survives_cuts: bool = False,
        freshness: Freshness | None = None,
        log: QueryLog | None = None,
    ) -> None:
        """Begin without a result. `wait_s` is the usual time between two replies. With
        `survives_cuts`, a NoPathError is not permanent."""
        self.freshness = freshness or Freshness(now)
        self.error: CoorddError | None = None
        """Why the last attempt failed or could not confirm the view, or None."""
        self.index: Index = 0
        """The index that the next read waits to pass, or 0 before the first result."""
        self._wait_s = wait_s
        self._retry = RetryPolicy(NoPathError) if survives_cuts else RetryPolicy()
        self._log = log or QueryLog()
        self._has_warned = False
        self._sent_at, self._waits_s = now, 0.0
        self._view: View | None = None

    def begin(self, now: float, wait_s: float) -> float | None:
        """Record that a read is sent which may wait this long. Return its timeout without the wait,
        or None for the client's own: after the warning, a slow transfer gets all of that."""
        self._sent_at, self._waits_s = now, wait_s
        return None if self._has_warned else max(_MIN_TIMEOUT_S, self.freshness.current_at + WARN_S - now - wait_s)

    def received(self, result: ReadResult, now: float) -> View | None:
        """Handle a reply, and return the view to deliver, if there is one."""
        last = self._view
        is_back = last is not None and result.index < self.index and result.filtered == last.filtered
        if is_back and not result.known_leader:  # from a lagging server
            self.confirm(msgspec.structs.replace(result, age_ms=-1), now)
            return None
        self.confirm(result, now)
        # Servers differ in the index of a filtered result, but don't lower it for a blocking query.
        reset = is_back and (not result.filtered or self._waits_s > 0)
        return self._advance(result, reset=reset, is_change=result.index > self.index)

    def confirm(self, result: ReadResult, now: float) -> None:
        """Handle a reply that leaves the caller with the result as of that reply."""
        self._retry.reset()
        self._log.succeeded(self)
        if result.age_ms >= 0:
            held_s, grace_s = self._waits_s, STALE_S
            if result.view is not None:
                held_s, grace_s = result.view.held_ms / 1000, result.view.grace_ms / 1000
            current_at = min(now, self._sent_at + held_s) - result.age_ms / 1000
            due_at = current_at + self._interval_s(result) + SLACK_S + grace_s
            if self.freshness.is_confirmed:  # a read may have been newer than the agent's last confirmation
                current_at = max(current_at, self.freshness.current_at)
            self.freshness.confirm(current_at, due_at - current_at)
        is_doubtful = not self.freshness.is_current(now) and (result.age_ms != 0 or not result.known_leader)
        self.error = NoLeaderError(UNCONFIRMED) if is_doubtful else None
        self._check_age(now)

    def failed(self, error: CoorddError, now: float) -> float:
        """Handle a failed read, and return the seconds until the next. Raises: `error`, if it is
        permanent."""
        self.error = error
        if not error.retryable or isinstance(error, AgentUnreachableError):
            self.freshness.lapse()
        delay = self._retry.delay_after(error)
        if error.retryable:  # the caller reports a NoPathError
            self._log.failed(self, error)
        self._check_age(now)
        return delay

    def rewind(self, view: View | None, log: QueryLog) -> None:
        """Continue in a forked child, after the last view that the caller has processed."""
        self._view, self.index = view, 0 if view is None else view.index
        self._log, self._has_warned = log, False

    def close(self) -> None:
        """Let the view age, and stop counting it in the log."""
        self.freshness.lapse()
        self._log.forget(self)

    def _interval_s(self, result: ReadResult) -> float:
        """Return the time from this reply until the next."""
        return self._wait_s

    def _check_age(self, now: float) -> None:
        age_s = self.freshness.age(now)
        if age_s >= WARN_S and not self._has_warned:
            self._has_warned = True
            self._log.stale(self, age_s)
        elif not age_s and self._has_warned:
            self._has_warned = False
            self._log.current(self)

    def _is_same(self, result: ReadResult) -> bool:
        return self._view is not None and (result.filtered, result.value) == (self._view.filtered, self._view.value)

    def _advance(self, result: ReadResult, *, reset: bool, is_change: bool) -> View | None:
        """Adopt a result. `is_change` says that it is news even with the same value, unless it is
        filtered: then its index also rises for changes that the token can't see."""
        self.index = result.index
        if not (reset or (is_change and not result.filtered)) and self._is_same(result):
            return None
        previous = self._view.index if self._view is not None else 0
        reset = reset or (result.view is not None and result.view.applied < previous)
        index = result.index if reset else max(result.index, previous)
        self._view = View(1, index, previous, result.value, result.filtered, index, reset)
        return self._view


class BlockingQuery(RepeatedRead):
    """The state of one followed query. Call `request`, and then `received` or `failed`."""

    def __init__(
        self,
        query: Query,
        now: float,
        *,
        token: str | None = None,
        consistency: Consistency = "default",
        accepts_stale: bool = True,
        wait_s: float = WAIT_S,
        survives_cuts: bool = False,
        freshness: Freshness | None = None,
        log: QueryLog | None = None,
        default_token: Callable[[], str] = lambda: "",
    ) -> None:
        """`default_token` returns the client's own token, which may change. Raises: InvalidError if
        the query can't be sent."""
        super().__init__(now, wait_s=wait_s, survives_cuts=survives_cuts, freshness=freshness, log=log)
        self._query = request_types.require_readable(Read(query, consistency)).query
        self._token = token
        self._default_token = default_token
        self._sent_token = self._read_token = ""
        """The token of the last request, and of the last whole result from a server."""
        self._consistency: Consistency = consistency
        self._accepts_stale = accepts_stale
        self._sent = Read(query)
        self._seen = SeenView()
        self._is_answered = False
        """Whether the last request got a reply."""
        self._is_plain = False
        """Whether the peer ignores `Read.seen`."""
        self._must_read = True
        """Whether the next request reads the whole result from a server, without waiting."""
        self._is_outdated = False
        """Whether the index alone has shown a change."""
        self._sized: tuple[QueryResult | None, int] = None, 0

    def request(self, now: float) -> ClientRequest[ReadResult]:
        """Return the next request."""
        query, consistency, wait_s = self._query, self._consistency, 0.0
        self._sent_token = self._default_token() if self._token is None else self._token
        if self._view is not None and self._sent_token != self._read_token:
            self._must_read = True  # another token may see other rows at the same index
        if self._view is None and not self._must_read:
            consistency = "stale"
        elif self._view is not None and not self._must_read:
            if self._is_plain and not self._is_outdated:
                query = self._index_query(self._view.value) or query
            if self._is_answered:  # otherwise learn at once that the outage is over
                wait_s = self._plain_wait_s(self._view.value) if self._is_plain else self._wait_s
                if not self._has_warned:
                    wait_s = min(wait_s, max(WAIT_S, self.freshness.current_at + WARN_S - now))
        seen = None if self._must_read or self._is_plain else self._seen
        self._sent = Read(query, consistency, 0, self.index if wait_s or seen else 0, int(wait_s * 1000), seen)
        timeout = self.begin(now, wait_s)
        if self._view is None and self._must_read and self._accepts_stale:
            timeout = min(timeout or STALE_S, STALE_S)
        return ClientRequest(self._sent, _read_result, wait=wait_s, timeout=timeout, token=self._token)

    def received(self, result: ReadResult, now: float) -> View | None:
        self._must_read, self._is_answered = False, True
        if self._view is None:
            self._read_token = self._sent_token
        if result.view is not None:
            return self._view_received(result, result.view, now)
        self._is_plain |= self._sent.seen is not None
        if self._sent.query is not self._query:
            self._index_received(result, now)
            return None
        self._is_outdated, self._read_token = False, self._sent_token
        view = super().received(result, now)
        self._seen = SeenView(self.index, result.filtered, self._seen.cluster_id)
        return view

    def failed(self, error: CoorddError, now: float) -> float:
        if not isinstance(error, RateLimitedError):  # a request that does not wait would add to the overload
            self._is_answered = False
            if isinstance(error, AgentUnreachableError):  # the agent may come back with another version
                self._is_plain = False
        if self._view is None:
            self._must_read = not (self._accepts_stale and isinstance(error, NoLeaderError | TimedOutError))
        else:
            self._must_read = False
        return super().failed(error, now)

    def rewind(self, view: View | None, log: QueryLog) -> None:
        super().rewind(view, log)
        self._must_read = True

    def _view_received(self, result: ReadResult, status: ViewStatus, now: float) -> View | None:
        delivered = self._view.index if self._view is not None else 0
        is_older = status.applied <= max(self._seen.applied, delivered - 1) and not status.reset
        if not status.unchanged and is_older and not self._is_same(result):
            self._must_read = True  # only the leader knows whether the agent lags, or entries were lost
            self.index = max(self.index, delivered)  # an older view with the same value may have lowered it
            return None
        self.confirm(result, now)
        if status.unchanged:
            self._seen = msgspec.structs.replace(self._seen, cluster_id=status.cluster_id or self._seen.cluster_id)
            return None
        self._seen = SeenView(status.applied, result.filtered, status.cluster_id)
        return self._advance(result, reset=status.reset, is_change=result.index > self.index)

    def _index_received(self, result: ReadResult, now: float) -> None:
        if (result.index, result.filtered) == (self.index, self._seen.filtered):
            self.confirm(result, now)
        elif result.index > self.index:
            self._is_outdated = True  # the next read blocks, in case its server lags
        else:
            self._must_read = True

    def _interval_s(self, result: ReadResult) -> float:
        if not self._is_plain or self._sent.query is not self._query:
            return self._wait_s
        return self._plain_wait_s(result.value)

    def _plain_wait_s(self, value: QueryResult) -> float:
        if self._index_query(value) is not None:
            return self._wait_s
        return max(self._wait_s, min(self._size(value) / _BYTES_PER_S, _MAX_WAIT_S))

    def _index_query(self, value: QueryResult) -> Query | None:
        """Return a query for the index alone, if there is one and the result is large."""
        if (
            isinstance(self._query, KvList | ListChecks | ListNodes | ServiceHealth)
            and self._size(value) > _LARGE_BYTES
        ):
            return msgspec.structs.replace(self._query, only_index=True)
        return None

    def _size(self, value: QueryResult) -> int:
        if value is not self._sized[0]:
            self._sized = value, len(encode_value(value))
        return self._sized[1]
