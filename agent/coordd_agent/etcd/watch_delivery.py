"""Delivers the events of one etcd watch.

A watch stores only its position. It reads the changes after that position, sends them, and reads
again once the client has consumed them. So a slow client delays only its own stream. Recent changes
are pushed by the leader (`event_buffers.py`), and older ones come from the history (`pages.py`).

One synchronous step delivers all events (`Watch._step`). It writes a small response straight to
the connection if the client's window allows, and queues any other. A watch has a task only while it
asks the servers.
"""

import asyncio
import contextlib
import math
import time
from bisect import bisect_right
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Protocol

from msgspec.structs import replace

from coordd.client.protocol.routing import cluster_of
from coordd.client.request_types import expect
from coordd.errors import CompactedError, CoorddError
from coordd.messages.client import Consistency, Read, ReadResult
from coordd.messages.keyspace import KvEvents, ListKvEvents
from coordd.quotas import Held
from coordd.types import Index
from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.event_buffers import EventReader
from coordd_agent.etcd.pages import Event, Page, without_transient_puts
from coordd_agent.runtime.future import Future
from coordd_agent.runtime.pacer import Pacer

WAIT_MS = 30_000
FRAGMENT_BYTES = 1536 * 1024
_CONFIRM_RETRY_S = 1.0
"""How long a progress notification waits after the leader has failed to confirm the feed."""
_REVISION = attrgetter("revision")
_FRAGMENT = wire.WatchResponse(fragment=True).SerializeToString()


class _Cursor:
    """The position of a reader in the changes of one cluster."""

    def __init__(self, query: ListKvEvents, group: int | None = None, cluster_id: str = "") -> None:
        """Start at the query's position. Without `group` and `cluster_id`, the first page determines them."""
        self.revision, self.place = query.revision, query.place
        self._query, self._group, self._cluster_id = query, group, cluster_id
        self._index = query.revision or 1

    def next_read(self, wait_ms: int) -> Read:
        return Read(replace(self._query, revision=self.revision, place=self.place), index=self._index, wait_ms=wait_ms)

    def move_past(self, page: Page) -> None:
        """Raises: CompactedError if the page is from another cluster, whose revisions are unrelated."""
        changes = page.changes
        if self._group not in (None, page.cluster) or changes.is_of_another(self._cluster_id):
            raise CompactedError("the keys are in another cluster now", str(changes.revision))
        self._group, self._cluster_id = page.cluster, changes.cluster or self._cluster_id
        # Never move backwards: the watch may start at a future revision, or the server may lag.
        if changes.revision >= self.revision:
            self.revision, self.place = changes.revision, changes.place
        self._index = 0 if changes.more else changes.revision or 1


async def follow(caller: Caller, query: ListKvEvents) -> AsyncGenerator[Page]:
    """Yield every page of changes after the query's position, from the history.

    An empty page reports the cluster's revision at least every `WAIT_MS`. Transient errors do not
    stop the iteration. Raises: CompactedError, including when the keys move to another cluster with
    unrelated revisions; any other permanent CoorddError.
    """
    cursor = _Cursor(query)
    while True:
        page = await caller.retry(partial(caller.next_page, cursor.next_read(WAIT_MS)))
        caller.cluster.observe_events(page.cluster, page.changes)
        cursor.move_past(page)
        yield page


class Timeline:
    """A stream's progress in the revisions of one cluster. Each Raft group has its own
    revisions."""

    def __init__(self, group: int, cluster_id: str) -> None:
        self.group = group
        self.cluster_id = cluster_id
        self.sent: Index = 0
        """The highest revision in any response."""
        self.barrier: Index | None = None
        """While this is set, no response may name a higher revision."""
        self.lifted: Future[bool] = Future()
        """Completes when the current barrier is lifted. The next one may be set before a waiter runs."""

    def includes(self, result: ReadResult) -> bool:
        """Return whether a page of events comes from this cluster."""
        return self.is_source(cluster_of(result.index), expect(result.value, KvEvents))

    def is_source(self, group: int, page: KvEvents) -> bool:
        return group == self.group and not page.is_of_another(self.cluster_id)

    @contextlib.contextmanager
    def barrier_at(self, revision: Index) -> Iterator[None]:
        self.barrier, self.lifted = revision, Future()
        try:
            yield
        finally:
            self.barrier = None
            self.lifted.set_result(True)

    async def wait_for_no_barrier(self) -> None:
        while self.barrier is not None:
            await self.lifted


class Stream(Protocol):
    """What a watch needs of its `WatchStream`."""

    caller: Caller
    pacer: Pacer
    is_closed: bool

    def has(self, watch: Watch) -> bool: ...

    def release(self, watch: Watch) -> None: ...

    def try_send(self, head: bytes, events: Sequence[Event]) -> bool: ...

    def enqueue(self, responses: Iterable[Message]) -> asyncio.Future[None]: ...

    async def run(self, work: Callable[[], Awaitable[None]]) -> None: ...

    async def fail(self, watch: Watch, error: CoorddError) -> None: ...

    async def try_read(self, watch: Watch, query: ListKvEvents, consistency: Consistency) -> ReadResult | None: ...


class Watch:
    """Sends the events of one range. Between two calls of `_step`, it waits for exactly one of these, which
    calls `_step` again: its buffer, its task that asks the servers, the stream's queue, or a barrier."""

    def __init__(
        self,
        stream: Stream,
        watch_id: int,
        request: Message,
        query: ListKvEvents,
        timeline: Timeline,
        reader: EventReader,
        held: Held,
    ) -> None:
        """Watch from the query's position. Close `reader` and release `held` at the end."""
        self._held = held
        self.reader = reader
        self.watch_id = watch_id
        self._encoded_id = wire.WatchResponse(watch_id=watch_id).SerializeToString()
        self.query = query
        self.timeline = timeline
        self.position = query.revision
        """The revision up to which all events are queued for the client."""
        self._stream = stream
        self._replays = reader.skips_buffer
        self.request = request
        self._filters = frozenset(request.filters)
        self._cursor = _Cursor(query, timeline.group, timeline.cluster_id)
        self._compacted: Index | None = None
        """The compacted revision as of the first page. Later compactions don't affect the watch."""
        self._pending: list[Event] = []
        """The events that were read, but not sent."""
        self._complete = self.position
        """The revision up to which all events were read."""
        self._progress_s = stream.caller.cluster.progress_s if request.progress_notify else math.inf
        self._progress_at = time.monotonic() + self._progress_s
        """When a progress notification is due. It also needs a recent page."""
        self._confirm_at = self._progress_at
        """When an idle watch asks the servers for that page."""
        self._must_notify = False
        self._advanced = asyncio.Event()
        self._is_cancelled = False
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        asyncio.get_running_loop().call_soon(self._step)

    def cancel(self) -> None:
        """Stop permanently, and release all resources."""
        self._is_cancelled = True
        for waiting in (self._task, self._timer):
            if waiting is not None:
                waiting.cancel()
        self._task = self._timer = None  # they refer to this watch, and collecting many cycles blocks the loop
        self._pending.clear()
        self._advanced.set()
        self.reader.close()
        self._held.release(self._held.count)
        self._stream.release(self)

    def _step(self) -> None:
        """Send events until the watch has to wait."""
        if self._is_cancelled or self._stream.is_closed:
            return
        reader, cursor = self.reader, self._cursor
        try:
            if not self._send():
                return
            while not (cursor.place or reader.skips_buffer) and (page := reader.peek(cursor.revision)) is not None:
                if page.events or not self.timeline.is_source(page.cluster, page.changes):
                    self._accept(page)
                    if not self._send():
                        return
                if not page.changes.more:
                    if self._try_wait_for_buffer():
                        return
                    break
            self._start(self._fetch)
        except Exception as error:
            self._start(partial(self._fail, error))

    def _try_wait_for_buffer(self) -> bool:
        """Wait for the next event. Return False if the buffer gets none, or a progress notification is due."""
        if self._timer is None and self._confirm_at < math.inf:
            if (left := self._confirm_at - time.monotonic()) <= 0:
                return False
            self._timer = asyncio.get_running_loop().call_later(left, self._on_timer)
        return self.reader.try_wait(self._step)

    def _on_timer(self) -> None:
        self._timer = None
        self.reader.wake()

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        self._task = asyncio.get_running_loop().create_task(self._stream.run(work))

    async def _fetch(self) -> None:
        """Get the next page with the help of the servers."""
        wait_s = min(WAIT_MS / 1000, self._progress_s)
        read = self._cursor.next_read(int(wait_s * 1000))
        next_page = partial(self.reader.next_page, read, confirm=time.monotonic() >= self._confirm_at)
        try:
            if (page := await self._stream.caller.retry(next_page)) is not None:
                self._accept(page)
        except CoorddError as error:
            await self._fail(error)
            return
        self._confirm_at = max(self._progress_at, time.monotonic() + (_CONFIRM_RETRY_S if page is None else wait_s))
        self._task = None
        self._step()

    async def _fail(self, error: Exception) -> None:
        if not isinstance(error, CoorddError):
            raise error
        await self._stream.fail(self, error)
        self._task = None
        self.cancel()

    def _accept(self, page: Page) -> None:
        """Add the events of the next page that pass the filters to `_pending`. Raises: CompactedError."""
        changes, events = page.changes, page.events
        self._stream.caller.cluster.observe_events(page.cluster, changes)
        self._cursor.move_past(page)
        if self._compacted is None:
            self._compacted = changes.compacted
        if self._replays and events and events[0].revision < self._compacted:
            raise CompactedError("the watch's start revision is compacted", str(self._compacted))
        if changes.revision < self.query.revision:
            return  # a progress notification must not name a revision in the future
        if filters := self._filters:  # each filter is the number of an event type to omit
            events = tuple([event for event in events if event.type not in filters])
        self._pending += events
        self._complete = max(self.position, _complete_revision(changes))
        self._must_notify = time.monotonic() >= self._progress_at

    def _send(self) -> bool:
        """Send the pending events of complete revisions, or else a progress notification if one is due.
        Return False if the watch now waits for the stream's queue or for a barrier."""
        pending, stream, timeline = self._pending, self._stream, self.timeline
        while (pending and pending[0].revision <= self._complete) or self._must_notify:
            revision = self._complete if timeline.barrier is None else min(self._complete, timeline.barrier)
            count = bisect_right(pending, revision, key=_REVISION)
            self._advance(revision)
            if not count and revision < self._complete:
                timeline.lifted.then(lambda _: stream.pacer.wake((self._step,)))
                return False
            events, pending[:count] = pending[:count], ()
            if count > 1:
                events = without_transient_puts(events)
            if revision > timeline.sent:
                timeline.sent = revision
            if not (cluster := stream.caller.cluster).is_fresh:
                cluster.start_refresh()
            head = cluster.encoded_header(revision) + self._encoded_id
            if not stream.try_send(head, events):
                dequeued = stream.enqueue(_responses(head, events, fragment=self.request.fragment))
                dequeued.add_done_callback(self._on_dequeued)
                return False
            self._postpone_notification()
        self._advance(self._complete)
        return True

    def _on_dequeued(self, _: object) -> None:
        self._postpone_notification()
        self._step()

    def _postpone_notification(self) -> None:
        self._must_notify = False
        self._confirm_at = self._progress_at = time.monotonic() + self._progress_s

    def _advance(self, revision: Index) -> None:
        if revision > self.position:
            self.position = revision
            self._advanced.set()

    def skip_idle_revisions(self) -> None:
        """Advance up to the next buffered event, or to the revision of the buffer if it has none."""
        page = self.reader.peek(self.position)
        if page is not None and self.timeline.is_source(page.cluster, page.changes):
            self._advance(page.events[0].revision - 1 if page.events else page.changes.revision)

    async def reach(self, revision: Index, consistency: Consistency) -> bool:
        """Wait until all events up to `revision` are queued, or the watch is closed. Return False if
        that is not possible now.

        An idle watch without a buffer sleeps in a blocking read, so a second read has to show that it
        misses nothing.
        """
        query = replace(self.query, revision=self.position, previous=False)
        while self.position < revision and self._stream.has(self):
            if (result := await self._stream.try_read(self, query, consistency)) is None:
                return False
            page = expect(result.value, KvEvents)
            if not self.timeline.includes(result) or not (page.more or page.revision >= revision):
                return False
            if not page.events:
                self._advance(_complete_revision(page))
                query = replace(query, revision=page.revision, place=page.place)
                continue
            self._advance(page.events[0].revision - 1)
            if not await self._wait_for_position(min(revision, page.events[-1].revision)):
                return False
            query = replace(query, revision=self.position, place=0)
        return True

    async def _wait_for_position(self, revision: Index) -> bool:
        """Return True once the watch is at `revision` or closed, and False if it stops advancing."""
        while self.position < revision and self._stream.has(self):
            self._advanced.clear()
            try:
                async with asyncio.timeout(REQUEST_S):
                    await self._advanced.wait()
            except TimeoutError:
                return False
        return True


def _complete_revision(page: KvEvents) -> Index:
    """Return the last revision that has no events after this page."""
    return page.revision - bool(page.place)


def _responses(head: bytes, events: Sequence[Event], *, fragment: bool) -> Iterator[_EncodedResponse]:
    """Yield one response with the events, or with `fragment` as many as their size requires."""
    begin = size = 0
    for position, event in enumerate(events if fragment else ()):
        size += len(event.encoded)
        if size > FRAGMENT_BYTES and position > begin:
            yield _EncodedResponse(head + _FRAGMENT, events[begin:position])
            begin, size = position, len(event.encoded)
    yield _EncodedResponse(head, events[begin:])


class _EncodedResponse:
    """A queued response. It shares its encoded events with other watches until it is sent, and is
    decoded only for JSON."""

    DESCRIPTOR = wire.WatchResponse.DESCRIPTOR

    def __init__(self, head: bytes, events: Sequence[Event]) -> None:
        """`head` is the encoding of all other fields."""
        self._head = head
        self._events = events

    def SerializeToString(self) -> bytes:  # noqa: N802  as protobuf calls it
        return b"".join([self._head, *[event.encoded for event in self._events]])

    def ByteSize(self) -> int:  # noqa: N802
        return len(self.SerializeToString())

    def ListFields(self) -> Any:  # noqa: N802
        return wire.WatchResponse.FromString(self.SerializeToString()).ListFields()
