"""`?cached`: serves the reads of one HTTP request from the agent's views, and applies `Cache-Control`.

A response may be built from several reads, such as a prepared query, its instances and the
coordinates. It is a hit only if all of them are, and it is as old as the oldest.

Views arrive one by one, so one of them may lack a change that another already has. A response must
not report the index of that change, because the client's next blocking query would not wake for the
rest. `complete_index` returns the index that it may report.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable

from coordd.messages.client import ReadResult
from coordd.messages.query import Checks, ListCoordinates
from coordd.messages.server_health import ServerStatuses
from coordd.types import Index
from coordd_agent.cluster_client import suppress_transient
from coordd_agent.consul.parameters import CacheControl
from coordd_agent.requests.dispatch import Cached
from coordd_agent.views.remote import AnyQuery

_REVALIDATION_SHARE = 0.5
"""The share of a request's remaining time that a revalidation gets if `stale-if-error` applies."""
_CATCH_UP_S, _MAX_CATCH_UP_S = 0.5, 4.0
"""Timeout for a read that only `min_index` requires. It doubles with each `restart`."""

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
        """The new index that a blocking query is about to return. A view that may lack it is fetched."""
        self.has_missing_view = False
        """Whether the response leaves out a view that could not be loaded."""
        self._newest_index = 0
        self._catch_up_s = _CATCH_UP_S

    def restart(self) -> None:
        """Forget all reads, before the response is built again."""
        self._reads.clear()
        self._revalidation_failed = self.has_missing_view = False
        self.min_index = self._newest_index = 0
        self._catch_up_s = min(2 * self._catch_up_s, _MAX_CATCH_UP_S)

    async def validate(
        self, query: AnyQuery, cached: Cached, fetch: Fetch, budget_s: float, catch_up: Fetch | None = None
    ) -> ReadResult:
        """Return the cached result, or a newer one: from `fetch` if `Cache-Control` requires that, or from
        `catch_up` (by default `fetch`) if only `min_index` does. Raises: CoorddError."""
        result, committed = None, self._newest_index
        if not self._control.requires_revalidation(cached.age_s):
            if self.min_index and self._may_lag(query, cached, self.min_index, self._arrival(self.min_index)):
                result = await self._try_fetch(cached, catch_up or fetch, min(self._catch_up_s, budget_s))
        elif self._control.allows_stale(cached.age_s):
            result = await self._try_fetch(cached, fetch, budget_s * _REVALIDATION_SHARE)
        else:
            result = await fetch()
        if result is not None:
            cached = Cached(result, False, result.age_ms / 1000, complete_index=max(committed, result.index))
        self.record(query, cached)
        return cached.result

    def accepts(self, age_s: float) -> bool:
        """Return whether `Cache-Control` allows a result of this age while the servers are unavailable."""
        return not self._control.requires_revalidation(age_s) or self._control.allows_stale(age_s)

    def complete_index(self, index: Index) -> Index:
        """Return `index`, or a lower index whose changes all reads are known to have."""
        if self.has_missing_view:
            return 1
        arrival = self._arrival(index)
        lagging = (read for query, read in self._reads.items() if self._may_lag(query, read, index, arrival))
        return min((max(1, read.complete_index) for read in lagging), default=index)

    def _arrival(self, index: Index) -> float:
        """Return when the first view with the change at `index` arrived."""
        return min((read.received_at for read in self._reads.values() if read.result.index >= index), default=math.inf)

    def _may_lag(self, query: AnyQuery, cached: Cached, index: Index, arrival: float) -> bool:
        """Return whether a view may lack the change at `index`. It can't if a server has confirmed the
        view since the `arrival` of that change in another one."""
        if max(cached.result.index, cached.complete_index) >= index or cached.current_at > arrival:
            return False
        value = cached.result.value
        if isinstance(value, ServerStatuses) and set(value.statuses.values()) == {"passing"}:
            others = (read.result.value for read in self._reads.values())  # a check list may say the same
            return not any(isinstance(other, Checks) and other.servers_passing for other in others)
        return not isinstance(query, ListCoordinates)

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
        self._newest_index = max(self._newest_index, cached.result.index)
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
