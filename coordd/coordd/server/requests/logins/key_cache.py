"""The leader's cache of identity providers' keys, and the requests that wait for a fetch.

The contract, for each source (a URL with its CA certificate):

1. Keys stay in this server's memory. They decide whether the leader proposes a token, and are never
   an input of the state machine.
2. Only a request causes a fetch. One fetch runs at a time, outside the loop, and the next starts at
   least `MIN_INTERVAL_S` after it has ended, whatever its result.
3. A successful fetch replaces all keys, even if none is usable. A failed fetch changes none.
4. A login that no cached key verifies waits for a fetch that starts after its arrival. So a new key
   works at once, even if other clients keep sending unknown key ids.
5. A login waits for a refresh if the last fetch is older than `MAX_AGE_S`, so withdrawn keys stop
   working.
6. After a failed fetch, cached keys work without waiting, and other logins get the cause.
7. Waiting requests have a quota, and resume before their deadlines.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from coordd.access.key_sources import FETCH_TIMEOUT_S, FetchError, KeySet, KeySource
from coordd.backoff import time_to_work
from coordd.errors import BusyError
from coordd.messages.client import ReplyBody
from coordd.quotas import OF_CONNECTION, Caller, Share
from coordd.server.deps import Deps
from coordd.server.requests.barrier import HeldRequest, ReadBarrier
from coordd.server.rpc.quotas import RequestQuota
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.runtime.key_fetch import KeyFetch

MIN_INTERVAL_S = 5.0
MAX_AGE_S = 300.0
MAX_SOURCES = 256
MAX_FETCHES = 16
MAX_WAITING = 2048
_OVERDUE_S = FETCH_TIMEOUT_S + 1
"""A fetch that takes this long has failed. Its thread is stuck in a name lookup."""
_MAX_WAIT_S = MIN_INTERVAL_S + 2 * _OVERDUE_S
_OF_SOURCE = Share(1 / 2, "for this auth method")


class _Waiting(NamedTuple):
    request: HeldRequest
    caller: Caller
    until: float


@dataclass(slots=True)
class CachedKeys:
    """The result of a source's last fetch, and the keys of its last successful one."""

    keys: KeySet = field(default_factory=KeySet)
    error: str = ""
    started_at: float = -math.inf
    ended_at: float = -math.inf
    running: KeyFetch | None = None
    running_since: float = math.inf
    """Infinite unless a fetch is running and not yet overdue."""
    is_wanted: bool = False
    """Whether a fetch starts as soon as the limits allow it."""
    waiting: list[_Waiting] = field(default_factory=list)

    def is_older(self, seconds: float, now: float) -> bool:
        """Return whether the last fetch ended at least this long ago."""
        return now - self.ended_at >= seconds

    def is_failing(self, now: float) -> bool:
        """Return whether the last fetch failed, and another can't start yet."""
        is_stuck = self.running is not None and self.running_since == math.inf
        return bool(self.error) and (is_stuck or not self.is_older(MIN_INTERVAL_S, now))


class KeyCache:
    def __init__(self, deps: Deps, barrier: ReadBarrier) -> None:
        self._deps = deps
        self._barrier = barrier
        self._sources: dict[KeySource, CachedKeys] = {}
        """In the order of their last use."""
        self._fetches = 0
        self._quota = RequestQuota(MAX_WAITING, "requests that wait for an identity provider")

    def get(self, source: KeySource, now: float) -> CachedKeys:
        """Return a source's entry, which is empty at first. Raises: BusyError."""
        cached = self._sources.pop(source, None)
        if cached is None and len(self._sources) >= MAX_SOURCES:
            self._evict(now)
        cached = self._sources[source] = cached or CachedKeys()
        return cached

    def _evict(self, now: float) -> None:
        for source, cached in self._sources.items():
            if not (cached.running or cached.waiting) and cached.is_older(MIN_INTERVAL_S, now):
                del self._sources[source]
                return
        raise BusyError(f"more than {MAX_SOURCES} identity providers are in use: try again")

    def refresh(self, source: KeySource, now: float) -> None:
        """Start a fetch as soon as the limits allow it, unless one is running."""
        cached = self.get(source, now)
        cached.is_wanted = cached.running is None
        self._start_if_due(source, cached, now)

    def wait(
        self, source: KeySource, waiter: Waiter, then: Callable[[float], ReplyBody | None], arrived: float, now: float
    ) -> bool:
        """Refresh the keys, and answer with `then(now)` once a fetch has ended or the deadline is
        near. Returns False if the request has waited long enough since it `arrived`. Raises:
        BusyError."""
        self.refresh(source, now)
        until = arrived + min(time_to_work(waiter.deadline - arrived, share=0.3), _MAX_WAIT_S)
        if now >= until:
            return False
        caller = (OF_CONNECTION, waiter.connection), (_OF_SOURCE, source)
        self._quota.admit(caller, waiter.size)
        self._sources[source].waiting.append(_Waiting(HeldRequest(waiter, then), caller, until))
        return True

    def tick(self, now: float) -> None:
        """Collect the results of fetches, resume waiting requests, and start the fetches that are due."""
        for source, cached in self._sources.items():
            has_ended = self._collect(source, cached, now)
            if cached.waiting:
                waiting, cached.waiting = cached.waiting, []
                for held in waiting:
                    if has_ended or now >= held.until:
                        self._resume(held)
                    else:
                        cached.waiting.append(held)
            self._start_if_due(source, cached, now)

    def _start_if_due(self, source: KeySource, cached: CachedKeys, now: float) -> None:
        if cached.is_wanted and cached.is_older(MIN_INTERVAL_S, now) and self._fetches < MAX_FETCHES:
            cached.running, cached.running_since, cached.is_wanted = self._deps.start_key_fetch(source), now, False
            self._fetches += 1

    def _collect(self, source: KeySource, cached: CachedKeys, now: float) -> bool:
        """Record the result of the running fetch, and return whether there is a new one."""
        fetch = cached.running
        if fetch is None:
            return False
        if not fetch.done():
            if now - cached.running_since < _OVERDUE_S:
                return False
            self._record(source, cached, f"no complete response within {FETCH_TIMEOUT_S:g} s", now)
            return True
        cached.running = None
        self._fetches -= 1
        if cached.running_since == math.inf:  # it was recorded as overdue
            cached.ended_at = now
            return False
        if (error := fetch.exception()) is None:
            self._replace_keys(source, cached, fetch.result())
        self._record(source, cached, _describe(error), now)
        return True

    def _replace_keys(self, source: KeySource, cached: CachedKeys, keys: KeySet) -> None:
        url = _shown_url(source)
        is_changed = keys.skipped != cached.keys.skipped
        if not keys and (is_changed or cached.keys or cached.ended_at == -math.inf):
            self._deps.log.warning("no usable JWT keys", url=url, error=keys.describe_unusable())
        elif keys.skipped and is_changed:  # many providers also publish keys for encryption
            self._deps.log.info("skipped JWT keys", url=url, skipped=keys.describe_skipped(), usable=len(keys))
        cached.keys = keys

    def _record(self, source: KeySource, cached: CachedKeys, error: str, now: float) -> None:
        url = _shown_url(source)
        if error and error != cached.error:
            self._deps.log.warning("cannot fetch JWT keys", url=url, error=error, cached_keys=len(cached.keys))
        elif cached.error and not error:
            self._deps.log.info("fetched JWT keys again", url=url)
        cached.error, cached.started_at, cached.ended_at = error, cached.running_since, now
        cached.running_since = math.inf

    def _resume(self, held: _Waiting) -> None:
        """Pass a request to the barrier, which serves it within the loop's time slices."""
        waiter = held.request.waiter
        self._quota.finish(held.caller, waiter.size)
        try:
            self._barrier.make_runnable(self._barrier.admit(held.request))
        except BusyError as error:
            self._deps.replies.send_to(waiter, error_body(error))


def _shown_url(source: KeySource) -> str:
    return source.url.partition("?")[0]  # a query may contain a secret


def _describe(error: BaseException | None) -> str:
    if error is None or isinstance(error, FetchError):
        return str(error or "")
    if isinstance(error, ImportError):
        return "PyJWT is missing on the servers: pip install 'coordd[jwt]' there"
    return f"unexpected {type(error).__name__}"
