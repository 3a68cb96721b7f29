"""A cache of the query results that DNS uses. Subscriptions keep it current, and it still answers
while no server is reachable.

    await cache.wait_for([query])    # subscribe, and wait for the first result
    cache.peek(query)                # the last result, or None

An entry is evicted when the cache is full, or after `idle_s` without use. Idle entries are kept
while the agent is disconnected, because they could not be fetched again. Negative entries have
their own limit and are evicted first, because any DNS client can make up names.
"""

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping
from functools import partial

from coordd.backoff import Backoff
from coordd.errors import DeniedError
from coordd.messages.client import ServerInfo, View
from coordd.messages.query import Coordinates, ListCoordinates, QueryResult
from coordd_agent.access.authorizers import HELD_S
from coordd_agent.cluster.client import ClusterClient
from coordd_agent.cluster.remote import AnyQuery, follow
from coordd_agent.cluster.subscriptions import StartTask, encoded_size, is_empty, size_after
from coordd_agent.internal_errors import to_client_error
from coordd_agent.settings import CacheSettings

log = logging.getLogger(__name__)

RETRY_S, MAX_RETRY_S = 0.5, 15.0
COORDINATES_INTERVAL_S = 30.0
"""How often the coordinates of all nodes are fetched. They change all the time, but only a little."""


class _Entry:
    def __init__(self, query: AnyQuery) -> None:
        self.query = query
        self.value: QueryResult | None = None
        self.size = 0
        self.received_at = 0.0
        self.used_at = time.monotonic()
        self.refused_at: float | None = None
        """Since when the servers refuse the token, or None."""
        self.settled = asyncio.Event()
        """Set when there is a result, or when there will be none for now."""
        self.task: asyncio.Task[None] | None = None

    @property
    def absent(self) -> bool:
        return is_empty(self.value)


class Cache:
    def __init__(
        self,
        cluster: ClusterClient,
        settings: CacheSettings,
        start_task: StartTask,
        *,
        on_change: Callable[[AnyQuery], None] = lambda query: None,
        trusted: Callable[[], bool] = lambda: True,
        own: Callable[[AnyQuery], QueryResult | None] = lambda query: None,
        subscribe: Callable[[AnyQuery, str | None], AsyncGenerator[View]] | None = None,
    ) -> None:
        """`subscribe` follows a query with a token; None subscribes directly at the servers.
        `on_change` is called when a result changes or is evicted. `trusted` returns whether ACL
        filtering is intentional. `own` answers a query from this host's registrations."""
        self.token: str | None = None
        """Token for the queries; None stands for the agent's own. Call `renew` after a change."""
        self.denied = False
        """Whether the servers have refused the token, and have accepted no query since."""
        self.server_list: tuple[ServerInfo, ...] = ()
        self.bytes = 0
        self._cluster = cluster
        self._settings = settings
        self._start_task = start_task
        self._on_change = on_change
        self._trusted = trusted
        self._own = own
        self._subscribed = subscribe or partial(follow, cluster)
        # Least recently used first. An entry is in exactly one of them.
        self._present: OrderedDict[AnyQuery, _Entry] = OrderedDict()
        self._absent: OrderedDict[AnyQuery, _Entry] = OrderedDict()
        self._contact_at = time.monotonic()
        self._next_contact_s = 0.0
        self._held = False

    # --- what is known ------------------------------------------------------------------------------------------------

    def peek(self, query: AnyQuery) -> QueryResult | None:
        entry = self._present.get(query) or self._absent.get(query)
        if entry is None or entry.value is None:
            return None
        self._use(entry)
        return entry.value if self.fresh() else None

    def __contains__(self, query: AnyQuery) -> bool:
        """Return whether the cache has a non-empty result, without counting that as a use."""
        return query in self._present

    def of_this_host(self, query: AnyQuery) -> QueryResult | None:
        """Return what this host itself knows, if no server can be reached."""
        return None if self._cluster.connected else self._own(query)

    def fresh(self) -> bool:
        """Return whether results may still be used: a server has answered within `max_stale_ms`."""
        limit = self._settings.max_stale_ms
        return not limit or (time.monotonic() - self._contact_at - self._next_contact_s) * 1000 <= limit

    def crowded(self) -> bool:
        """Return whether the negative cache is full."""
        return len(self._absent) >= self._settings.max_absent

    async def wait_for(self, queries: Iterable[AnyQuery]) -> None:
        entries = [self._subscribe(query) for query in queries]
        for entry in entries:
            await entry.settled.wait()

    @property
    def silence_s(self) -> float:
        return time.monotonic() - self._contact_at

    def recent(self) -> list[tuple[AnyQuery, QueryResult]]:
        """Return the non-empty results, most recently used first."""
        return [(entry.query, entry.value) for entry in reversed(self._present.values()) if entry.value is not None]

    def restore(self, results: Mapping[AnyQuery, QueryResult], age_s: float) -> None:
        """Load results saved before a restart, for use until the servers send new ones."""
        self._contact_at = time.monotonic() - age_s
        for query, value in reversed(list(results.items())):
            if query not in self._present and not is_empty(value):
                entry = self._present[query] = _Entry(query)
                entry.value, entry.size, entry.received_at = value, encoded_size(value), self._contact_at
                self.bytes += entry.size
                entry.settled.set()
                entry.task = self._start_task(self._follow(entry))
        self._enforce_limits()

    def ages(self) -> dict[AnyQuery, float]:
        """Return for each result how many seconds ago it was last known to be up to date."""
        return {entry.query: self._age(entry) for entry in self._entries() if entry.value is not None}

    def __len__(self) -> int:
        return len(self._present) + len(self._absent)

    # --- upkeep -------------------------------------------------------------------------------------------------------

    def contact(self, at: float, next_in_s: float = 0.0) -> None:
        """Record that a server responded at this monotonic time, when all results were current.
        They don't age until the next request to a server, in `next_in_s`."""
        self._contact_at = max(self._contact_at, at)
        self._next_contact_s = next_in_s or self._next_contact_s

    def sweep(self, also_used: Collection[AnyQuery]) -> None:
        """Evict idle results. `also_used` lists queries that were answered without this cache, such
        as from the DNS packet cache."""
        for query in also_used:
            entry = self._present.get(query) or self._absent.get(query)
            if entry is not None:
                self._use(entry)
        if not self._cluster.connected:
            return
        limit = time.monotonic() - self._settings.idle_s
        for entry in [entry for entry in self._entries() if entry.used_at < limit]:
            self._evict(entry)

    def renew(self) -> None:
        """Resubscribe to every query with the current token, keeping the results meanwhile."""
        for entry in self._entries():
            if entry.task is not None:
                entry.task.cancel()
            entry.task = self._start_task(self._follow(entry))

    def hold(self) -> None:
        self._held = True

    # --- inside -------------------------------------------------------------------------------------------------------

    def _entries(self) -> list[_Entry]:
        return [*self._present.values(), *self._absent.values()]

    def _age(self, entry: _Entry) -> float:
        # Changes are pushed at once, so a result was right for as long as servers have answered.
        return time.monotonic() - max(entry.received_at, self._contact_at)

    def _use(self, entry: _Entry) -> None:
        entry.used_at = time.monotonic()
        (self._absent if entry.query in self._absent else self._present).move_to_end(entry.query)

    def _subscribe(self, query: AnyQuery) -> _Entry:
        entry = self._present.get(query) or self._absent.get(query)
        if entry is None:
            entry = self._absent[query] = _Entry(query)
            entry.task = self._start_task(self._follow(entry))
            self._enforce_limits()
        return entry

    async def _follow(self, entry: _Entry) -> None:
        backoff = Backoff(RETRY_S, MAX_RETRY_S)
        while True:
            try:
                async with contextlib.aclosing(self._subscribed(entry.query, self.token)) as views:
                    async for view in views:
                        self._take(entry, view)
                        backoff.reset()
                        if isinstance(entry.query, ListCoordinates):
                            break
            except Exception as error:
                to_client_error(error)
                if isinstance(error, DeniedError):
                    self._note_denied(str(error))
                    entry.refused_at = entry.refused_at or time.monotonic()
                    if time.monotonic() - entry.refused_at >= HELD_S:
                        self._evict(entry)
                        return
                entry.settled.set()
            is_coordinates = isinstance(entry.value, Coordinates)
            await asyncio.sleep(COORDINATES_INTERVAL_S if is_coordinates else backoff.next_with_jitter())

    def _take(self, entry: _Entry, view: View) -> None:
        if self._held:
            return
        if view.filtered and is_empty(view.value) and not entry.absent and not self._trusted():
            # ACLs were enabled, or the token was deleted: keep the last result until there is a
            # valid token again. A token that still sees some rows has permissions, so its filtered
            # result is used.
            self._note_denied("rows are hidden")
            return
        changed = entry.value != view.value
        entry.received_at = time.monotonic()
        self.contact(entry.received_at)
        self.denied, entry.refused_at = False, None
        # An equal result replaces the old one too: the next result will share its entries.
        self.bytes -= entry.size
        entry.value, entry.size = view.value, size_after(entry.size, entry.value, view.value)
        self.bytes += entry.size
        if changed:
            source, target = (self._present, self._absent) if entry.absent else (self._absent, self._present)
            if source.pop(entry.query, None) is not None:
                target[entry.query] = entry
            self._on_change(entry.query)
        entry.settled.set()
        self._enforce_limits()

    def _note_denied(self, reason: str) -> None:
        if not self.denied:
            log.warning("subscription denied; answers continue from the cache: %s", reason)
        self.denied = True

    def _enforce_limits(self) -> None:
        while len(self._absent) > self._settings.max_absent:
            self._evict(next(iter(self._absent.values())))
        while self._present and (
            len(self._present) > self._settings.max_entries or self.bytes > self._settings.max_bytes
        ):
            self._evict(next(iter(self._present.values())))

    def _evict(self, entry: _Entry) -> None:
        self._present.pop(entry.query, None)
        self._absent.pop(entry.query, None)
        self.bytes -= entry.size
        entry.settled.set()
        if entry.task is not None:
            entry.task.cancel()
        self._on_change(entry.query)
