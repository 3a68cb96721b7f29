"""Blocking reads and subscriptions that wait for their data to change.

A query depends on *topics*, such as one key or one service. A change to a topic wakes its watches,
and their queries are evaluated again. Each watch also has the topic of its token, so an ACL change
wakes only the watches of the tokens that it affects. A replaced state wakes all. Watches of the
timeline, which changes constantly, wake at most once a second. A large number of watches is woken
in slices, over several loop iterations.

- A blocking read gets one reply.
- A subscription receives *views*: each is the complete current result, with the index of the
  previous view. Flow control is credit-based, and changes are coalesced while there is no credit.
  So a slow client costs one flag, not a queue.
- A subscription that asks for *deltas* receives only changed entries, if its query has a feed
  (`stream.py`).

All clients share a quota of watches and bytes (`quotas.py`). An agent may need thousands, for all
programs on its host. A subscription expires after `idle` seconds without a keepalive, and a client
can cancel a blocking read. Both are dropped when their connection is lost.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from coordd.access.authorizer import Authorizer
from coordd.errors import RequestError
from coordd.fair_queue import FairQueue, Owner
from coordd.messages.client import Read, Subscribe
from coordd.messages.key_index import KeyIndex, Selector
from coordd.messages.key_versions import ListVersions
from coordd.messages.query import Query
from coordd.messages.timeline import ListTimeline
from coordd.quotas import Caller
from coordd.server.rpc.quotas import RequestQuota, TrustLevel, caller_of
from coordd.server.rpc.replies import Waiter, Waits
from coordd.state.stream.changelog import Position
from coordd.state.stream.feeds import has_feed
from coordd.state.topics import ALL_TOKENS, KV, KV_PREFIX, TOKEN, Topic, token_topic
from coordd.types import Index

_MAX_CREDIT = 64
"""Maximum views in flight per subscription."""
_MANY_TOPICS = 2_000
"""If more topics change at once, they are not matched to prefixes: all watches of prefixes wake."""
MAX_WOKEN = 1_024
"""How many watches one call wakes. That takes about 3 ms."""
_TIMELINE_INTERVAL_S = 1.0
_SILENT_S = 12.0
"""Clients send a keepalive every 10 seconds."""
_IDLE_SCAN_S_PER_CLIENT = 2e-4
"""The interval between scans for idle clients grows with their number: a second for 5,000."""


@dataclass(slots=True, eq=False)
class BlockedRead:
    """A read that waits until its topics pass `read.index`, or until `until`."""

    waiter: Waiter
    token: str
    read: Read
    topics: tuple[Topic, ...]
    until: float
    """Monotonic time at which the read times out and returns the current state."""
    trust_level: TrustLevel
    is_timeline: bool
    """Whether the query reads the timeline, or key versions, whose topic changes as often."""


@dataclass(slots=True)
class BatchCursor:
    """A subscription's place in a cached batch of chunks (`stream.py`)."""

    key: Hashable
    applied: Index
    current_at: float | None
    """The batch has all changes that were committed before this time."""
    sent: int = 0


@dataclass(slots=True)
class StreamState:
    """What a subscriber of deltas has been sent."""

    query: bytes = b""
    """A hash of the query, or b"" before the first attempt to send."""
    whose: Authorizer | None = None
    """The permissions that filter the entries, or None if the token may see all."""
    cursor: str | None = ""
    """The next page of the snapshot: "" for the first one, None after the last."""
    position: Position = field(default=Position(0))
    restarted_at: Index = 0
    """The snapshot must not use pages from before this index."""
    page_bytes: int = 0
    sequence: int = 0
    index: Index = 0
    changed: Index = 0
    more: bool = True
    """This and the three fields before: as in the last `Delta`."""
    target: Index = 0
    """The feed's version when the subscriber began to catch up, or 0."""
    is_outpaced: bool = False
    """Whether the view will not complete one chunk at a time, because of new writes."""
    batch: BatchCursor | None = None
    error: RequestError | None = None
    """Why the task that reads a batch has failed."""

    def restart(self, whose: Authorizer | None, applied: Index) -> None:
        """Start over with a snapshot."""
        self.whose, self.cursor, self.restarted_at = whose, "", applied
        self.target, self.batch = 0, None

    def lose_position(self, applied: Index) -> None:
        """Start over, because the changelog has dropped changes that the subscriber lacks."""
        self.is_outpaced = self.more and self.sequence > 0
        self.restart(self.whose, applied)

    def advance(self, cursor: str | None, position: Position, behind: Index | None) -> None:
        """Move past a chunk. `behind` is the feed's version, or None if the view is complete."""
        self.cursor, self.position = cursor, position
        if self.batch is not None:
            self.batch.sent += 1
        if behind is None:
            self.target, self.is_outpaced, self.batch = 0, False, None
        elif cursor is None:
            self.target = self.target or behind
            self.is_outpaced |= position.index > self.target


@dataclass(slots=True, eq=False)
class Subscription:
    """A query whose result is sent to the client after each change."""

    waiter: Waiter
    token: str
    request: Subscribe
    topics: tuple[Topic, ...]
    trust_level: TrustLevel
    is_timeline: bool
    credit: int
    sent: Index = 0
    """Index of the last view, or 0 if none was sent yet."""
    shown: tuple[Index, bool] = (0, False)
    """Index of the answer in the last view, and whether parts were hidden. If both are the same
    again, there is nothing new."""
    dirty: bool = True
    """Whether a view must be sent as soon as there is credit."""
    is_reauthorizing: bool = False
    """Whether the subscription is denied by a state that may be stale. It gets no views
    meanwhile."""
    stream: StreamState | None = None
    """Set if the subscription gets deltas instead of views."""
    current_at: float | None = None
    """The client has been sent all changes that were committed before this time."""
    is_settled: bool = False
    """Whether it is owed no change. It then stays current, and `wake` updates `current_at`."""


Watch = BlockedRead | Subscription


@dataclass(slots=True)
class _Client:
    heard: float
    subscriptions: dict[int, Subscription] = field(default_factory=dict)
    full: bool = False
    """Whether the last view did not fit the send buffer. No view is built until the buffer may have
    drained."""


class Watches:
    """All blocking reads and subscriptions of one server."""

    def __init__(self, limit: int, idle: float, topics_of: Callable[[Query], tuple[Topic, ...]]) -> None:
        self.quota = RequestQuota(limit, "blocking reads and subscriptions")
        self.idle = idle
        self._topics_of = topics_of
        self._by_topic: dict[Topic, dict[Watch, None]] = {}
        """Watches by topic, in the order of their arrival, in which they are woken."""
        self._timeline_by_topic: dict[Topic, dict[Watch, None]] = {}
        """The same for watches of the timeline, except for the topics of their tokens."""
        self._all: dict[Watch, None] = {}
        self._backlog: dict[Watch, None] = {}
        """Watches that a later slice wakes."""
        self._prefixes: KeyIndex[Topic] = KeyIndex()
        """The topics of the watched key prefixes."""
        self._blocked: Waits[BlockedRead] = Waits()
        self._timeouts: dict[int, dict[BlockedRead, None]] = {}
        """The blocking reads by the second in which they time out."""
        self._clients: dict[bytes, _Client] = {}
        self._later: dict[Watch, None] = {}
        """Woken watches of the timeline. They are due at `_later_at`."""
        self._later_at = self._idle_scan_at = 0.0
        self._woken_through: float | None = None
        """All changes that were committed before this time have woken their watches, except those of the timeline."""
        self._timeline_woken_through: float | None = None
        self.due: FairQueue[Watch] = FairQueue()
        """Watches that must be evaluated."""
        self.throttled: FairQueue[Subscription] = FairQueue()
        """Subscriptions whose snapshots wait for the rate limit."""
        self._parked: dict[Owner, dict[Subscription, None]] = {}
        """The owners that have a task, each with its subscriptions that wait for the task's end."""

    def __len__(self) -> int:
        return len(self.quota)

    # --- add and remove -- ---------------------------------------------------------------------------------------------

    def block(self, waiter: Waiter, token: str, read: Read, until: float, trust_level: TrustLevel) -> BlockedRead:
        """Add a blocking read. Raises: BusyError."""
        topics = (*self._topics_of(read.query), token_topic(token))
        blocked = BlockedRead(waiter, token, read, topics, until, trust_level, _reads_timeline(read))
        self._add(blocked)
        self._timeouts.setdefault(int(until), {})[blocked] = None
        if (earlier := self._blocked.add(waiter, blocked)) is not None:
            self._remove(earlier)
        return blocked

    def subscribe(
        self, waiter: Waiter, token: str, request: Subscribe, now: float, trust_level: TrustLevel
    ) -> Subscription:
        """Add a subscription. It replaces an earlier one with the same number. Raises: BusyError."""
        client = self._clients.setdefault(waiter.connection, _Client(now))
        client.heard = now
        if client.full:
            self.resend_views(waiter.connection)
        old = client.subscriptions.pop(request.subscription, None)
        if old is not None:
            self._remove(old)
        credit = max(0, min(request.credit, _MAX_CREDIT))
        topics = (*self._topics_of(request.query), token_topic(token))
        subscription = Subscription(waiter, token, request, topics, trust_level, _reads_timeline(request), credit)
        if request.deltas and has_feed(request.query):
            subscription.stream = StreamState()
        self._add(subscription)
        client.subscriptions[request.subscription] = subscription
        self.make_due(subscription)
        return subscription

    def holds(self, watch: Watch) -> bool:
        """Return whether the watch still exists, and was not replaced."""
        if isinstance(watch, BlockedRead):
            return self._blocked.holds(watch.waiter, watch)
        client = self._clients.get(watch.waiter.connection)
        return client is not None and client.subscriptions.get(watch.request.subscription) is watch

    def subscriptions_of(self, connection: bytes) -> Collection[Subscription]:
        """Return a connection's subscriptions. Those in the backlog are woken first, so that they
        are `dirty`."""
        if (client := self._clients.get(connection)) is None:
            return ()
        for subscription in client.subscriptions.values() if self._backlog else ():
            if subscription in self._backlog:
                self.wake(subscription)
        return client.subscriptions.values()

    def unsubscribe(self, connection: bytes, number: int) -> None:
        client = self._clients.get(connection)
        subscription = client.subscriptions.pop(number, None) if client else None
        if subscription is not None:
            self._remove(subscription)

    def credit(self, connection: bytes, number: int, credit: int, now: float) -> None:
        client = self._clients.get(connection)
        subscription = client.subscriptions.get(number) if client else None
        if client is None or subscription is None:
            return
        client.heard = now
        if client.full:  # the buffer has drained for the connection's other subscriptions too
            self.resend_views(connection)
        subscription.credit = min(subscription.credit + max(0, credit), _MAX_CREDIT)
        if subscription.dirty:
            self.make_due(subscription)

    def heard(self, connection: bytes, now: float) -> bool:
        """Record a keepalive, and resend views that did not fit the send buffer. Returns False if
        the client has no subscriptions here."""
        client = self._clients.get(connection)
        if client is None:
            return False
        client.heard = now
        self.resend_views(connection)
        return bool(client.subscriptions)

    def resend_views(self, connection: bytes) -> None:
        """Resend views that did not fit the send buffer."""
        client = self._clients.get(connection)
        if client is None:
            return
        client.full = False
        for subscription in client.subscriptions.values():
            if subscription.dirty and subscription.credit > 0:
                self.make_due(subscription)

    def mark_send_buffer_full(self, connection: bytes) -> None:
        if client := self._clients.get(connection):
            client.full = True

    def may_send(self, connection: bytes) -> bool:
        client = self._clients.get(connection)
        return client is not None and not client.full

    def end(self, watch: Watch) -> None:
        """Remove a watch that is answered or has failed."""
        if isinstance(watch, Subscription):
            self.unsubscribe(watch.waiter.connection, watch.request.subscription)
        else:
            self.cancel(watch.waiter.connection, watch.waiter.request)

    def cancel(self, connection: bytes, request: int) -> None:
        """Remove a blocking read, if there is one."""
        if (blocked := self._blocked.remove(connection, request)) is not None:
            self._remove(blocked)

    def suspect_connections(self, now: float) -> set[bytes]:
        """Return the connections that may be lost: with blocking reads, or without a keepalive."""
        silent = (connection for connection, client in self._clients.items() if now - client.heard > _SILENT_S)
        return {*self._blocked.connections, *silent}

    def gone(self, connection: bytes) -> None:
        """Remove everything that belongs to a connection which was lost."""
        self.forget(connection)
        for blocked in self._blocked.remove_all(connection):
            self._remove(blocked)

    def forget(self, connection: bytes) -> None:
        """Remove the subscriptions of a silent client. Its next keepalive fails."""
        client = self._clients.pop(connection, None)
        for subscription in client.subscriptions.values() if client else ():
            self._remove(subscription)

    def _add(self, watch: Watch) -> None:
        self.quota.admit(_caller(watch), watch.waiter.size, trusted=watch.trust_level == "management")
        self._all[watch] = None
        for topic in watch.topics:
            if topic[0] == KV_PREFIX and not self._is_watched(topic):
                self._prefixes.add(Selector(topic[1], True), topic)
            self._table_of(watch, topic).setdefault(topic, {})[watch] = None

    def _remove(self, watch: Watch) -> None:
        self.quota.finish(_caller(watch), watch.waiter.size)
        self.due.discard(watch)
        if isinstance(watch, Subscription):
            self.throttled.discard(watch)
            self._parked.get(owner_of(watch), {}).pop(watch, None)
        else:
            del self._timeouts[int(watch.until)][watch]
            if not self._timeouts[int(watch.until)]:
                del self._timeouts[int(watch.until)]
        self._later.pop(watch, None)
        self._backlog.pop(watch, None)
        del self._all[watch]
        for topic in watch.topics:
            table = self._table_of(watch, topic)
            table[topic].pop(watch, None)
            if not table[topic]:
                del table[topic]
            if topic[0] == KV_PREFIX and not self._is_watched(topic):
                self._prefixes.remove(Selector(topic[1], True), topic)

    def _is_watched(self, topic: Topic) -> bool:
        return topic in self._by_topic or topic in self._timeline_by_topic

    def _table_of(self, watch: Watch, topic: Topic) -> dict[Topic, dict[Watch, None]]:
        return self._timeline_by_topic if watch.is_timeline and topic[0] != TOKEN else self._by_topic

    # --- waking -------------------------------------------------------------------------------------------------------

    def changed(self, topics: Collection[Topic]) -> None:
        """Wake the watches of changed topics, or all watches if all tokens or the shard map
        changed."""
        if not self.quota.taken:
            return
        if ALL_TOKENS in topics or ("groups",) in topics:
            self.wake_all()
            return
        watched = self._watched(topics)
        # Sorted, so that a simulation does not depend on the hash seed.
        self._wake_groups(self._by_topic[topic] for topic in sorted(self._by_topic.keys() & watched))
        for topic in sorted(self._timeline_by_topic.keys() & watched) if self._timeline_by_topic else ():
            self._later.update(self._timeline_by_topic[topic])

    def _watched(self, topics: Collection[Topic]) -> Collection[Topic]:
        """Return the topics whose watches these changes may concern."""
        if len(topics) > _MANY_TOPICS:
            changed = topics if isinstance(topics, set) else set(topics)
            watched = (*self._by_topic, *self._timeline_by_topic)
            return [topic for topic in watched if topic[0] == KV_PREFIX or topic in changed]
        if not self._prefixes.has_prefixes:
            return topics
        return [*topics, *self._prefixes.find_by_prefix([topic[1] for topic in topics if topic[0] == KV])]

    def wake_all(self) -> None:
        self._wake_groups((self._all,))

    def wake_blocked(self) -> None:
        """Wake all blocking reads after leadership is lost, so that they are redirected."""
        self._wake_groups((dict.fromkeys(self._blocked),))

    def _wake_groups(self, groups: Iterable[dict[Watch, None]]) -> None:
        """Wake the groups that fit one slice, and add the others to the backlog. So a small group
        does not wait for a large one."""
        room = MAX_WOKEN
        for watches in groups:
            if len(watches) > room:
                self._backlog.update(watches)
                continue
            room -= len(watches)
            for watch in watches:
                self.wake(watch)
        if not self.due.owners:
            self._wake_backlog()

    def _wake_backlog(self) -> None:
        """Wake a slice of the backlog. Even subscriptions without credit become due, because the
        loop continues without waiting only while a watch is due."""
        for watch in list(islice(self._backlog, MAX_WOKEN)):
            self.wake(watch)
            self.make_due(watch)

    def make_due(self, watch: Watch) -> None:
        self.due.push(watch, owner_of(watch))

    def throttle(self, subscription: Subscription) -> None:
        self.throttled.push(subscription, owner_of(subscription))

    def park(self, subscription: Subscription) -> bool:
        """Let a subscription wait for the task of its owner. Return True if there is none yet: the
        caller must then start one, and `unpark` the owner when it ends."""
        owner = owner_of(subscription)
        is_first = owner not in self._parked
        self._parked.setdefault(owner, {})[subscription] = None
        return is_first

    def is_parked(self, subscription: Subscription) -> bool:
        return bool(self._parked) and subscription in self._parked.get(owner_of(subscription), ())

    def unpark(self, owner: Owner) -> None:
        self._wake_groups((dict.fromkeys(self._parked.pop(owner)),))

    def wake(self, watch: Watch) -> None:
        """Make a watch due, unless it is a subscription without credit."""
        self._backlog.pop(watch, None)
        if isinstance(watch, Subscription):
            if watch.is_settled:
                watch.is_settled = False
                watch.current_at = self._timeline_woken_through if watch.is_timeline else self._woken_through
            watch.dirty = True
            if watch.credit <= 0:
                return
        self.make_due(watch)

    def state_is_current(self, current_at: float | None) -> None:
        """Record that `changed` has had all changes that were committed before this time."""
        if not self._backlog:
            self._woken_through = current_at
            if not self._later:
                self._timeline_woken_through = current_at

    def tick(self, now: float) -> None:
        """Wake blocking reads that have timed out, and expire the subscriptions of idle clients."""
        for second in [second for second in self._timeouts if second <= now]:
            for blocked in self._timeouts[second]:
                if blocked.until <= now:
                    self.make_due(blocked)
        if self._later and self._later_at <= now:
            later, self._later = self._later, {}
            self._later_at = now + _TIMELINE_INTERVAL_S
            self._wake_groups((later,))
        self._wake_backlog()
        if now >= self._idle_scan_at:
            for connection in [c for c, client in self._clients.items() if now - client.heard > self.idle]:
                self.forget(connection)
            self._idle_scan_at = now + len(self._clients) * _IDLE_SCAN_S_PER_CLIENT

    def take_due(self, limit: int, clock: Callable[[], float] = float) -> Iterator[Watch]:
        """Yield the next watches to evaluate. Those that the caller doesn't take stay due."""
        self._wake_backlog()
        return self.due.serve(clock, limit)


def _reads_timeline(request: Read | Subscribe) -> bool:
    return isinstance(request.query, ListTimeline | ListVersions)


def owner_of(watch: Watch) -> Owner:
    return "" if watch.trust_level == "unauthenticated" else watch.token, watch.waiter.connection


def _caller(watch: Watch) -> Caller:
    return caller_of(watch.waiter, watch.token, watch.trust_level)
