"""Sends snapshots and deltas to subscribers (`messages/stream.py`, and "The change stream" in
DESIGN.md in this package).

A subscription has a cursor while its snapshot is being sent, and a position in the feed. Both advance
only when a delta was sent, so nothing is queued for a subscriber that is slow or has no credit.

Each delta carries one *chunk*: a page of the snapshot, or some of the changes. A chunk is read from
the current state, within the query budget. In two cases a task reads a *batch* of chunks from one
read-only snapshot of the state instead:

- The chunk exceeds the budget. The batch is that chunk alone.
- Writes outpace the subscriber. The batch is everything that it lacks, so its view completes at the
  batch's index, whatever is written meanwhile.

Chunks and batches wait in the answer cache. If one is evicted, reading continues at the
subscription's cursor or position. Only a lost position or other permissions restart a snapshot.
"""

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import NamedTuple, TypeAlias

from coordd.access.authorizer import Authorizer
from coordd.errors import RequestError
from coordd.messages.query import Query, QueryResult
from coordd.messages.stream import Delta, has_deltas
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.authorization import Authority
from coordd.server.requests.filtered_index import RestrictedIndexes
from coordd.server.requests.results import with_changelog
from coordd.server.requests.watches import BatchCursor, StreamState, Subscription, Watches, owner_of
from coordd.server.rpc import answer_cache
from coordd.server.rpc.answer_cache import Cached, encode_query
from coordd.server.runtime.query_runner import MAX_S, Job
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import StateView
from coordd.state.queries import is_common
from coordd.state.stream.changelog import Position
from coordd.state.stream.feed import Changes, Page
from coordd.types import Index

SNAPSHOT_BYTES_PER_SECOND, SNAPSHOT_BURST_BYTES = 64 << 20, 8 << 20
MIN_PAGE_BYTES = 8 * 1024
"""A smaller page counts as this much, which limits the number of snapshots too."""
MAX_BATCH_BYTES = answer_cache.MAX_BYTES // 2
"""A batch ends with the chunk that reaches this size."""
_PAGE_REUSE_S = 1.0
"""How long an outdated page is still sent. Otherwise a service that keeps changing would be read
again for each new subscriber."""

_Chunk: TypeAlias = Page | Changes
_Start: TypeAlias = str | Position
"""Where a chunk begins: at the cursor of a page, or at a position in the feed."""
_Key: TypeAlias = tuple[bytes, Authorizer | None, _Start]


class _Reader(NamedTuple):
    """The query and the permissions for one delta."""

    query: Query
    version: Index
    accessor: str
    authorizer: Authorizer
    whose: Authorizer | None
    """None if the token may see everything."""
    floor: Index
    """The lowest index of an unfiltered result (`filtered_index.py`)."""


class _Batch(NamedTuple):
    chunks: tuple[_Chunk, ...]
    """Empty if the changes after the position are no longer known."""
    version: Index
    applied: Index


class _Next(NamedTuple):
    """The chunk for the next delta, with the delta's index and the feed's version at that index."""

    chunk: _Chunk
    applied: Index
    version: Index


class _Step(NamedTuple):
    """The next delta of a subscription, and where the subscription stands once it is sent."""

    value: QueryResult
    removed: tuple[str, ...]
    more: bool
    changed: Index
    cursor: str | None
    position: Position


class Stream:
    def __init__(
        self, node: Node, deps: Deps, watches: Watches, authority: Authority, restricted: RestrictedIndexes
    ) -> None:
        self._node = node
        self._replies = deps.replies
        self._clock = deps.clock
        self._cache = deps.answer_cache
        self._watches = watches
        self._authority = authority
        self._restricted = restricted
        self._allowance = float(SNAPSHOT_BURST_BYTES)
        """How many bytes of snapshots may be sent now."""
        self._refilled_at = 0.0

    def tick(self, now: float) -> None:
        """Resume the snapshots that wait for the rate limit."""
        earned = max(0.0, now - self._refilled_at) * SNAPSHOT_BYTES_PER_SECOND
        self._allowance, self._refilled_at = min(self._allowance + earned, SNAPSHOT_BURST_BYTES), now
        allowance, throttled = self._allowance, self._watches.throttled
        while throttled and allowance > 0:
            watch, _ = throttled.pop()
            allowance -= max(MIN_PAGE_BYTES, watch.stream.page_bytes if watch.stream else 0)
            self._watches.wake(watch)

    def send(self, watch: Subscription, state: StreamState) -> None:
        """Send the next delta to a subscription that has credit. Raises: RequestError."""
        query, machine = watch.request.query, self._node.machine
        accessor, authorizer = self._authority.require(watch.token, query)
        whose = None if is_common(query, authorizer) else authorizer
        floor = self._restricted.floor(machine, accessor, query) if whose is None else 0
        reader = _Reader(query, machine.feeds.version(query), accessor, authorizer, whose, floor)
        if not state.query:
            self._begin(watch, state, whose)
        elif state.whose is not whose or machine.applied < state.index:  # other permissions, or an older state
            state.restart(whose, machine.applied)
        if (error := state.error) is not None:
            state.error = None
            raise error.with_traceback(None)
        if self._watches.is_parked(watch):
            return
        if state.cursor is not None and self._allowance <= 0:
            self._watches.throttle(watch)
        elif (following := self._next_of_batch(state) or self._read_next(reader, state, watch)) is not None:
            self._send(watch, state, reader, following)

    def _begin(self, watch: Subscription, state: StreamState, whose: Authorizer | None) -> None:
        # Batches reach subscribers through the cache, which keeps nothing under a long key.
        state.query, state.whose = sha256(encode_query(watch.request.query)).digest(), whose
        resume = watch.request.resume
        if resume is not None and whose is None and self._node.machine.feeds.history(resume.index) == resume.history:
            state.cursor, state.position, state.index = None, Position(resume.index), resume.index

    # --- reading ------------------------------------------------------------------------------------------------------

    def _next_of_batch(self, state: StreamState) -> _Next | None:
        """Return the next chunk of the subscription's batch, if it has one that is still cached."""
        if state.batch is None:
            return None
        cached = self._cache.get(state.batch.key)
        if cached is None or cached.applied != state.batch.applied or state.batch.sent >= len(cached.item):
            state.batch = None
            return None
        return _Next(cached.item[state.batch.sent], cached.applied, cached.version)

    def _read_next(self, reader: _Reader, state: StreamState, watch: Subscription) -> _Next | None:
        """Return the next chunk for the current state, or None if the subscription is woken again."""
        machine, key = self._node.machine, _key_of(state)
        cached = None if state.is_outpaced else self._cache.get(key)
        if cached is None or not (cached.version == reader.version or self._is_recent_page(cached, state)):
            if (batch := self._attempt(reader, state)) is None:
                self._defer(reader, state, watch)
                return None
            if not batch.chunks:
                state.lose_position(machine.applied)
                self._watches.wake(watch)
                return None
            cached = self._cache.put_chunks(key, *batch)
        return _Next(cached.item[0], machine.applied, reader.version)

    def _is_recent_page(self, cached: Cached, state: StreamState) -> bool:
        is_recent = cached.applied >= state.restarted_at and self._cache.now - cached.built_at < _PAGE_REUSE_S
        return is_recent and state.cursor is not None

    def _attempt(self, reader: _Reader, state: StreamState) -> _Batch | None:
        """Read one chunk now, or return None if that takes a task."""
        queries, key = self._node.queries, _key_of(state)
        read = partial(_read_batch, reader, key[2], 0)
        if not has_deltas(reader.query):  # the key log is in memory, and bounds its own chunks
            return read(self._node.machine)
        if state.is_outpaced or queries.has((key, 0)):
            return None
        try:
            return queries.attempt(read)
        except OverBudgetError:
            return None

    def _defer(self, reader: _Reader, state: StreamState, watch: Subscription) -> None:
        """Park the subscription until a task has read its batch. A token on one connection has one
        task at a time, and its other subscriptions try again when that one ends."""
        if not self._watches.park(watch):
            return
        key, max_bytes, now = _key_of(state), MAX_BATCH_BYTES if state.is_outpaced else 0, self._clock()
        age = self._node.age(now)

        def prepare() -> Callable[[StateView], _Batch]:
            return with_changelog(self._node.machine, reader.query, partial(_read_batch, reader, key[2], max_bytes))

        then = partial(self._finish, watch, state, key, None if age is None else now - age)
        self._node.queries.defer(Job(prepare, then, owner_of(watch), now + MAX_S, (key, max_bytes)))

    def _finish(
        self, watch: Subscription, state: StreamState, key: _Key, current_at: float | None, batch: _Batch | RequestError
    ) -> None:
        self._watches.unpark(owner_of(watch))
        if key != _key_of(state):
            return
        if isinstance(batch, RequestError):
            state.error = batch
        elif not batch.chunks:
            state.lose_position(self._node.machine.applied)
        elif batch.applied >= state.restarted_at:
            # Other subscribers may replace a single chunk with a newer one, but not a whole batch.
            batch_key = key if len(batch.chunks) == 1 else (*key, batch.applied)
            if (cached := self._cache.get(batch_key)) is None or cached.applied < batch.applied:
                cached = self._cache.put_chunks(batch_key, *batch)
            state.batch = BatchCursor(batch_key, cached.applied, current_at)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _send(self, watch: Subscription, state: StreamState, reader: _Reader, following: _Next) -> None:
        chunk, applied, version = following
        step = self._step(reader, state, following)
        if isinstance(chunk, Page) or state.more or step.changed > state.changed:  # else the token may see nothing
            if not self._replies.send_to(watch.waiter, self._delta(watch, state, reader, following, step)):
                self._watches.mark_send_buffer_full(watch.waiter.connection)
                return
            state.sequence, state.more, state.changed = state.sequence + 1, step.more, step.changed
            state.index = applied
            watch.credit -= 1
        if isinstance(chunk, Page):
            state.page_bytes = chunk.size
            self._allowance -= max(MIN_PAGE_BYTES, chunk.size)
        if not step.more and state.batch is not None:
            watch.current_at = state.batch.current_at
        state.advance(step.cursor, step.position, version if step.more else None)
        watch.dirty = False
        if step.more or applied < self._node.machine.applied:
            self._watches.wake(watch)

    def _step(self, reader: _Reader, state: StreamState, following: _Next) -> _Step:
        chunk, applied, version = following
        floor = min(reader.floor, applied)
        if isinstance(chunk, Changes):
            changed = max(state.changed, chunk.changed, floor)
            return _Step(chunk.value, chunk.removed, chunk.more, changed, None, chunk.position)
        position = min(state.position, chunk.position) if state.cursor else chunk.position
        more = bool(chunk.cursor) or position.index < version
        if reader.whose is None:
            changed = max(position.index, floor)
        elif state.cursor or more:
            changed = applied
        else:  # the index of the topic would reveal hidden changes
            index = self._restricted.index(self._node.machine, reader.accessor, reader.query, chunk.value, applied)
            changed = max(index, min(state.changed, applied))
        return _Step(chunk.value, (), more, changed, chunk.cursor or None, position)

    def _delta(self, watch: Subscription, state: StreamState, reader: _Reader, following: _Next, step: _Step) -> Delta:
        machine, filtered = self._node.machine, reader.whose is not None
        return Delta(
            watch.request.subscription,
            state.sequence + 1,
            following.applied,
            machine.feeds.history(following.applied) or 0,
            step.value,
            step.removed,
            state.cursor == "",
            step.more,
            filtered,
            step.changed if filtered else max(1, following.version, min(reader.floor, following.applied)),
        )


def _key_of(state: StreamState) -> _Key:
    return state.query, state.whose, state.position if state.cursor is None else state.cursor


def _read_batch(reader: _Reader, start: _Start, max_bytes: int, machine: StateView) -> _Batch:
    """Read at least one chunk, and stop after the last page, the last change or `max_bytes`."""
    feeds, chunks, size = machine.feeds, list[_Chunk](), 0
    chunk: _Chunk | None
    while True:
        if isinstance(start, str):
            chunk = feeds.page(reader.query, reader.authorizer, start)
            start, more = chunk.cursor, bool(chunk.cursor)
        elif (chunk := feeds.changes(reader.query, reader.authorizer, start)) is not None:
            start, more = chunk.position, chunk.more
        else:
            break
        chunks.append(chunk)
        size += chunk.size
        if not more or size >= max_bytes:
            break
    return _Batch(tuple(chunks), feeds.version(reader.query), machine.applied)
