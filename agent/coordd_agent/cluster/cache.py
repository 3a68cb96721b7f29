"""Decides which views the agent keeps for DNS, and which result of each DNS may use.

    await cache.wait_for([query])    # pin the view in `subscriptions.py`, and wait for its first result
    cache.peek(query)                # the last result, or None

DNS has no way to report an error, so it keeps a view's last result if the subscription is denied or
replaced. That result keeps its own `Freshness`, and ages from then on.

A view is unpinned when the cache is full, or after `idle_s` without use. An idle view is kept while
it is not current, because it could not be fetched again. Negative entries have their own limit and
are evicted first, because any DNS client can make up names.
"""

import asyncio
import copy
import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

from coordd.backoff import Backoff
from coordd.client import settings as client_settings
from coordd.client.freshness import Freshness
from coordd.errors import DeniedError
from coordd.messages.client import ServerInfo, View
from coordd.messages.query import QueryResult
from coordd_agent.access.authorizers import HELD_S
from coordd_agent.cluster.remote import AnyQuery, RemoteQuery
from coordd_agent.cluster.subscriptions import SharedView, Subscriptions, encoded_size, is_empty
from coordd_agent.settings import CacheSettings

log = logging.getLogger(__name__)

RETRY_S, MAX_RETRY_S = 0.5, 15.0
"""Backoff after a permanent error, which an operator may correct."""
_OVERDUE_S = 0.9
"""When a first result is overdue: just before a query's default `max_wait_ms` ends."""


def _now() -> float:
    return client_settings.clock()


class _Pin:
    def __init__(self, query: AnyQuery) -> None:
        self.query = query
        self.value: QueryResult | None = None
        self.freshness = Freshness()
        self.size = 0
        self.added_at = self.used_at = _now()
        self.denial = ""
        """Why the servers have denied the view since `denied_at`, or ""."""
        self.denied_at = math.inf
        self.backoff = Backoff(RETRY_S, MAX_RETRY_S)
        self.settled = asyncio.Event()
        """Set when there is a result, or when there will be none for now."""
        self.waiters = 0
        self.release: Callable[[], None] = lambda: None
        """Unpins the view, or cancels the timer that would pin it again."""

    @property
    def absent(self) -> bool:
        return is_empty(self.value)


class Cache:
    def __init__(
        self,
        subscriptions: Subscriptions,
        settings: CacheSettings,
        *,
        on_change: Callable[[AnyQuery], None] = lambda query: None,
        trusted: Callable[[], bool] = lambda: True,
        own: Callable[[AnyQuery], QueryResult | None] = lambda query: None,
    ) -> None:
        """`on_change` is called when a result changes, expires or is evicted. `trusted` returns
        whether ACL filtering is intentional. `own` answers a query from this host's registrations."""
        self.token: str | None = None
        """Token for the queries; None stands for the agent's own. Call `renew` after a change."""
        self.denied = False
        """Whether the servers have refused the token, and have accepted no query since."""
        self.server_list: tuple[ServerInfo, ...] = ()
        self.bytes = 0
        self._subscriptions = subscriptions
        self._settings = settings
        self._max_age_s = settings.max_stale_ms / 1000 or math.inf
        self._on_change = on_change
        self._trusted = trusted
        self._own = own
        # Least recently used first. A pin is in exactly one of them.
        self._present: OrderedDict[AnyQuery, _Pin] = OrderedDict()
        self._absent: OrderedDict[AnyQuery, _Pin] = OrderedDict()
        self._expires_at = math.inf
        """No result that `peek` has returned exceeds `max_stale_ms` before this time."""

    # --- what is known ------------------------------------------------------------------------------------------------

    def peek(self, query: AnyQuery) -> QueryResult | None:
        """Return the last result, or None if there is none or it is older than `max_stale_ms`."""
        pin = self._find(query)
        if pin is None or pin.value is None:
            return None
        self._use(pin)
        expires_at = pin.freshness.exceeds_at(self._max_age_s)
        if expires_at < pin.used_at:
            return None
        self._expires_at = min(self._expires_at, expires_at)
        return pin.value

    def __contains__(self, query: AnyQuery) -> bool:
        """Return whether the cache has a non-empty result, without counting that as a use."""
        return query in self._present

    def of_this_host(self, query: AnyQuery) -> QueryResult | None:
        """Return what this host itself knows, for a query that `peek` has not answered, if the
        servers fail to supply it. A connected server may hang, or have no leader."""
        if self._subscriptions.is_connected:
            pin = self._find(query)
            if pin is None or pin.denial or (pin.value is None and _now() - pin.added_at < _OVERDUE_S):
                return None
        return self._own(query)

    def expire(self) -> None:
        """Report the results that have exceeded `max_stale_ms` as changed. Call this before using
        an answer that was built earlier."""
        if self._expires_at == math.inf or (now := _now()) <= self._expires_at:
            return
        self._expires_at = math.inf
        for pin in self._pins():
            if (expires_at := pin.freshness.exceeds_at(self._max_age_s)) < now:
                self._on_change(pin.query)
            else:
                self._expires_at = min(self._expires_at, expires_at)

    @property
    def has_expired(self) -> bool:
        """Return whether the view of an existing local name is older than `max_stale_ms`."""
        local = (pin for pin in self._present.values() if not isinstance(pin.query, RemoteQuery))
        return self._max_age_s < math.inf and any(pin.freshness.age() > self._max_age_s for pin in local)

    @property
    def problem(self) -> str:
        """Return a message if the servers deny a view that DNS still serves, or ""."""
        denial = next((pin.denial for pin in self._present.values() if pin.denial), "")
        return denial and f"DNS answers are frozen, because the servers deny its token: {denial}"

    def crowded(self) -> bool:
        """Return whether the negative cache is full."""
        return len(self._absent) >= self._settings.max_absent

    async def wait_for(self, queries: Iterable[AnyQuery]) -> None:
        pins = [self._find(query) or self._add(query) for query in queries]
        for pin in pins:
            pin.waiters += 1
        try:
            self._enforce_limits()
            for pin in pins:
                await pin.settled.wait()
        finally:
            for pin in pins:
                pin.waiters -= 1

    def recent(self) -> list[tuple[AnyQuery, QueryResult]]:
        """Return the non-empty results, most recently used first."""
        return [(pin.query, pin.value) for pin in reversed(self._present.values()) if pin.value is not None]

    def restore(self, results: Mapping[AnyQuery, QueryResult], age_s: float) -> None:
        """Load results saved before a restart, for use until the servers send new ones."""
        for query, value in reversed(list(results.items())):
            if self._find(query) is None and not is_empty(value):
                self._store(self._add(query), value, encoded_size(value), Freshness(_now() - age_s))
        self._enforce_limits()

    def ages(self) -> dict[AnyQuery, float]:
        """Return the age of each result, in seconds."""
        now = _now()
        return {pin.query: pin.freshness.age(now) for pin in self._pins() if pin.value is not None}

    def __len__(self) -> int:
        return len(self._present) + len(self._absent)

    # --- upkeep -------------------------------------------------------------------------------------------------------

    def sweep(self, also_used: Collection[AnyQuery]) -> None:
        """Evict idle results. `also_used` lists queries that were answered without this cache, such
        as from the DNS packet cache."""
        for query in also_used:
            if (pin := self._find(query)) is not None:
                self._use(pin)
        now = _now()
        for pin in self._pins():
            freshness = pin.freshness if pin.value is not None else None
            is_idle = self._subscriptions.may_drop(freshness, now - pin.used_at, self._settings.idle_s)
            if is_idle or now - pin.denied_at >= HELD_S:
                self._evict(pin)

    def renew(self) -> None:
        """Resubscribe to every query with the current token, keeping the results meanwhile."""
        for pin in self._pins():
            pin.release()
            self._open(pin)

    # --- inside -------------------------------------------------------------------------------------------------------

    def _pins(self) -> list[_Pin]:
        return [*self._present.values(), *self._absent.values()]

    def _find(self, query: AnyQuery) -> _Pin | None:
        return self._present.get(query) or self._absent.get(query)

    def _use(self, pin: _Pin) -> None:
        pin.used_at = _now()
        (self._absent if pin.query in self._absent else self._present).move_to_end(pin.query)

    def _add(self, query: AnyQuery) -> _Pin:
        pin = self._absent[query] = _Pin(query)
        self._open(pin)
        return pin

    def _open(self, pin: _Pin) -> None:
        pin.release = self._subscriptions.pin(pin.query, self.token, partial(self._changed, pin))

    def _changed(self, pin: _Pin, shared: SharedView) -> None:
        if shared.error is not None:
            pin.release()
            pin.release = asyncio.get_running_loop().call_later(pin.backoff.next_with_jitter(), self._open, pin).cancel
            if isinstance(shared.error, DeniedError):
                self._deny(pin, str(shared.error))
            pin.settled.set()
        elif shared.view is not None:
            self._take(pin, shared.view, shared)

    def _take(self, pin: _Pin, view: View, shared: SharedView) -> None:
        if view.filtered and is_empty(view.value) and not pin.absent and not self._trusted():
            # ACLs were enabled, or the token was deleted: keep the last result until there is a
            # valid token again. A token that still sees some rows has permissions, so its filtered
            # result is used.
            pin.freshness = copy.copy(pin.freshness)
            self._deny(pin, "rows are hidden")
            return
        self.denied, pin.denial, pin.denied_at = False, "", math.inf
        pin.backoff.reset()
        self._store(pin, view.value, shared.value_bytes, shared.freshness)
        self._enforce_limits()

    def _store(self, pin: _Pin, value: QueryResult, size: int, freshness: Freshness) -> None:
        changed = pin.value != value or (self._max_age_s < math.inf and pin.freshness is not freshness)
        # An equal result replaces the old one too: the next result will share its entries.
        self.bytes += size - pin.size
        pin.value, pin.size, pin.freshness = value, size, freshness
        if changed:
            source, target = (self._present, self._absent) if pin.absent else (self._absent, self._present)
            if source.pop(pin.query, None) is not None:
                target[pin.query] = pin
            self._on_change(pin.query)
        pin.settled.set()

    def _deny(self, pin: _Pin, reason: str) -> None:
        if not self.denied:
            log.warning("subscription denied; answers continue from the cache: %s", reason)
        self.denied, pin.denial, pin.denied_at = True, reason, min(pin.denied_at, _now())
        if _now() - pin.denied_at >= HELD_S:
            self._evict(pin)

    def _enforce_limits(self) -> None:
        if (excess := len(self._absent) - self._settings.max_absent) > 0:
            # The DNS server limits the queries that wait, and so the pins that are exempt.
            for pin in [pin for pin in self._absent.values() if not pin.waiters][:excess]:
                self._evict(pin)
        while self._present and (
            len(self._present) > self._settings.max_entries or self.bytes > self._settings.max_bytes
        ):
            self._evict(next(iter(self._present.values())))

    def _evict(self, pin: _Pin) -> None:
        self._present.pop(pin.query, None)
        self._absent.pop(pin.query, None)
        self.bytes -= pin.size
        pin.settled.set()
        pin.release()
        self._on_change(pin.query)
