"""Subscriptions to the writes of key ranges, shared by etcd's watches and by replicas.

A *feed* follows one range with one token. The leader pushes a `KeyDelta` after each write, and the
feed hands every write once, in order, to the listeners whose range has the key.

The same query, sent as a linearizable read, is the feed's *sync*: the reply authorizes the token
and has the writes that were not pushed yet. So one sync serves as the read index of all reads that
arrived before it was sent, repairs a gap between pushes, and resumes after a reconnect:

    position 40   push (40, 47]    apply                   position 47
                  push (52, 60]    a gap: sync from 47
                  sync (47, 61]    apply                   position 61
                  sync (90, 90]    the leader no longer has (61, 90]: the feed closes

If the leader is unreachable, the subscription moves to a follower, and syncs fail. A feed with a gap
then closes, and a new feed starts at the follower's last push. It is not healthy, so it serves watches
but no reads.

A closed feed never reopens. Its listeners fall back to the servers, and may then open a new one.

A feed may cover more than its listeners need. It closes when the writes that it discards cost more
than a subscription for each listener would, and its range is then followed only on request.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from coordd.backoff import RetryPolicy
from coordd.client.protocol.routing import cluster_of
from coordd.errors import CoorddError
from coordd.lru import LruCache
from coordd.messages.client import Read, ReadResult, ReplyBody, View
from coordd.messages.key_bytes import ByteRange, byte_range, bytes_of, ordered_part
from coordd.messages.key_index import KeyIndex, Selector, selector_of
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KeyChange, KeyDelta, ListKvEvents, prefix_end
from coordd.messages.stream import Delta
from coordd.types import Index
from coordd_agent.cluster_client import StreamClient
from coordd_agent.runtime.future import Future

log = logging.getLogger(__name__)

MAX_FEEDS, MAX_FEEDS_PER_TOKEN = 1024, 256
"""Feeds share the connection's limit of subscriptions with DNS and blocking queries."""
WIDEN_FROM = 32
"""A token with this many feeds follows a common prefix instead of yet another range."""
SYNC_S = 1.0
"""Timeout of a sync. Its readers then ask the servers themselves."""
IDLE_SYNC_S = 30.0
"""A feed syncs at least this often, so that the revision of a quiet range stays recent."""
REFUSED_S = 30.0
"""How long a range is not tried again after the servers have refused it."""
LINGER_S = 5.0
"""How long a feed stays open after its last watch, so that the next one can start without a server."""
WATCHDOG_S = 10.0
"""How long a write that a sync has brought may be missing from the subscription."""
MAX_DISCARDED_BYTES, MAX_DISCARDED_BYTES_PER_LISTENER = 64 * 1024, 8 * 1024
"""Their sum limits the writes without a listener within `_DISCARD_WINDOW_S`."""
WASTEFUL_S = 300.0
"""How long a range that has exceeded that limit does not serve narrower ranges."""
MAX_COPIES = 50_000
"""A feed closes if overlapping ranges need more copies of one delta's writes. They would block the
event loop, and exceed the memory of the watches' buffers."""
_DISCARD_WINDOW_S = 10.0
_CHANGE_BYTES = 128
"""The cost of a write without its key and values."""
_MAX_REFUSALS = 1024
_MAX_BOUND_LENGTH = 4096


class KeyRange(NamedTuple):
    """A key or a range, as in `messages/keyspace.py`."""

    key: str
    end: str | None

    @classmethod
    def of_prefix(cls, prefix: str) -> KeyRange:
        return cls(prefix, prefix_end(prefix))

    def to_bytes(self) -> ByteRange:
        if self.end is None:
            return ByteRange(bytes_of(self.key), bytes_of(self.key) + b"\0")
        return byte_range(self.key, self.end)


class Listener(Protocol):
    def changed(self, changes: Sequence[KeyChange]) -> None:
        """Handle the writes of one delta to the listener's range. There may be none if the history
        was just disabled."""

    def feed_closed(self) -> None: ...


class Refusals:
    """A bounded set of things that are not to be tried again for a while. It keeps only their hashes,
    because clients choose their size."""

    def __init__(self) -> None:
        self._until = LruCache[int, float](_MAX_REFUSALS)

    def __contains__(self, item: object) -> bool:
        return (until := self._until.entries.get(hash(item))) is not None and time.monotonic() < until

    def add(self, item: object, seconds: float) -> None:
        self._until.put(hash(item), time.monotonic() + seconds)


class Feed:
    def __init__(self, owner: Feeds, cluster: StreamClient, token: str, keys: KeyRange, previous: bool) -> None:
        self.token, self.keys, self.previous = token, keys, previous
        self.bounds = keys.to_bytes()
        self.state: KeyDelta | None = None
        """The last delta without its changes, or None before the first sync. Its index is the position."""
        self.group = 0
        """The Raft group that stores the keys (`client.routing.cluster_of`)."""
        self.is_closed = False
        self.is_healthy = False
        """Whether the feed is open and its last sync has succeeded."""
        self.synced_at = -math.inf
        """When the last successful sync was sent. The listeners have all writes from before then."""
        self._owner, self._cluster = owner, cluster
        self._query = ListKvEvents(*keys, AFTER_ALL_REVISIONS, previous=previous, after_index=AFTER_ALL_REVISIONS)
        self._listeners: dict[Listener, tuple[Selector, ByteRange]] = {}
        self._index: KeyIndex[Listener] = KeyIndex()
        self._pushed: Index = 0
        """The index of the last push."""
        self._early_push: KeyDelta | None = None
        """The last push before the feed had a position, without its changes."""
        self._discarded_bytes, self._discarded_since = 0, time.monotonic()
        self._retry = RetryPolicy()
        self._sent_at = 0.0
        self._sent: Future[bool] | None = None
        self._next: Future[bool] | None = None
        self._unsubscribe: Callable[[], None] | None = None
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._linger: asyncio.TimerHandle | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self.started = self.sync()
        """The result of the first sync. If it fails, the feed closes unless a server has pushed."""

    @property
    def is_idle(self) -> bool:
        return not self._listeners

    def add(self, listener: Listener, keys: KeyRange) -> None:
        if self._linger is not None:
            self._linger.cancel()
        selector = selector_of(*keys)
        self._listeners[listener] = selector, keys.to_bytes()
        self._index.add(selector, listener)

    def remove(self, listener: Listener, *, linger: bool = False) -> None:
        """Remove a listener. The feed closes with its last one, or with `linger` after `LINGER_S`."""
        if (entry := self._listeners.pop(listener, None)) is not None:
            self._index.remove(entry[0], listener)
            if self.is_idle and linger:
                self._linger = self._loop.call_later(LINGER_S, self.close)
            elif self.is_idle:
                self.close()

    def sync(self) -> Future[bool]:
        """Return a future that becomes True once the listeners have every write that was
        acknowledged before this call, and the token was authorized after it."""
        if self._next is None:
            self._next = Future()
            if self._sent is None:
                self._loop.call_soon(self._send_next)
        return self._next

    def _send_next(self) -> None:
        if self._sent is None and self._next is not None:
            self._sent, self._next, self._sent_at = self._next, None, time.monotonic()
            self._send()

    def _send(self) -> None:
        if self.is_closed:
            self._finish(False)
            return
        position = self.state.index if self.state else 0
        read = Read(replace(self._query, after_index=position or AFTER_ALL_REVISIONS))
        try:
            self._cluster.post(read, partial(self._on_reply, position), token=self.token, timeout=SYNC_S)
            if self._unsubscribe is None:
                self._unsubscribe = self._cluster.listen(self._query, self._on_push, token=self.token)
        except CoorddError as error:
            self.close(SYNC_S)
            self._on_reply(position, error)

    def _on_reply(self, position: Index, reply: ReplyBody | CoorddError) -> None:
        if self.is_closed:
            pass
        elif type(reply) is ReadResult and type(delta := reply.value) is KeyDelta:
            if self.state is None:
                self.state, self.group = delta, cluster_of(reply.index)
                if delta.index < self._pushed:
                    self.sync()
            if delta.index < position or not self._apply(delta):
                self.close()
            elif not self.is_closed:
                self._expect_push(delta)
                if delta.more:
                    self._send()
                else:
                    self.synced_at = self._sent_at
                    self._retry.reset()
                    self._finish(True)
                return
        elif not (isinstance(reply, CoorddError) and reply.retryable):
            self.close(REFUSED_S)  # denied, or in several Raft groups
        else:
            if self.state is None and self._early_push is not None and not self._cluster.has_used_groups:
                self.state = self._early_push  # a push does not name its Raft group
            if self.state is None:
                self.close(SYNC_S)
            elif self.state.index < self._pushed:
                self.close()
            else:
                self._set_timer(self._retry.delay_after(reply))
        self._finish(False)

    def _finish(self, succeeded: bool) -> None:
        sent, self._sent = self._sent, None
        self.is_healthy = succeeded
        if succeeded and self._timer is None:
            self._set_timer(IDLE_SYNC_S)
        self._send_next()
        if sent is not None:
            sent.set_result(succeeded)

    def _set_timer(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.sync()

    def _expect_push(self, synced: KeyDelta) -> None:
        """Start the watchdog if a sync has overtaken the subscription. Identical puts wake no subscription."""
        if self._watchdog is None and synced.changes:
            revision = max((change.revision for change in synced.changes if not change.is_identical), default=0)
            if revision > self._pushed:
                self._watchdog = self._loop.call_later(WATCHDOG_S, self._check_pushed, revision)

    def _check_pushed(self, revision: Index) -> None:
        self._watchdog = None
        if self._pushed >= revision or not self.is_healthy or self._unsubscribe is None:
            return
        self._owner.watchdog_restarts += 1
        log.warning("key subscription is stalled; subscribing again", extra={"facts": {"missing_index": revision}})
        self._unsubscribe()
        self._unsubscribe = None
        self.sync()

    def _on_push(self, message: Delta | View | CoorddError) -> None:
        if isinstance(message, CoorddError) or type(message.value) is not KeyDelta:
            self.close(REFUSED_S)
            return
        self._pushed = message.value.index
        if self.state is None:
            self._early_push = replace(message.value, changes=())
        elif not self.is_closed and not self._apply(message.value):
            self.sync()

    def _apply(self, delta: KeyDelta) -> bool:
        """Pass the new writes on, and return True. Return False if the delta does not continue
        from the position."""
        state = self.state
        if state is None or delta.after > state.index or delta.cluster != state.cluster:
            return False
        if delta.index <= state.index:
            return True
        batches: dict[Listener, list[KeyChange]] = {}
        if state.revision and not delta.revision:
            batches = {listener: [] for listener in self._listeners}
        discarded = copies = 0
        for change in delta.changes:
            if change.revision > state.index:
                key, receivers = bytes_of(change.pair.key), 0
                for listener in self._index.find(change.pair.key):
                    if self._listeners[listener][1].has(key):
                        batches.setdefault(listener, []).append(change)
                        receivers += 1
                if not receivers:
                    discarded += _size(change)
                elif (copies := copies + receivers - 1) > MAX_COPIES:
                    self.close()  # at the old position, so the listeners read this delta from the servers
                    return True
        self.state = replace(delta, changes=()) if delta.changes else delta
        for listener, changes in batches.items():
            if listener in self._listeners:
                listener.changed(changes)
        if discarded:
            self._count_discarded(discarded)
        return True

    def _count_discarded(self, size: int) -> None:
        if (now := time.monotonic()) - self._discarded_since > _DISCARD_WINDOW_S:
            self._discarded_bytes, self._discarded_since = 0, now
        self._discarded_bytes += size
        if self._discarded_bytes > MAX_DISCARDED_BYTES + MAX_DISCARDED_BYTES_PER_LISTENER * len(self._listeners):
            self._owner.wasteful.add((self.token, self.keys), WASTEFUL_S)
            self.close()

    def close(self, refused_s: float = 0.0) -> None:
        """Close the feed, and do not follow its range again for `refused_s`."""
        if self.is_closed:
            return
        self.is_closed, self.is_healthy = True, False
        for timer in (self._timer, self._linger, self._watchdog):
            if timer is not None:
                timer.cancel()
        if self._unsubscribe is not None:
            self._unsubscribe()
        self._owner.forget(self, refused_s)
        listeners, self._listeners, self._index = self._listeners, {}, KeyIndex()
        for listener in listeners:
            listener.feed_closed()


def _size(change: KeyChange) -> int:
    previous = len(change.previous.value) if change.previous else 0
    return _CHANGE_BYTES + len(change.pair.key) + len(change.pair.value) + previous


class Feeds:
    """All feeds of an agent."""

    def __init__(self, cluster: StreamClient) -> None:
        self.watchdog_restarts = 0
        self.wasteful = Refusals()
        """The tokens and ranges whose feeds have discarded too many writes."""
        self._cluster = cluster
        self._by_token: dict[str, list[Feed]] = {}
        self._count = 0
        self._refusals = Refusals()

    def __len__(self) -> int:
        return self._count

    @property
    def has_used_groups(self) -> bool:
        return self._cluster.has_used_groups

    def open(self, token: str, keys: KeyRange, *, previous: bool = False) -> Feed | None:
        """Return a feed that covers the range, or None at a limit or after a recent refusal. The
        caller must add a listener at once."""
        if max(len(keys.key), len(keys.end or ""), len(token)) > _MAX_BOUND_LENGTH:
            return None
        feeds, bounds = self._by_token.get(token, []), keys.to_bytes()
        for feed in feeds:
            if feed.previous >= previous and feed.bounds.holds(bounds):
                return feed
        for candidate in _candidates(keys, feeds):
            if (token, candidate) not in self._refusals and (
                candidate == keys or (token, candidate) not in self.wasteful
            ):
                if not self._evict_for_new_feed(feeds):
                    return None
                feed = Feed(self, self._cluster, token, candidate, previous)
                self._by_token.setdefault(token, []).append(feed)
                self._count += 1
                return feed
        return None

    def _evict_for_new_feed(self, own: Sequence[Feed]) -> bool:
        """Return whether a token with these feeds may open another. At a limit, close an idle feed."""
        if len(own) < MAX_FEEDS_PER_TOKEN and self._count < MAX_FEEDS:
            return True
        feeds = own if len(own) >= MAX_FEEDS_PER_TOKEN else chain.from_iterable(self._by_token.values())
        if (idle := next((feed for feed in feeds if feed.is_idle), None)) is not None:
            idle.close()
        return idle is not None

    def forget(self, feed: Feed, refused_s: float) -> None:
        self._count -= 1
        self._by_token[feed.token].remove(feed)
        if not self._by_token[feed.token]:
            del self._by_token[feed.token]
        if refused_s:
            self._refusals.add((feed.token, feed.keys), refused_s)


def _candidates(keys: KeyRange, feeds: Sequence[Feed]) -> Iterator[KeyRange]:
    """Yield the ranges to follow for `keys`, the best first. With many feeds, that is the longest
    prefix that `keys` shares with a good part of them, so their number grows only logarithmically."""
    if len(feeds) >= WIDEN_FROM:
        own = ordered_part(selector_of(*keys).text)
        shared = sorted(_common_length(own, feed.keys.key) for feed in feeds)
        yield KeyRange.of_prefix(own[: shared[-WIDEN_FROM // 2]])
    yield keys


def _common_length(first: str, second: str) -> int:
    """Return the length of the prefix that two strings share."""
    length = min(len(first), len(second))
    return next((position for position in range(length) if first[position] != second[position]), length)
