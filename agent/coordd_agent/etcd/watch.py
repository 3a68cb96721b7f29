"""etcd's Watch service: streams the changes to key ranges in order, from any uncompacted revision.

This module has the stream with its requests, and `watch_delivery.py` has a single watch.

A progress response with the revision R applies to all watches of its stream: clients resume each of
them at R + 1. So every event up to R must precede the response, and no later event may. Watches
advance independently, so the stream sets a barrier at R. It holds back later events until all
watches have reached R and the response is queued.

Clients match `created` responses to their requests by order. So a stream finds the start of
several watches concurrently (`watch_start.py`), and answers in the order of the requests.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import repeat
from typing import TypeAlias

from msgspec.structs import replace

from coordd import limits
from coordd.backoff import MAX_RETRY_S, MIN_RETRY_S, Backoff
from coordd.client.request_types import expect
from coordd.errors import CompactedError, ConflictError, CoorddError, DeniedError, HistoryOffError, RequestError
from coordd.messages.client import Consistency, ReadResult
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, GetHistory, HistoryInfo, KvEvents, ListKvEvents
from coordd.types import Index
from coordd_agent.etcd.caller import LEADER_TIMEOUT_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import UNAUTHENTICATED, EtcdError, ReconnectError
from coordd_agent.etcd.history import is_replaced
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.pages import Event
from coordd_agent.etcd.watch_delivery import Timeline, Watch
from coordd_agent.etcd.watch_start import NewWatch, Start
from coordd_agent.runtime import pacer
from coordd_agent.runtime.limits import record_refusal

MAX_WATCHES = limits.ETCD_WATCHES.size
_WATCH_BYTES, _KEY_COPIES = 6 * 1024, 8
"""The memory of a watch, and how often it keeps each byte of its range."""
MAX_PENDING_REQUESTS, _MAX_PENDING_REQUEST_BYTES = 128, 8 * 1024
"""A stream stops reading while this many requests wait for their response, or a larger one does."""
_PARALLEL_READS = 16
"""Maximum number of concurrent reads for the progress requests of one stream."""
_IDLE_SLICE = 1024
"""Idle watches that a progress request advances in one loop iteration."""
_MAX_IMMEDIATE_BYTES = 16 * 1024
"""Larger responses are always queued, so their events are copied only when the client can take them."""
_NO_WATCH = -1
_STATUS_NAMES = {
    3: "InvalidArgument",
    7: "PermissionDenied",
    9: "FailedPrecondition",
    14: "Unavailable",
    16: "Unauthenticated",
}


_Entry: TypeAlias = tuple[Iterable[Message], asyncio.Future[None]] | Exception


class WatchStream:
    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.pacer = caller.cluster.events.pacer
        self._queue: asyncio.Queue[_Entry] = asyncio.Queue()
        """Each watch and each task of the stream has at most one entry here. An exception ends the stream."""
        self._watches: dict[int, Watch] = {}
        self._timelines: list[Timeline] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._open_watches: set[Watch] = set()
        """The watches that hold resources. One that has failed is here until its last response is dequeued."""
        self.is_closed = False
        self._is_idle = False
        """Whether the connection has taken every dequeued response, and waits for the next."""
        self._pending: deque[Callable[[], Awaitable[None]]] = deque()
        """The responses to requests that wait for a new watch, in order. The first one is running."""
        self._drained = asyncio.Event()
        self._new_watches: set[NewWatch] = set()
        self._next_id = 0
        self._progress_requests = 0
        """Number of progress requests that are not answered yet."""

    async def responses(self, requests: AsyncIterator[Message]) -> AsyncGenerator[Message]:
        self.start(partial(self._read, requests))
        burst = 0
        try:
            while not isinstance(entry := await self._dequeue(), Exception):
                responses, dequeued = entry
                if not dequeued.cancelled():
                    dequeued.set_result(None)
                for response in responses:
                    if burst == pacer.SLICE:
                        burst = 0
                        await asyncio.sleep(0)
                    burst += 1
                    yield response
                if self._queue.empty():
                    burst = 0
            raise entry
        finally:
            self.is_closed = True
            for task in self._tasks:  # at once, because they create watches
                task.cancel()
            self.pacer.cancel([watch.cancel for watch in self._open_watches])
            for new in self._new_watches:
                new.close()

    async def _dequeue(self) -> _Entry:
        self._is_idle = True
        try:
            return await self._queue.get()
        finally:
            self._is_idle = False

    def start(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Run `work` until the stream ends. An exception in it ends the stream."""
        task = asyncio.get_running_loop().create_task(self.run(work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Await `work`, and end the stream if it raises an exception."""
        try:
            await work()
        except Exception as error:
            self._queue.put_nowait(error)

    def release(self, watch: Watch) -> None:
        """Forget a cancelled watch. A closed stream frees it too, so that its watches are not all freed at once."""
        self._open_watches.discard(watch)
        if self.is_closed and self.has(watch):
            del self._watches[watch.watch_id]

    def try_send(self, head: bytes, events: Sequence[Event]) -> bool:
        """Send a small response at once. Return False if it must be queued: behind earlier responses,
        or until the client's window opens."""
        if not self._is_idle or not self._queue.empty() or (send := self.caller.try_send) is None:
            return False
        parts, size = [head], 0
        for event in events:
            if (size := size + len(event.encoded)) > _MAX_IMMEDIATE_BYTES:
                return False
            parts.append(event.encoded)
        return send(b"".join(parts))

    def enqueue(self, responses: Iterable[Message]) -> asyncio.Future[None]:
        """Queue responses at once. The caller must wait for the result, which provides backpressure.

        No other response gets between them: etcd's Go client drops the responses of other watches
        while it collects fragments.
        """
        dequeued = asyncio.get_running_loop().create_future()
        self._queue.put_nowait((responses, dequeued))
        return dequeued

    async def header(self, revision: Index | None = None) -> Message:
        return await self.caller.retry(partial(self.caller.header, revision))

    async def refusal(self, request: Message, error: Exception) -> str:
        """Write a refused watch to the audit log, and return its `cancel_reason`."""
        await self.caller.audit(request, error)
        return _reason(self.caller.status(error))

    def has(self, watch: Watch) -> bool:
        return self._watches.get(watch.watch_id) is watch

    async def close(self, watch: Watch, **fields: object) -> None:
        """Remove a watch and send its last response. No progress response gets between the two."""
        header = await self.header()
        if self.has(watch):
            del self._watches[watch.watch_id]
            await self._send(header, watch.watch_id, canceled=True, **fields)

    async def fail(self, watch: Watch, error: CoorddError) -> None:
        """Cancel a watch after a permanent error. Raises: ReconnectError to end the whole stream.

        etcd's Go client drops the `cancel_reason` of a running watch, and closes its channel without
        an error. It does report a compaction, and the refusal of a watch that it resumes on a new
        stream. A new stream also makes clients log in again.
        """
        cluster, timeline = self.caller.cluster, watch.timeline
        if (
            isinstance(error, HistoryOffError)
            and not timeline.group
            and await is_replaced(cluster, timeline.cluster_id)
        ):
            error = CompactedError("the keys are in another cluster now", str(cluster.revision or 1))
        if isinstance(error, CompactedError):
            await self.close(watch, compact_revision=int(error.hint or 0))
            return
        reason, status = await self.refusal(watch.request, error), self.caller.status(error)
        is_go = "grpc-go" in self.caller.user_agent
        refuses_new_watch = isinstance(error, DeniedError | ConflictError | HistoryOffError)
        if status.code == UNAUTHENTICATED or not isinstance(error, RequestError) or (is_go and refuses_new_watch):
            raise ReconnectError(f"coordd: a watch has failed: {status.text}") from error
        await self.close(watch, cancel_reason=reason, compact_revision=watch.position + 1 if is_go else 0)

    async def try_read(self, watch: Watch, query: ListKvEvents, consistency: Consistency) -> ReadResult | None:
        """Return the result of a read for a progress request, or None after an error. A permanent
        error cancels the watch, except for a compaction: the watch's buffer may have the events."""
        self.caller.reset_deadline()
        try:
            return await self.caller.find(query, consistency)
        except CoorddError as error:
            if not error.retryable and not isinstance(error, CompactedError) and self.has(watch):
                watch.cancel()
                await self.fail(watch, error)
            return None

    def _send(self, header: Message, watch: int, **fields: object) -> Awaitable[None]:
        return self.enqueue([wire.WatchResponse(header=header, watch_id=watch, **fields)])

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _read(self, requests: AsyncIterator[Message]) -> None:
        try:
            async for request in requests:
                await self._handle(request)
                is_full = len(self._pending) >= MAX_PENDING_REQUESTS
                if self._pending and (is_full or request.ByteSize() > _MAX_PENDING_REQUEST_BYTES):
                    await self._drained.wait()
        except EtcdError:
            if self._pending:  # an unreadable request ends the stream after the earlier ones are answered
                await self._drained.wait()
            raise

    async def _handle(self, request: Message) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                await self._begin_creation(_compacted(request.create_request))
            case "cancel_request" if self._is_established(request.cancel_request.watch_id):
                await self._cancel(request.cancel_request.watch_id)
            case "cancel_request":
                await self._in_order(partial(self._cancel, request.cancel_request.watch_id))
            case "progress_request":
                await self._in_order(self._request_progress)

    def _is_established(self, watch_id: int) -> bool:
        """Return whether this id names a running watch, and no pending request reuses it."""
        return watch_id in self._watches and not any(0 != new.request.watch_id == watch_id for new in self._new_watches)

    async def _in_order(self, respond: Callable[[], Awaitable[None]], *, waits: bool = False) -> None:
        """Run `respond` after the pending responses. With `waits`, never run it in the calling task."""
        if not self._pending and not waits:
            await respond()
            return
        self._pending.append(respond)
        if len(self._pending) == 1:
            self._drained.clear()
            self.start(self._drain)

    async def _drain(self) -> None:
        while self._pending:
            await self._pending[0]()
            self._pending.popleft()
        self._drained.set()

    async def _cancel(self, watch_id: int) -> None:
        if (watch := self._watches.get(watch_id)) is not None:
            watch.cancel()
            await self.close(watch)

    async def _begin_creation(self, request: Message) -> None:
        try:
            new = NewWatch(self.caller, request)
        except EtcdError as error:
            await self._in_order(partial(self._refuse, request, error))
            return
        self._new_watches.add(new)
        if (start := new.start_from_feed()) is not None:
            await self._in_order(partial(self._create, new, start))
            return
        outcome: Start | CoorddError

        async def ask_servers() -> None:
            nonlocal outcome
            try:
                outcome = await new.start_from_servers()
            except CoorddError as error:
                outcome = error

        async def respond() -> None:
            await asking
            await self._create(new, outcome)

        asking = self.start(ask_servers)
        await self._in_order(respond, waits=True)

    async def _refuse(self, request: Message, error: Exception) -> None:
        reason = await self.refusal(request, error)
        await self._send(await self.header(), _NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    async def _create(self, new: NewWatch, start: Start | CoorddError) -> None:
        request = new.request
        try:
            if isinstance(start, CoorddError):
                raise start
            watch_id = self._allocate_id(request.watch_id)
            new.hold(_WATCH_BYTES + _KEY_COPIES * (len(request.key) + len(request.range_end)))
        except (CoorddError, EtcdError) as error:
            self._discard(new)
            await self._refuse(request, error)
            return
        await self.caller.audit(request)
        self.caller.cluster.observe_events(*start)
        revision = start.present.revision
        header = await self.header(revision)
        created = wire.WatchResponse(header=header, watch_id=watch_id, created=True)
        if start.is_unrelated_to(request.start_revision):
            self._discard(new)
            compacted = wire.WatchResponse(header=header, watch_id=watch_id, canceled=True, compact_revision=revision)
            await self.enqueue([created, compacted])
            return
        timeline = next((candidate for candidate in self._timelines if candidate.is_source(*start)), None)
        if timeline is None:
            self._timelines.append(timeline := Timeline(start.group, start.present.cluster))
        await timeline.wait_for_no_barrier()
        timeline.sent = max(timeline.sent, revision)
        position = request.start_revision - 1 if request.start_revision else revision
        new.reader.skips_buffer = position < revision  # only the servers know whether past events are compacted
        query = replace(new.query, revision=position)
        watch = self._watches[watch_id] = Watch(self, watch_id, request, query, timeline, new.reader, new.held)
        self._open_watches.add(watch)
        self._new_watches.remove(new)
        await self.enqueue([created])

    def _discard(self, new: NewWatch) -> None:
        self._new_watches.remove(new)
        new.close()

    def _allocate_id(self, requested_id: int) -> int:
        """Return the id for a new watch: the requested id, or the next free one for 0. Raises:
        EtcdError."""
        if len(self._watches) >= MAX_WATCHES:
            record_refusal("watches_per_stream", f"more than {MAX_WATCHES} watches on one stream")
            raise EtcdError(0, f"coordd: more than {MAX_WATCHES} watches on one stream")
        if requested_id in self._watches and requested_id:
            raise EtcdError(0, "mvcc: duplicate watch ID provided on the WatchStream")
        if requested_id:
            return requested_id
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # --- progress requests --------------------------------------------------------------------------------------------

    async def _request_progress(self) -> None:
        self._progress_requests += 1
        if self._progress_requests == 1:
            self.start(self._answer_progress_requests)

    async def _answer_progress_requests(self) -> None:
        """Answer all pending requests with one round of reads, and repeat until none is left."""
        while count := self._progress_requests:
            is_answered = not self._watches and await self._report_revision(count)
            for timeline in () if is_answered else list(self._timelines):
                backoff = Backoff(MIN_RETRY_S, MAX_RETRY_S)
                while not await self._report_progress(timeline, count):  # noqa: ASYNC110  a retry
                    await asyncio.sleep(backoff.next_with_jitter())
            self._progress_requests -= count

    async def _report_revision(self, count: int) -> bool:
        """Send `count` progress responses on a stream without watches. Return False if a watch was
        created meanwhile."""
        self.caller.reset_deadline()
        with contextlib.suppress(CoorddError, TimeoutError):
            async with asyncio.timeout(LEADER_TIMEOUT_S):
                self.caller.cluster.observe_revision((await self.caller.read(GetHistory(), HistoryInfo)).revision)
        header = await self.header()
        if self._watches:
            return False
        await self.enqueue(repeat(wire.WatchResponse(header=header, watch_id=_NO_WATCH), count))
        return True

    async def _report_progress(self, timeline: Timeline, count: int) -> bool:
        """Send `count` progress responses for the watches of one cluster. Return False if that is not
        possible now."""
        if not (watches := self._watches_on(timeline)):
            return True
        if (current := await self._current_revision(watches[0])) is None:
            return False
        revision, consistency = current
        header = await self.header()
        # Catching up may take long, so it comes before the barrier, which delays the other watches.
        if not await self._catch_up(timeline, revision, consistency):
            return False
        header.revision = revision = max(revision, timeline.sent)
        with timeline.barrier_at(revision):
            if not await self._catch_up(timeline, revision, consistency):
                return False
            timeline.sent = revision
            started = [watch.watch_id for watch in self._watches_on(timeline) if watch.query.revision <= revision]
            if len(started) == len(self._watches):
                dequeued = self.enqueue(repeat(wire.WatchResponse(header=header, watch_id=_NO_WATCH), count))
            else:  # the revision is wrong for watches of other clusters, and for those that start later
                dequeued = self.enqueue(wire.WatchResponse(header=header, watch_id=number) for number in started)
        await dequeued
        return True

    async def _current_revision(self, watch: Watch) -> tuple[Index, Consistency] | None:
        """Return the revision of a watch's cluster, and the consistency with which it can be read.
        Return None if no server answers."""
        query = replace(watch.query, revision=AFTER_ALL_REVISIONS, previous=False)
        result = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_TIMEOUT_S):
                result = await self.try_read(watch, query, "default")
        consistency: Consistency = "default" if result else "stale"
        result = result or await self.try_read(watch, query, "stale")
        if result is None or not watch.timeline.includes(result):
            return None
        revision = expect(result.value, KvEvents).revision
        if consistency == "stale" and revision < self.caller.cluster.revision:
            return None  # this agent has already returned a later revision
        self.caller.cluster.observe_revision(revision)
        return revision, consistency

    async def _catch_up(self, timeline: Timeline, revision: Index, consistency: Consistency) -> bool:
        """Wait until all watches of one cluster are at `revision`, including those created meanwhile.
        Return False if that is not possible now."""
        while lagging := [watch for watch in self._watches_on(timeline) if watch.position < revision]:
            await _skip_idle_revisions(lagging, revision, may_sync=consistency != "stale")
            lagging = [watch for watch in lagging if watch.position < revision]
            for first in range(0, len(lagging), _PARALLEL_READS):
                batch = lagging[first : first + _PARALLEL_READS]
                if not all(await asyncio.gather(*(watch.reach(revision, consistency) for watch in batch))):
                    return False
        return True

    def _watches_on(self, timeline: Timeline) -> list[Watch]:
        return [watch for watch in self._watches.values() if watch.timeline is timeline]


async def _skip_idle_revisions(watches: Sequence[Watch], revision: Index, *, may_sync: bool) -> None:
    """Advance idle watches to `revision`, with one request for each feed and none for a watch."""
    feeds = {watch.reader.buffer.feed for watch in watches if watch.reader.buffer is not None}
    for synced in [feed.sync() for feed in feeds if may_sync and feed.state and feed.state.revision < revision]:
        await synced
    for count, watch in enumerate(watches, 1):
        watch.skip_idle_revisions()
        if not count % _IDLE_SLICE:
            await asyncio.sleep(0)


def _compacted(request: Message) -> Message:
    """Return a copy to keep. A decoded message holds all of its bytes, including unknown and repeated fields."""
    request.DiscardUnknownFields()
    copy = wire.WatchCreateRequest()
    copy.CopyFrom(request)
    return copy


def _reason(error: EtcdError) -> str:
    """Format an error the way Go formats a gRPC status."""
    return (
        f"rpc error: code = {_STATUS_NAMES.get(error.code, error.code)} desc = {error.text}"
        if error.code
        else error.text
    )


def _watch(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
    return WatchStream(caller).responses(requests)


METHODS = (
    Method("etcdserverpb.Watch/Watch", "watch", "WatchRequest", _watch, is_stream=True, errors_are_unknown=True),
)
