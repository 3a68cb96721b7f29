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

A closed feed never reopens. Its listeners fall back to the servers, and may then open a new one.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from coordd.client.routing import cluster_of
from coordd.errors import BusyError, CoorddError, NoLeaderError, NotLeaderError, RequestError, TimedOutError
from coordd.messages.client import Read, ReadResult, ReplyBody, View
from coordd.messages.key_bytes import ByteRange, byte_range, bytes_of, ordered_part
from coordd.messages.key_index import KeyIndex, Selector, selector_of
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KeyChange, KeyDelta, ListKvEvents, prefix_end
from coordd.messages.stream import Delta
from coordd.types import Index
from coordd_agent.cluster.client import StreamClient
from coordd_agent.future import Future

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
_MAX_REFUSALS = 1024
_MAX_BOUND_LENGTH = 4096
_TRANSIENT = (BusyError, NoLeaderError, NotLeaderError, TimedOutError)


class KeyRange(NamedTuple):
    """A key or a range, as in `messages/keyspace.py`."""

    key: str
    end: str | None

    @classmethod
    def of_prefix(cls, prefix: str) -> "KeyRange":
        return cls(prefix, prefix_end(prefix))

    def to_bytes(self) -> ByteRange:
        if self.end is None:
            return ByteRange(bytes_of(self.key), bytes_of(self.key) + b"\0")
        return byte_range(self.key, self.end)


class Listener(Protocol):
    def changed(self, changes: Sequence[KeyChange]) -> None:
        """Handle the writes of one delta to the listener's range."""

    def feed_closed(self) -> None: ...


class Refusals:
    """A bounded set of things that are not to be tried again for a while."""

    def __init__(self) -> None:
        self._until: OrderedDict[object, float] = OrderedDict()

    def __contains__(self, item: object) -> bool:
        return item in self._until and time.monotonic() < self._until[item]

    def add(self, item: object, seconds: float) -> None:
        self._until.pop(item, None)
        self._until[item] = time.monotonic() + seconds
        if len(self._until) > _MAX_REFUSALS:
            self._until.popitem(last=False)


class Feed:
    def __init__(
        self,
        cluster: StreamClient,
        token: str,
        keys: KeyRange,
        previous: bool,
        on_close: Callable[["Feed", float], None],
    ) -> None:
        """`on_close` also gets the seconds for which the range should not be tried again."""
        self.token, self.keys, self.previous = token, keys, previous
        self.bounds = keys.to_bytes()
        self.state: KeyDelta | None = None
        """The last delta without its changes, or None before the first sync. Its index is the position."""
        self.group = 0
        """The Raft group that stores the keys (`client.routing.cluster_of`)."""
        self.is_closed = False
        self.is_healthy = False
        """Whether the feed is open and its last sync has succeeded."""
        self.synced_at = 0.0
        self._cluster, self._on_close = cluster, on_close
        self._query = ListKvEvents(*keys, AFTER_ALL_REVISIONS, previous=previous, after_index=AFTER_ALL_REVISIONS)
        self._listeners: dict[Listener, tuple[Selector, ByteRange]] = {}
        self._index: KeyIndex[Listener] = KeyIndex()
        self._pushed_early: Index = 0
        """The index of the last push that arrived before the reply to the first sync."""
        self._sent: Future[bool] | None = None
        self._next: Future[bool] | None = None
        self._unsubscribe: Callable[[], None] | None = None
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.started = self.sync()
        """The result of the first sync. The feed closes if it fails."""

    def add(self, listener: Listener, keys: KeyRange) -> None:
        selector = selector_of(*keys)
        self._listeners[listener] = selector, keys.to_bytes()
        self._index.add(selector, listener)

    def remove(self, listener: Listener) -> None:
        """Remove a listener. The feed closes with its last one."""
        if (entry := self._listeners.pop(listener, None)) is not None:
            self._index.remove(entry[0], listener)
            if not self._listeners:
                self._close()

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
            self._sent, self._next = self._next, None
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
            self._close(SYNC_S)
            self._on_reply(position, error)

    def _on_reply(self, position: Index, reply: ReplyBody | CoorddError) -> None:
        if self.is_closed:
            pass
        elif type(reply) is ReadResult and type(delta := reply.value) is KeyDelta:
            if self.state is None:
                self.state, self.group = delta, cluster_of(reply.index)
                if delta.index < self._pushed_early:
                    self.sync()
            if delta.index < position or not self._apply(delta):
                self._close()
            elif delta.more:
                self._send()
                return
            else:
                self.synced_at = time.monotonic()
                self._finish(True)
                return
        elif isinstance(reply, _TRANSIENT) or (isinstance(reply, CoorddError) and not isinstance(reply, RequestError)):
            if self.state is None:
                self._close(SYNC_S)
        else:  # denied, in several Raft groups, or the reply of an older server
            self._close(REFUSED_S)
        self._finish(False)

    def _finish(self, succeeded: bool) -> None:
        sent, self._sent = self._sent, None
        self.is_healthy = succeeded and not self.is_closed
        if not self.is_closed and (self._timer is None or not succeeded):
            self._set_timer(IDLE_SYNC_S if succeeded else SYNC_S)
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

    def _on_push(self, message: Delta | View | CoorddError) -> None:
        if isinstance(message, CoorddError) or type(message.value) is not KeyDelta:
            self._close(REFUSED_S)
        elif self.state is None:
            self._pushed_early = message.value.index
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
        self.state = replace(delta, changes=()) if delta.changes else delta
        batches: dict[Listener, list[KeyChange]] = {}
        for change in delta.changes:
            if change.revision > state.index:
                key = bytes_of(change.pair.key)
                for listener in self._index.find(change.pair.key):
                    if self._listeners[listener][1].has(key):
                        batches.setdefault(listener, []).append(change)
        for listener, changes in batches.items():
            if listener in self._listeners:
                listener.changed(changes)
        return True

    def _close(self, refused_s: float = 0.0) -> None:
        if self.is_closed:
            return
        self.is_closed, self.is_healthy = True, False
        if self._timer is not None:
            self._timer.cancel()
        if self._unsubscribe is not None:
            self._unsubscribe()
        self._on_close(self, refused_s)
        listeners, self._listeners, self._index = self._listeners, {}, KeyIndex()
        for listener in listeners:
            listener.feed_closed()


class Feeds:
    """All feeds of an agent."""

    def __init__(self, cluster: StreamClient) -> None:
        self._cluster = cluster
        self._by_token: dict[str, list[Feed]] = {}
        self._count = 0
        self._refusals = Refusals()

    def __len__(self) -> int:
        return self._count

    def open(self, token: str, keys: KeyRange, *, previous: bool = False) -> Feed | None:
        """Return a feed that covers the range, or None at a limit or after a recent refusal. The
        caller must add a listener at once."""
        if max(len(keys.key), len(keys.end or ""), len(token)) > _MAX_BOUND_LENGTH:
            return None
        feeds, bounds = self._by_token.get(token, []), keys.to_bytes()
        for feed in feeds:
            if feed.previous >= previous and feed.bounds.holds(bounds):
                return feed
        if self._count >= MAX_FEEDS or len(feeds) >= MAX_FEEDS_PER_TOKEN:
            return None
        for candidate in _candidates(keys, feeds):
            if (token, candidate) not in self._refusals:
                feed = Feed(self._cluster, token, candidate, previous, self._on_close)
                self._by_token.setdefault(token, []).append(feed)
                self._count += 1
                return feed
        return None

    def _on_close(self, feed: Feed, refused_s: float) -> None:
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
