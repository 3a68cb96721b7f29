"""A bounded set of `ServiceCache`s, each started by the first request for its service and tag.

That request waits for the first result, and concurrent requests wait for it. If it times out or is
cancelled, the next of them starts a new cache, so each request keeps its own deadline.

The caches of the pinned services start without a request, retry until they are filled, and are never evicted.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coordd.client._async.api import AsyncRequests
from coordd.client._async.caches import AsyncServiceCache
from coordd.client._async.shell import IS_ASYNC, Event, wait
from coordd.client.connections import forks
from coordd.client.internals import internals_of
from coordd.client.settings import clock
from coordd.errors import CoorddError, InvalidError, NoAnswerError

MAX_CACHES = 64
"""Over HTTP, each cache has a connection to the agent. Caches that a request is starting are not counted."""


class _Key(NamedTuple):
    service: str
    tag: str


@dataclass
class _Entry:
    cache: AsyncServiceCache
    settled: Event = field(default_factory=Event)
    """Set when the start has succeeded or failed."""
    is_filled: bool = False
    error: CoorddError | None = None
    """Why the start has failed."""
    has_instances: bool = False
    used_at: float = 0.0


class AsyncServiceCaches:
    def __init__(self, client: AsyncRequests, pinned_services: Collection[str]) -> None:
        self._client, self._pinned_services = client, pinned_services
        self._pinned: dict[str, AsyncServiceCache] = {}
        self._entries: dict[_Key, _Entry] = {}
        self._process = os.getpid()
        self._reopened: Any = None
        """The context manager of a forked child's own client."""
        self._is_closed = False
        with suppress(RuntimeError):  # no event loop is running yet
            self._start_pinned()

    async def start(self) -> None:
        """Start the pinned caches that don't run in this process, without waiting. Raises: InvalidError if closed."""
        with forks.mutex():
            if self._is_closed:
                raise InvalidError("this transport was closed")
            if self._process != os.getpid():
                await self._adopt_in_child()
            self._start_pinned()

    async def get(self, service: str, tag: str, seconds: float) -> AsyncServiceCache:
        """Return a filled cache. Raises: NoAnswerError after `seconds`; as `ServiceCache.start`."""
        key, deadline, left = _Key(service, tag), clock() + seconds, seconds
        while True:
            await self.start()
            if not tag and (cache := self._pinned.get(service)) is not None:
                return await _when_filled(cache, seconds)
            entry, is_new = self._find_or_add(key, left)
            if is_new:
                await self._start(key, entry)
            elif not entry.is_filled:
                await wait(entry.settled, left)
            if entry.is_filled:
                entry.has_instances, entry.used_at = bool(entry.cache.instances), clock()
                return entry.cache
            left = deadline - clock()
            if entry.error is not None and (is_new or left <= 0 or not entry.error.retryable):
                raise entry.error
            if left <= 0:
                raise NoAnswerError(f"service {service!r} could not be read within {seconds:g} s")

    async def close(self) -> None:
        with forks.mutex():
            self._is_closed = True
            entries, self._entries = self._entries, {}
            reopened, self._reopened = self._reopened, None
        for cache in (*self._pinned.values(), *(entry.cache for entry in entries.values())):
            await cache.close()
        if reopened is not None and self._process == os.getpid():
            await reopened.__aexit__(None, None, None)

    def _start_pinned(self) -> None:
        for service in self._pinned_services:
            if service not in self._pinned:
                cache = AsyncServiceCache(self._client, service)
                cache._start_updates()
                self._pinned[service] = cache

    def _find_or_add(self, key: _Key, seconds: float) -> tuple[_Entry, bool]:
        with forks.mutex():
            if (entry := self._entries.get(key)) is not None:
                return entry, False
            cache = AsyncServiceCache(self._client, key.service, tag=key.tag or None, wait=seconds)
            entry = self._entries[key] = _Entry(cache)
            return entry, True

    async def _adopt_in_child(self) -> None:
        """Keep the caches that resume after a fork, and open a client for new ones. This never suspends."""
        reopened = internals_of(self._client)._reopen()
        self._client = await reopened.__aenter__()
        self._reopened, self._process = reopened, os.getpid()
        self._entries = {} if IS_ASYNC else {key: entry for key, entry in self._entries.items() if entry.is_filled}
        self._pinned = {} if IS_ASYNC else {name: cache for name, cache in self._pinned.items() if cache._is_filled}

    async def _start(self, key: _Key, entry: _Entry) -> None:
        try:
            await entry.cache.start()
            entry.has_instances, entry.used_at = bool(entry.cache.instances), clock()
            entry.is_filled = True
        except CoorddError as error:
            entry.error = error
        finally:
            with forks.mutex():
                if not entry.is_filled:
                    self._entries.pop(key, None)
                unneeded = [entry] if self._is_closed else self._evict(entry)
            entry.settled.set()
        for other in unneeded:
            await other.cache.close()

    def _evict(self, newest: _Entry) -> list[_Entry]:
        """Remove and return the entries above the limit. Services without instances go first, so that
        mistyped names don't displace the caches that an outage would need."""
        older = [key for key, entry in self._entries.items() if entry.is_filled and entry is not newest]
        older.sort(key=lambda key: (self._entries[key].has_instances, self._entries[key].used_at), reverse=True)
        return [self._entries.pop(key) for key in older[MAX_CACHES - newest.is_filled :]]


async def _when_filled(cache: AsyncServiceCache, seconds: float) -> AsyncServiceCache:
    try:
        if not cache._is_filled:
            await cache._wait_for_first_result(seconds)
    except CoorddError as error:  # raising the cache's own error would extend its traceback with each request
        raise copy(error) from error.__cause__
    return cache
