"""Recent events of the watched key ranges, which the change stream delivers (`views/feeds.py`).

Watches with the same token and range share one buffer, and buffers share each event's encoding. A
watch stores only its position. If it is behind its buffer, or has none, it reads the history
(`pages.py`). So a slow client holds no memory here.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import TypeAlias

from msgspec.structs import replace

from coordd.messages.client import Read
from coordd.messages.keyspace import KeyChange, KeyDelta, KvEvents, ListKvEvents
from coordd.types import Index
from coordd_agent.etcd.pages import Event, Page, encode_event
from coordd_agent.runtime.future import Future
from coordd_agent.runtime.pacer import Pacer
from coordd_agent.views.feeds import Feed, Feeds, KeyRange

MAX_BYTES = 8 << 20
"""Memory for the events of all buffers."""
KEEP_S = 5.0
PAGE_BYTES = 1 << 20
_RECENT_S = 1.0
"""A progress notification needs no sync of its own if the feed has had one within this time."""
_EVENT_BYTES = 200
"""Memory of an event without its encoding."""
_DELIVERY_ITERATIONS = 3
"""Loop iterations that an event needs at most from its buffer to the client's connection."""

_Name: TypeAlias = tuple[str, KeyRange, bool]
"""The token, the range, and whether events have previous values."""


class EventBuffer:
    def __init__(self, owner: EventBuffers, name: _Name, feed: Feed) -> None:
        self.name, self.feed = name, feed
        self.events: deque[Event] = deque()
        self.floor: Index | None = None
        """All events after this revision are in `events`. None until the feed has started."""
        self.users = 0
        self.waiters: dict[EventReader, Callable[[], None]] = {}
        self._owner = owner
        self._last_page: tuple[Index, KeyDelta, Page] | None = None
        """The last result of `page_after`, with its argument and the feed's state. Watches that are up to
        date all ask for the same page."""
        feed.add(self, name[1])
        feed.started.then(self._on_started)

    def _on_started(self, _: bool) -> None:
        if (state := self.feed.state) is not None:
            self.floor = state.revision or state.index

    @property
    def is_live(self) -> bool:
        """Whether new events will arrive. Without the history, keys have no revisions to report."""
        return not self.feed.is_closed and self.feed.state is not None and self.feed.state.revision > 0

    def changed(self, changes: Sequence[KeyChange]) -> None:
        events, self._last_page = self._owner.encode(changes, self.name[2]), None
        if events or not self.is_live:
            self._wake()
        if events:
            self._owner.append(self, events)

    def feed_closed(self) -> None:
        self._owner.forget(self)
        self._wake()

    def _wake(self) -> None:
        if self.waiters:
            waiters, self.waiters = self.waiters, {}
            self._owner.pacer.wake(waiters.values())

    def evict(self) -> Event:
        """Remove the oldest event, and return it."""
        event = self.events.popleft()
        self.floor, self._last_page = event.revision, None
        return event

    def page_after(self, revision: Index) -> Page | None:
        """Return the next events after a revision, or None if the buffer does not reach back to it.
        A page ends with a whole revision. A closed feed still has its events up to the end."""
        state = self.feed.state
        if state is None or not state.revision or self.floor is None or revision < self.floor:
            return None
        if (last := self._last_page) is not None and last[0] == revision and last[1] is state:
            return last[2]
        events = list(takewhile(lambda event: event.revision > revision, reversed(self.events)))[::-1]
        size, end = 0, state.revision
        for count, event in enumerate(events):
            if size >= PAGE_BYTES and event.revision > events[count - 1].revision:
                events, end = events[:count], events[count - 1].revision
                break
            size += len(event.encoded)
        page = Page(KvEvents((), end, more=end < state.revision, cluster=state.cluster), tuple(events), self.feed.group)
        self._last_page = revision, state, page
        return page


class EventBuffers:
    def __init__(self, feeds: Feeds | None) -> None:
        """Without `feeds`, all watches read the history."""
        self.pacer = Pacer()
        self._feeds = feeds
        self._encoded: dict[tuple[int, bool], tuple[KeyChange, Event]] = {}
        """This loop iteration's events by the `id` of their change, which the entry keeps alive."""
        self._buffers: dict[_Name, EventBuffer] = {}
        self._order: deque[tuple[float, EventBuffer]] = deque()
        """The arrival time and the buffer of each event, oldest first."""
        self._bytes = 0
        self._is_expiry_due = False
        self.delivered: Future[None] | None = None
        """While events are on their way to clients, a future for their arrival. Responses to writes
        wait for it: as with etcd, a client sees the event of its write first. They don't wait for
        the watches that the pacer defers."""
        self._delivered_state: KeyDelta | None = None
        """The delta of `delivered`, which all of its buffers share."""

    def acquire(self, token: str, query: ListKvEvents) -> EventBuffer | None:
        """Return the buffer for a watch, or None if there can be none now. Call `release` later."""
        name = token, KeyRange(query.key, query.end), query.previous
        if (buffer := self._buffers.get(name)) is None:
            if self._feeds is None or (feed := self._feeds.open(token, name[1], previous=query.previous)) is None:
                return None
            buffer = self._buffers[name] = EventBuffer(self, name, feed)
        buffer.users += 1
        return buffer

    def release(self, buffer: EventBuffer) -> None:
        buffer.users -= 1
        if not buffer.users:
            self.forget(buffer)
            buffer.feed.remove(buffer, linger=True)

    def forget(self, buffer: EventBuffer) -> None:
        if self._buffers.get(buffer.name) is buffer:
            del self._buffers[buffer.name]

    def encode(self, changes: Sequence[KeyChange], with_previous: bool) -> list[Event]:
        """Return the events of the changes. Buffers with overlapping ranges share them."""
        events = []
        for change in changes:
            if change.is_identical:
                continue
            if (entry := self._encoded.get(key := (id(change), with_previous))) is None:
                if not self._encoded:
                    asyncio.get_running_loop().call_soon(self._encoded.clear)
                visible = change if with_previous or change.previous is None else replace(change, previous=None)
                entry = self._encoded[key] = change, encode_event(visible)
            events.append(entry[1])
        return events

    def append(self, buffer: EventBuffer, events: Sequence[Event]) -> None:
        entry = time.monotonic(), buffer
        for event in events:
            buffer.events.append(event)
            self._order.append(entry)
            self._bytes += _EVENT_BYTES + len(event.encoded)
        while self._bytes > MAX_BYTES:
            self._evict()
        if not self._is_expiry_due:
            self._is_expiry_due = True
            asyncio.get_running_loop().call_later(KEEP_S, self._expire)
        if self._delivered_state is not buffer.feed.state:
            self.delivered, self._delivered_state = Future(), buffer.feed.state
            asyncio.get_running_loop().call_soon(self._count_down, self.delivered, _DELIVERY_ITERATIONS)

    def _count_down(self, delivered: Future[None], iterations: int) -> None:
        if iterations > 1:
            asyncio.get_running_loop().call_soon(self._count_down, delivered, iterations - 1)
            return
        if self.delivered is delivered:
            self.delivered = None
        delivered.set_result(None)

    def _evict(self) -> None:
        _, buffer = self._order.popleft()
        self._bytes -= _EVENT_BYTES + len(buffer.evict().encoded)

    def _expire(self) -> None:
        too_old = time.monotonic() - KEEP_S
        while self._order and self._order[0][0] <= too_old:
            self._evict()
        self._is_expiry_due = bool(self._order)
        if self._order:
            asyncio.get_running_loop().call_later(KEEP_S, self._expire)


class EventReader:
    """Reads one watch's events from its buffer, or else from the history. It must be closed."""

    def __init__(
        self, buffers: EventBuffers, token: str, query: ListKvEvents, history: Callable[[Read], Awaitable[Page]]
    ) -> None:
        self._buffers, self._token, self._query, self._history = buffers, token, query, history
        self.buffer = buffers.acquire(token, query)
        self.skips_buffer = False
        """Whether the next page must come from the history."""

    def close(self) -> None:
        if self.buffer is not None:
            self.buffer.waiters.pop(self, None)
            self._buffers.release(self.buffer)
            self.buffer = None

    async def start(self) -> None:
        """Wait until the buffer receives events, or it is clear that there can be none now."""
        while self.buffer is not None:
            await self.buffer.feed.started
            if not self.buffer.feed.is_closed:
                return
            self._reopen()

    async def sync(self) -> None:
        """Let the leader confirm the buffer's feed, or start another feed if that one closes."""
        if self.buffer is not None and self.buffer.feed.state is not None:
            await self.buffer.feed.sync()
        await self.start()

    def _reopen(self) -> None:
        self.close()
        self.buffer = self._buffers.acquire(self._token, self._query)

    def peek(self, revision: Index) -> Page | None:
        """Return the next events after a revision, or None if only the history has them."""
        return None if self.buffer is None else self.buffer.page_after(revision)

    def try_wait(self, callback: Callable[[], None]) -> bool:
        """Have `callback` called once, after the next event or the end of the feed. Return False if the
        buffer gets no more events."""
        if (buffer := self.buffer) is None or not buffer.is_live:
            return False
        buffer.waiters[self] = callback
        return True

    def wake(self) -> None:
        """End the wait of `try_wait` early, if there is one."""
        if self.buffer is not None and (callback := self.buffer.waiters.pop(self, None)) is not None:
            self._buffers.pacer.wake((callback,))

    async def next_page(self, read: Read, *, confirm: bool) -> Page | None:
        """Answer a read of events with the help of the servers. Only a read of the history blocks.

        If the buffer is live and has no new events, return None. With `confirm`, return an empty page
        instead if the leader confirms the buffer's feed. Raises: CoorddError.
        """
        query = read.query
        assert isinstance(query, ListKvEvents)
        if self.skips_buffer:
            first_page, self.skips_buffer = await self._history(Read(replace(query, rebuild=True))), False
            return first_page
        page = None if query.place else self.peek(query.revision)
        if page is not None and page.events:
            return page
        if self.buffer is None or self.buffer.feed.is_closed:
            if page is not None and page.changes.revision > query.revision:
                return page
            self._reopen()
            page = None
        if self.buffer is not None and self.buffer.feed.state is None:
            await self._buffers.pacer.wait(self.buffer.feed.started)
            await self.start()
        if (buffer := self.buffer) is None or not buffer.is_live:
            return await self._history(read)
        if page is None:
            return await self._history(Read(query))
        if not confirm:
            return None
        if time.monotonic() - buffer.feed.synced_at < min(_RECENT_S, read.wait_ms / 1000):
            return page
        return self.peek(query.revision) if await self._buffers.pacer.wait(buffer.feed.sync()) else None
