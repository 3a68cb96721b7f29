"""Reads key changes from the history: for watches that are behind or that the change stream can't
serve (`event_buffers.py`), and for locks. Watches with the same position and token share one read, whose
events are encoded only once.

Blocking reads have quotas, but etcd does not limit watches. So a watch that is over the quota polls
instead. All polls share one rate limit; their events are delayed but never lost.
"""

import asyncio
import time
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from coordd.client.protocol.routing import cluster_of
from coordd.client.request_types import expect
from coordd.errors import BusyError
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KvEvent, KvEvents, ListKvEvents
from coordd.types import Index
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.keys import bytes_of, key_value
from coordd_agent.etcd.protocol import value_of
from coordd_agent.requests.dispatch import Requests
from coordd_agent.runtime.pacer import Pacer

CACHE_TTL_S, MAX_CACHED_PAGES = 0.5, 16
"""How long a page with events is cached for later watches, and the maximum number of cached
pages."""
POLLS_PER_S, MAX_POLLS = 500, 64
"""The rate of all polls together, and how many may be in flight."""
MIN_POLL_DELAY_S = 0.2
_PUT, _DELETE = value_of("EventType", "PUT"), value_of("EventType", "DELETE")


class Event(NamedTuple):
    type: int
    revision: Index
    encoded: bytes
    """The event, encoded once for all clients as part of a `WatchResponse`."""
    lock_key: str = ""
    """The event's key if it is `NAME/.lock`."""


class Page(NamedTuple):
    changes: KvEvents
    events: tuple[Event, ...]
    cluster: int = 0
    """The Raft group that stores the keys (`client.routing.cluster_of`)."""


class _SharedPage:
    def __init__(self, page: asyncio.Future[Page]) -> None:
        self.page = page
        self.waiters: set[asyncio.Future[None]] = set()


class Pages:
    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._shared: dict[tuple[Read, str], _SharedPage] = {}
        self._pacer = Pacer()
        self._cached_count = 0
        self._polls = 0
        self._last_poll_at = 0.0
        """The time of the last scheduled poll, by the monotonic clock."""

    @property
    def awaited(self) -> bool:
        """Return whether a watch is waiting for changes or has just received some."""
        return bool(self._shared)

    async def next(self, body: Read, token: str, budget_s: float) -> Page:
        """Block until there are changes, and return the next page. Raises: CoorddError."""
        key = body, token
        if (shared := self._shared.get(key)) is not None and shared.page.done():
            await self._authorize(body, token, budget_s)
        if (shared := self._shared.get(key)) is None:
            shared = self._shared[key] = _SharedPage(asyncio.ensure_future(self._fetch(body, token, budget_s)))
            shared.page.add_done_callback(partial(self._on_fetched, key, shared.waiters))
        if shared.page.done():
            return shared.page.result()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        shared.waiters.add(waiter)
        try:
            await waiter
            return shared.page.result()
        finally:
            shared.waiters.remove(waiter)
            if not shared.waiters and not shared.page.done():
                del self._shared[key]
                shared.page.cancel()

    async def _authorize(self, body: Read, token: str, budget_s: float) -> None:
        """Authorize the token again before it gets a cached page. Raises: CoorddError."""
        assert isinstance(body.query, ListKvEvents)
        probe = replace(body.query, revision=AFTER_ALL_REVISIONS, place=0, previous=False)
        await self._requests.ask(Read(probe, body.consistency), token, budget_s)

    async def _fetch(self, body: Read, token: str, budget_s: float) -> Page:
        try:
            reply = await self._requests.wait_at_server(body, token, budget_s)
        except BusyError:
            reply = await self._poll(body, token, budget_s)
        result = expect(reply, ReadResult)
        changes = expect(result.value, KvEvents)
        return Page(changes, tuple(map(encode_event, changes.events)), cluster_of(result.index))

    async def _poll(self, body: Read, token: str, budget_s: float) -> ReplyBody:
        """Read without blocking, after all polls that are already scheduled. Raises: CoorddError."""
        now = time.monotonic()
        self._last_poll_at = max(now + MIN_POLL_DELAY_S, self._last_poll_at + 1 / POLLS_PER_S)
        await asyncio.sleep(self._last_poll_at - now)
        if self._polls >= MAX_POLLS:
            raise BusyError("too many watches poll at once")
        self._polls += 1
        try:
            return await self._requests.ask(Read(body.query, body.consistency), token, budget_s)
        finally:
            self._polls -= 1

    def _on_fetched(
        self, key: tuple[Read, str], waiters: set[asyncio.Future[None]], page: asyncio.Future[Page]
    ) -> None:
        """Wake the waiters, and cache a page with events briefly. An empty page is not cached: its
        client repeats the same query, which must then block at a server. Nor is a page that may be
        rebuilt, which a compaction forbids at once."""
        self._pacer.wake(waiters)
        if page.cancelled():
            return
        if page.exception() is None and _is_cacheable(page.result()) and self._cached_count < MAX_CACHED_PAGES:
            self._cached_count += 1
            asyncio.get_running_loop().call_later(CACHE_TTL_S, self._evict, key)
        else:
            del self._shared[key]

    def _evict(self, key: tuple[Read, str]) -> None:
        self._cached_count -= 1
        del self._shared[key]


def _is_cacheable(page: Page) -> bool:
    return bool(page.events) and page.events[0].revision != page.changes.compacted


def encode_event(event: KvEvent) -> Event:
    if event.deleted:
        fields = {"type": _DELETE, "kv": {"key": bytes_of(event.pair.key), "mod_revision": event.revision}}
    else:
        fields = {"kv": key_value(event.pair)}
    if event.previous is not None:
        fields["prev_kv"] = key_value(event.previous)
    response = wire.WatchResponse(events=[fields])
    lock_key = event.pair.key if event.pair.key.endswith("/.lock") else ""
    return Event(_DELETE if event.deleted else _PUT, event.revision, response.SerializeToString(), lock_key)


def without_transient_puts(events: list[Event]) -> list[Event]:
    """Omit each put of a lock's key that the same revision deletes afterwards, as a release does. etcd
    never sends such a pair, and Go's `Observe` would take the put for a leader that never resigns."""
    deleted_at = {
        (event.revision, event.lock_key): place
        for place, event in enumerate(events)
        if event.lock_key and event.type == _DELETE
    }
    if not deleted_at:
        return events
    return [
        event
        for place, event in enumerate(events)
        if event.type == _DELETE or place > deleted_at.get((event.revision, event.lock_key), -1)
    ]
