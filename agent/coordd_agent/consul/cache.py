"""`?cached`: serves the reads of one HTTP request from the agent's views, and applies `Cache-Control`.

A response may be built from several reads, such as a prepared query, its instances and the
coordinates. It is a hit only if all of them are, and it is as old as the oldest.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable

from coordd.messages.client import ReadResult
from coordd.messages.query import ListCoordinates
from coordd_agent.cluster.remote import AnyQuery
from coordd_agent.cluster_client import suppress_transient
from coordd_agent.consul.parameters import CacheControl
from coordd_agent.requests.dispatch import Cached

_REVALIDATION_SHARE = 0.5
"""The share of a request's remaining time that a revalidation gets if `stale-if-error` applies."""
_CATCH_UP_S = 0.5
"""Timeout for a read that only `min_index` requires. Hung servers delay a response by this much."""

Fetch = Callable[[], Awaitable[ReadResult]]
"""Reads a query from the servers."""


class CachedReads:
    """The reads of one request that has `?cached`."""

    def __init__(self, control: CacheControl) -> None:
        self._control = control
        self._reads: dict[AnyQuery, Cached] = {}
        """The latest result of each query. A blocking query repeats its reads after the wait."""
        self._missed = False
        self._revalidation_failed = False
        self.min_index = 0
        """The new index that a blocking query is about to return. Views arrive one by one, so a view with a
        lower index may still lack that change, and the client's next request would not wake for it."""

    async def validate(self, query: AnyQuery, cached: Cached, fetch: Fetch, budget_s: float) -> ReadResult:
        """Return the cached result, or the result of `fetch` if `Cache-Control` or `min_index` requires
        a newer one. Raises: CoorddError."""
        is_required = self._control.requires_revalidation(cached.age_s)
        if is_required or (self._may_lag(cached) and not isinstance(query, ListCoordinates)):
            if not is_required:
                result = await self._try_fetch(cached, fetch, min(_CATCH_UP_S, budget_s))
            elif self._control.allows_stale(cached.age_s):
                result = await self._try_fetch(cached, fetch, budget_s * _REVALIDATION_SHARE)
            else:
                result = await fetch()
            if result is not None:
                cached = Cached(result, False, result.age_ms / 1000)
        self.record(query, cached)
        return cached.result

    def _may_lag(self, cached: Cached) -> bool:
        """Return whether a view may lack the change of `min_index`. It can't if a server has confirmed
        the view since that change arrived in another one."""
        if cached.result.index >= self.min_index:
            return False
        arrivals = (read.received_at for read in self._reads.values() if read.result.index >= self.min_index)
        return cached.current_at <= min(arrivals, default=math.inf)

    async def _try_fetch(self, cached: Cached, fetch: Fetch, timeout_s: float) -> ReadResult | None:
        """Return None after a transient error, or at once if the cluster is known to be unavailable."""
        if self._revalidation_failed or not cached.result.known_leader:
            return None
        with suppress_transient():
            async with asyncio.timeout(timeout_s):
                return await fetch()
        self._revalidation_failed = True
        return None

    def record(self, query: AnyQuery, cached: Cached) -> None:
        self._reads[query] = cached
        self._missed = self._missed or not cached.hit

    @property
    def is_fresh_hit(self) -> bool:
        """Whether all reads were hits on up-to-date views, which the request accepts without revalidation."""
        is_fresh = not any(read.age_s for read in self._reads.values())
        return is_fresh and not self._missed and not self._control.requires_revalidation(0.0)

    def headers(self) -> dict[str, str]:
        """Return the headers that describe all reads so far. A miss has an `Age` only if some of
        its data is old."""
        if not self._reads:
            return {}
        age_s = max(read.age_s for read in self._reads.values())
        known_leader = all(read.result.known_leader for read in self._reads.values())
        headers = {
            "X-Cache": "MISS" if self._missed else "HIT",
            "X-Consul-KnownLeader": "true" if known_leader else "false",
            "X-Consul-LastContact": str(max(0, *(read.result.age_ms for read in self._reads.values()))),
        }
        return headers if self._missed and age_s < 1 else headers | {"Age": str(int(age_s))}
