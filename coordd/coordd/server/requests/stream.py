"""Sends snapshots and deltas to subscribers (`messages/stream.py`, and "The change stream" in
DESIGN.md).

A subscription has a cursor while its snapshot is being sent, and a position in the feed. Both advance
only when a delta was sent, so nothing is queued for a subscriber that is slow or has no credit.

Feeds run within the query budget. Changes that exceed it restart the snapshot. A page that exceeds it
is built in slices and cached, and its subscribers are throttled meanwhile.
"""

from collections.abc import Hashable
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from coordd.access.authorizer import Authorizer
from coordd.errors import RequestError
from coordd.messages.query import Query, QueryResult
from coordd.messages.stream import Delta
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.authorization import Authority
from coordd.server.requests.filtered_index import RestrictedIndexes
from coordd.server.requests.watches import StreamState, Subscription, Watches, owner_of
from coordd.server.rpc.answer_cache import Cached, encode_query
from coordd.server.runtime.fair_queue import Owner
from coordd.server.runtime.query_runner import LONGEST_SECONDS, Job
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import Machine
from coordd.state.queries import is_common
from coordd.state.stream.changelog import Position
from coordd.state.stream.feed import Changes, Page
from coordd.types import Index

SNAPSHOT_BYTES_PER_SECOND, SNAPSHOT_BURST_BYTES = 64 << 20, 8 << 20
MIN_PAGE_BYTES = 8 * 1024
"""A smaller page counts as this much, which limits the number of snapshots too."""
_PAGE_REUSE_SECONDS = 1.0
"""How long an outdated page is still sent. Otherwise a service that keeps changing would be read
again for each new subscriber."""


class _Reader(NamedTuple):
    """The query and the permissions for one delta."""

    query: Query
    version: Index
    accessor: str
    authorizer: Authorizer
    whose: Authorizer | None
    """None if the token may see everything."""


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
        self._answers = deps.answers
        self._clock = deps.clock
        self._cache = deps.answer_cache
        self._watches = watches
        self._authority = authority
        self._restricted = restricted
        self._allowance = float(SNAPSHOT_BURST_BYTES)
        """How many bytes of snapshots may be sent now."""
        self._refilled_at = 0.0
        self._building: set[Owner] = set()
        """The owners for which a page is being built in slices, at most one each."""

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
        reader = _Reader(query, machine.feeds.version(query), accessor, authorizer, whose)
        if not state.query:
            self._begin(watch, state, whose)
        elif state.whose is not whose or machine.applied < state.index:  # other permissions, or an older state
            state.restart(whose, machine.applied)
        step = self._next_changes(reader, state) if state.cursor is None else None
        if step is None:
            if self._allowance <= 0 or (step := self._next_page(reader, state, watch)) is None:
                self._watches.throttle(watch)
                return
        elif not (step.more or state.more or step.changed > state.changed):  # nothing that this token may see
            state.position, watch.dirty = step.position, False
            return
        self._send(watch, state, step, reader)

    def _begin(self, watch: Subscription, state: StreamState, whose: Authorizer | None) -> None:
        # Pages reach subscribers through the cache, which keeps nothing under a long key.
        state.query, state.whose = sha256(encode_query(watch.request.query)).digest(), whose
        resume = watch.request.resume
        if resume is not None and whose is None and self._node.machine.feeds.history(resume.index) == resume.history:
            state.cursor, state.position, state.index = None, Position(resume.index), resume.index

    def _next_changes(self, reader: _Reader, state: StreamState) -> _Step | None:
        """Return the changes after the subscription's position, or restart it if they are unknown."""
        machine, key = self._node.machine, (state.query, reader.whose, state.position)
        cached = self._cache.get(key)
        if cached is not None and cached.version == reader.version:
            changes: Changes = cached.item
        elif (read := self._read_changes(reader, state.position)) is not None:
            changes = self._cache.put(key, read, reader.version, machine.applied).item
        else:
            state.restart(reader.whose, machine.applied)
            return None
        changed = max(state.changed, changes.changed)
        return _Step(changes.value, changes.removed, changes.more, changed, None, changes.position)

    def _read_changes(self, reader: _Reader, position: Position) -> Changes | None:
        try:
            return self._node.queries.attempt(
                lambda machine: machine.feeds.changes(reader.query, reader.authorizer, position)
            )
        except OverBudgetError:
            return None

    def _next_page(self, reader: _Reader, state: StreamState, watch: Subscription) -> _Step | None:
        """Return the next page of the snapshot, or None if it is still being built."""
        machine, cursor = self._node.machine, state.cursor or ""
        key: tuple[bytes, Hashable, str] = state.query, reader.whose, cursor
        cached = self._cache.get(key)
        if cached is None or not (cached.version == reader.version or self._is_recent(cached, state)):
            self._build_page(key, reader, watch)
            if (built := self._cache.get(key)) is None or built is cached:
                return None
            cached = built
        state.page_bytes = cached.size
        self._allowance -= max(MIN_PAGE_BYTES, cached.size)
        page: Page = cached.item
        position = min(state.position, page.position) if cursor else page.position
        more = bool(page.cursor) or position.index < reader.version
        changed = position.index
        if reader.whose is not None:  # the index of the topic would reveal hidden changes
            changed = machine.applied
            if not (cursor or more):
                changed = self._restricted.index(reader.accessor, reader.query, page.value, machine.applied)
        return _Step(page.value, (), more, changed, page.cursor or None, position)

    def _build_page(self, key: tuple[bytes, Hashable, str], reader: _Reader, watch: Subscription) -> None:
        """Put a page into the cache: now, or later if it exceeds the budget."""
        queries, owner = self._node.queries, owner_of(watch)
        if queries.has(key) or owner in self._building:
            return
        read = partial(_read_page, reader, key[2])

        def built(outcome: tuple[Page, Index, Index] | RequestError) -> None:
            self._building.discard(owner)
            if not isinstance(outcome, RequestError):  # after an error, the next attempt starts over
                self._cache.put(key, *outcome)

        try:
            built(queries.attempt(read))
        except OverBudgetError:
            self._building.add(owner)
            queries.defer(Job(lambda: read, built, owner, self._clock() + LONGEST_SECONDS, key))

    def _is_recent(self, page: Cached, state: StreamState) -> bool:
        return page.applied >= state.restarted_at and self._cache.now - page.built_at < _PAGE_REUSE_SECONDS

    def _send(self, watch: Subscription, state: StreamState, step: _Step, reader: _Reader) -> None:
        machine, filtered = self._node.machine, reader.whose is not None
        delta = Delta(
            watch.request.subscription,
            state.sequence + 1,
            machine.applied,
            machine.feeds.history(machine.applied) or 0,
            step.value,
            step.removed,
            state.cursor == "",
            step.more,
            filtered,
            step.changed if filtered else max(1, reader.version),
        )
        if not self._answers.answer(watch.waiter, delta):
            self._watches.found_no_room(watch.waiter.connection)
            return
        state.sequence, state.index = delta.sequence, delta.index
        state.cursor, state.position, state.more, state.changed = step.cursor, step.position, step.more, step.changed
        watch.credit -= 1
        watch.dirty = False
        if step.more:
            self._watches.wake(watch)


def _read_page(reader: _Reader, cursor: str, machine: Machine) -> tuple[Page, Index, Index]:
    """Return a page, with the feed's version and the applied index."""
    version = machine.feeds.version(reader.query)
    return machine.feeds.page(reader.query, reader.authorizer, cursor), version, machine.applied
