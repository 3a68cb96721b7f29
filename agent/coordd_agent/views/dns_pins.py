"""Decides which views the agent keeps for DNS, and which result of each DNS may use.

    await pins.wait_for([query])    # pin the view in `table.py`, and wait for its first result
    pins.peek(query)                # the last result, or None

DNS keeps a view's last result in an outage, and if the subscription is denied or replaced. That
result keeps its own `Freshness`, and ages from then on. A result that a valid token may no longer read
is dropped, and so is one whose subscription fails with another permanent error.

A result is never replaced by one with a lower index from the same cluster, unless a server that has
since been in contact with a leader confirms that one: a remote datacenter, for example, may have been
bootstrapped again. The client library has the same rule, but only within one subscription.

A view is unpinned when the cache is full, or after `idle_s` without use. An idle view is kept while
it is not current, because it could not be fetched again. Negative entries have their own limit and
are evicted first, because any DNS client can make up names. A query template may match all those
names, so its results count as negative entries do once the cache is full.

A server has a limited number of watches, so a result may have no subscription:

- If a server refuses the subscription, the result is read instead, and is valid for `REREAD_S`.
- While the servers are short of watches, idle results are *parked*: they give up their subscriptions,
  and subscribe only briefly every few minutes, so that an outage finds them fairly recent.

The next use of such a result fetches it again, and withholds it meanwhile.

Results from the disk cache are withheld at first, as if they were missing, so that a query waits for
the servers' result. That wait ends for all of them at once.
"""

import asyncio
import copy
import itertools
import logging
import math
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from coordd.backoff import Backoff
from coordd.client import settings as client_settings
from coordd.client.freshness import Freshness
from coordd.errors import CoorddError, DeniedError, InvalidError, NoPathError, RequestError
from coordd.messages import reasons
from coordd.messages.client import ServerInfo, View
from coordd.messages.prepared_query import OUTLINE, FindPreparedQuery, PreparedQueries, PreparedQueryInfo
from coordd.messages.query import Health, ListCoordinates, NodeCatalog, QueryResult, ServiceHealth
from coordd.services.query_selection import select_instances
from coordd.types import Index
from coordd_agent.access.authorizers import HELD_S
from coordd_agent.settings import CacheSettings
from coordd_agent.views.prepared_queries import instances_query, remote_instances_query
from coordd_agent.views.remote import (
    NO_PATH,
    POLL_S,
    AnyQuery,
    JoinedNames,
    JoinedServers,
    RemoteQuery,
    RemoteSelection,
    has_left,
    lacks_known_names,
)
from coordd_agent.views.table import KEPT_S, SharedView, Subscriptions, encoded_size, is_empty

log = logging.getLogger(__name__)

RETRY_S, MAX_RETRY_S = 0.5, 15.0
"""Backoff after a permanent error, which an operator may correct."""
_OVERDUE_S = 0.9
"""When a first result is overdue: just before a query's default `max_wait_ms` ends."""
CONNECT_WAIT_S, RESULT_WAIT_S = 1.0, 3.0
"""How long restored results are withheld if no server is connected by then, and how long at most."""
_RECHECK_S = 0.5
"""How often an ignored or a failover result is checked for a confirmation, which wakes no follower."""
REREAD_S = 1.0
"""How long a result is used that was read because its subscription is refused."""
PARK_AFTER_S, PARKED_S = 60.0, 600.0
"""After what idle time a result may be parked, and for how long at most it then has no subscription."""
_SHORTAGE_S = 60.0
"""How long after a refusal the servers count as short of watches."""
_HIDDEN = "rows are hidden"


def _now() -> float:
    return client_settings.clock()


class CachedView(NamedTuple):
    """A result as the disk cache saves it."""

    query: AnyQuery
    value: QueryResult | None
    current_at: float
    """The result has all changes that were committed before this time of `settings.clock`."""
    is_denied: bool = False
    version: int = 0
    """Within one process, equal versions mean the same query and equal values."""
    view_index: Index = 0
    """The result's index in the cluster `cluster_id`, or 0 if it is unknown."""
    cluster_id: str = ""


class _Pin:
    def __init__(self, query: AnyQuery) -> None:
        self.query = query
        self.value: QueryResult | None = None
        self.freshness = Freshness()
        self.size = self.version = self.index = 0
        self.cluster_id = ""
        self.stored_at = -math.inf
        self.is_withheld = False
        """Whether the value may be outdated, as one from the disk cache, and the servers may be about to replace it."""
        self.is_refused = False
        """Whether the subscription waits for room at a server."""
        self.needs_fetch = False
        """Whether the result is parked, or was read more than `REREAD_S` ago."""
        self.added_at = self.used_at = _now()
        self.denial = ""
        """Why the servers have denied the view since `denied_at`, or ""."""
        self.denied_at = math.inf
        self.failure = ""
        """The permanent error, other than a denial, that has ended the subscription since the last result, or ""."""
        self.backoff = Backoff(RETRY_S, MAX_RETRY_S)
        self.settled = asyncio.Event()
        """Set when there is a result, or when there will be none for now."""
        self.waiters = 0
        self.is_templated = False
        self.release: Callable[[], None] = lambda: None
        """Unpins the view, or cancels the timer that would pin it again."""
        self.cancel_recheck: Callable[[], None] = lambda: None
        self.cancel_read: Callable[[], object] = lambda: None
        """Cancels the read for a refused subscription, or the timer that ends the validity of its result."""

    @property
    def absent(self) -> bool:
        return is_empty(self.value)

    def is_newer_than(self, index: Index, cluster_id: str, confirmed_at: float) -> bool:
        """Return whether a result with this index, which was current at `confirmed_at`, is outdated."""
        is_same_cluster = cluster_id == self.cluster_id or not (cluster_id and self.cluster_id)
        return is_same_cluster and index < self.index and confirmed_at < self.stored_at

    def cancel_pending(self) -> None:
        self.cancel_recheck()
        self.cancel_read()

    def settle(self) -> None:
        self.is_withheld = False
        self.settled.set()


class DnsPins:
    def __init__(
        self,
        subscriptions: Subscriptions,
        settings: CacheSettings,
        *,
        on_change: Callable[[AnyQuery], None] = lambda query: None,
        trusted: Callable[[], bool] = lambda: True,
        own: Callable[[AnyQuery], QueryResult | None] = lambda query: None,
        foreign_cluster: Callable[[], str] = lambda: "",
    ) -> None:
        """`on_change` is called when a result changes, expires, is denied or is evicted. `trusted`
        returns whether ACL filtering is intentional. `own` answers a query from this host's registrations.
        `foreign_cluster` returns the id of a cluster that answers in place of the agent's own, or ""."""
        self.token: str | None = None
        """Token for the queries; None stands for the agent's own. Call `renew` after a change."""
        self.denied = False
        """Whether the servers have refused the token, and have accepted no query since."""
        self.server_list: tuple[ServerInfo, ...] = ()
        self.bytes = 0
        self.max_age_s = settings.max_stale_ms / 1000 or math.inf
        self._subscriptions = subscriptions
        self._settings = settings
        self._versions = itertools.count(1)
        self._is_withholding = False
        self._overdue_at = -math.inf
        """When a query last waited in vain for a withheld result."""
        self._on_change = on_change
        self._trusted = trusted
        self._own = own
        self._foreign_cluster = foreign_cluster
        # Least recently used first. A pin is in exactly one of them.
        self._present: OrderedDict[AnyQuery, _Pin] = OrderedDict()
        self._absent: OrderedDict[AnyQuery, _Pin] = OrderedDict()
        self._templated: OrderedDict[AnyQuery, _Pin] = OrderedDict()
        """The pins of `_present` whose result is a rendered query template, or the instances for one of its names."""
        self._watched: dict[_Pin, bool] = {}
        """The pins that `watch_age` was called for, and whether each was current then."""
        self._expires_at = math.inf
        """No result that `peek` has returned exceeds `max_stale_ms` before this time."""

    # --- what is known ------------------------------------------------------------------------------------------------

    def peek(self, query: AnyQuery) -> QueryResult | None:
        """Return the last result, or None if there is none, or it is withheld or older than `max_stale_ms`."""
        pin = self._find(query)
        if pin is not None and pin.needs_fetch:
            self._fetch(pin)
        if pin is None or pin.value is None or pin.is_withheld:
            return None
        self._use(pin)
        if _is_no_path(pin.value):  # nothing confirms it, and a failover must still skip that datacenter
            return pin.value
        expires_at = pin.freshness.exceeds_at(self.max_age_s)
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
        pin = self._find(query)
        if pin is not None and pin.is_withheld:
            return None
        if self._subscriptions.is_connected and (
            pin is None or pin.denial or (pin.value is None and _now() - pin.added_at < _OVERDUE_S)
        ):
            return None
        return self._own(query)

    def watch_age(self, query: AnyQuery) -> float:
        """Return the age in seconds of a result that is `in` the cache, or 0 if it is current. Call
        `on_change` once when the result becomes outdated, or current again."""
        pin = self._present[query]
        if not self._watched:
            asyncio.get_running_loop().call_later(_RECHECK_S, self._check_watched)
        is_current = self._watched.setdefault(pin, pin.freshness.is_current())
        return 0.0 if is_current else max(_RECHECK_S, _now() - pin.freshness.current_at)

    def is_imminent(self, query: AnyQuery) -> bool:
        """Return whether a missing result may be about to arrive."""
        pin = self._find(query)
        if pin is not None and pin.is_withheld:
            return True
        return self._subscriptions.is_connected and (pin is None or _now() - pin.added_at < _OVERDUE_S)

    def expire(self) -> None:
        """Report the results that have exceeded `max_stale_ms` as changed. Call this before using
        an answer that was built earlier."""
        if self._expires_at == math.inf or (now := _now()) <= self._expires_at:
            return
        self._expires_at = math.inf
        for pin in self._pins():
            if (expires_at := pin.freshness.exceeds_at(self.max_age_s)) < now:
                self._on_change(pin.query)
            else:
                self._expires_at = min(self._expires_at, expires_at)

    @property
    def has_expired(self) -> bool:
        """Return whether the view of an existing local name is older than `max_stale_ms`."""
        local = (pin for pin in self._present.values() if not isinstance(pin.query, RemoteQuery | JoinedServers))
        return self.max_age_s < math.inf and any(
            pin.freshness.age() > self.max_age_s for pin in local if not pin.needs_fetch
        )

    @property
    def problem(self) -> str:
        """Return a message if the servers deny a view that DNS still serves, or ""."""
        denial = next((pin.denial for pin in self._present.values() if pin.denial), "")
        return denial and f"DNS answers are frozen, because the servers deny its token: {denial}"

    def failures(self) -> dict[AnyQuery, str]:
        """Return the views that have no result because of a permanent error other than a denial, with the errors."""
        return {pin.query: pin.failure for pin in self._pins() if pin.failure}

    def crowded(self) -> bool:
        """Return whether the negative cache is full."""
        return len(self._absent) >= self._settings.max_absent

    def is_loading(self, query: AnyQuery) -> bool:
        """Return whether `wait_for` would wait for this query."""
        pin = self._find(query)
        return pin is None or not pin.settled.is_set()

    def prefetch(self, queries: Iterable[AnyQuery]) -> None:
        """Pin the views without waiting for them. The next `wait_for` or result enforces the limits."""
        for query in queries:
            if self._find(query) is None:
                self._add(query)

    async def wait_for(self, queries: Iterable[AnyQuery]) -> None:
        pins = [self._find(query) or self._add(query) for query in queries]
        for pin in pins:
            pin.waiters += 1
        try:
            self._enforce_limits()
            for pin in pins:
                await pin.settled.wait()
        except asyncio.CancelledError:
            if any(pin.is_withheld for pin in pins):
                self._overdue_at = _now()
            self._stop_withholding()  # the query's time is over, and an old answer is better than none
            raise
        finally:
            for pin in pins:
                pin.waiters -= 1

    def views(self) -> list[CachedView]:
        """Return the empty results and then the others, each most recently used first."""
        return [self._view(pin) for pin in reversed(self._pins()) if pin.value is not None]

    def times(self) -> dict[int, float]:
        """Return the `current_at` of each of `views` by its version, at less cost."""
        held_at = self._subscriptions.held_at
        return {pin.version: min(pin.freshness.current_at, held_at) for pin in self._pins()}

    def view_of(self, query: AnyQuery) -> CachedView | None:
        pin = self._find(query)
        return None if pin is None or pin.value is None else self._view(pin)

    def restore(self, views: Sequence[CachedView]) -> None:
        """Load results saved before a restart, for use until the servers send new ones."""
        for query, value, current_at, is_denied, _, index, cluster_id in reversed(views):
            if value is None or self._find(query) is not None or (is_denied and _now() - current_at >= HELD_S):
                continue
            pin = self._add(query)
            pin.index, pin.cluster_id = index, cluster_id
            if is_denied:
                pin.denial, pin.denied_at = "it was denied before the agent restarted", current_at
            self._store(pin, value, encoded_size(value), Freshness(current_at))
        for pin in self._pins():  # instances may have been loaded before their query
            self._mark_templated(pin)
        self._enforce_limits()

    def withhold_restored(self) -> None:
        """Make queries wait briefly for the servers. Call this after `restore`, before the first query."""
        self._is_withholding = True
        for pin in self._pins():
            pin.is_withheld = True
            pin.settled.clear()
        loop = asyncio.get_running_loop()
        loop.call_later(CONNECT_WAIT_S, self._stop_withholding_if_disconnected)
        loop.call_later(RESULT_WAIT_S, self._stop_withholding)

    def ages(self) -> dict[AnyQuery, float]:
        """Return the age of each result in seconds, without those that their next use fetches again."""
        now = _now()
        pins = (pin for pin in self._pins() if pin.value is not None and not pin.needs_fetch)
        return {pin.query: pin.freshness.age(now) for pin in pins}

    def __len__(self) -> int:
        return len(self._present) + len(self._absent)

    # --- upkeep -------------------------------------------------------------------------------------------------------

    def sweep(self, also_used: Collection[AnyQuery], is_short_of_watches: bool = False) -> None:
        """Evict or park idle results. `also_used` lists queries that were answered without this cache,
        such as from the DNS packet cache. `is_short_of_watches` is the server's last report."""
        for query in also_used:
            if (pin := self._find(query)) is not None:
                self._use(pin)
        if any(isinstance(pin.query, RemoteQuery | JoinedServers) for pin in self._pins()):
            self._use(self._find(JoinedNames()) or self._add(JoinedNames()))  # it shows when a datacenter leaves
        now = _now()
        is_short_of_watches |= time.monotonic() - self._subscriptions.refused_at < _SHORTAGE_S
        may_park = is_short_of_watches and self._subscriptions.is_connected
        for pin in self._pins():
            idle_s = now - pin.used_at
            if pin.value is None:  # it is of no use in an outage, and its retries may be expensive
                is_idle = self._subscriptions.may_drop(None, idle_s, min(self._settings.idle_s, KEPT_S))
            else:
                is_idle = self._subscriptions.may_drop(pin.freshness, idle_s, self._settings.idle_s)
            if is_idle or now - pin.denied_at >= HELD_S:
                self._evict(pin)
            elif may_park and idle_s >= PARK_AFTER_S and (pin.is_refused or pin.freshness.is_current()):
                self._park(pin)

    def renew(self) -> None:
        """Resubscribe to every query with the current token, keeping the results meanwhile."""
        for pin in self._pins():
            pin.freshness = copy.copy(pin.freshness)  # other readers may keep the old subscription confirmed
            pin.release()
            self._open(pin)

    def renew_hidden(self) -> None:
        """Resubscribe where an empty result was ignored, if the token has proved valid since."""
        for pin in self._pins() if self._trusted() else ():
            if pin.denial == _HIDDEN:
                pin.release()
                self._open(pin)

    # --- inside -------------------------------------------------------------------------------------------------------

    def _pins(self) -> list[_Pin]:
        return [*self._present.values(), *self._absent.values()]

    def _find(self, query: AnyQuery) -> _Pin | None:
        return self._present.get(query) or self._absent.get(query)

    def _view(self, pin: _Pin) -> CachedView:
        current_at = min(pin.freshness.current_at, self._subscriptions.held_at)
        return CachedView(pin.query, pin.value, current_at, bool(pin.denial), pin.version, pin.index, pin.cluster_id)

    def _check_watched(self) -> None:
        for pin, was_current in list(self._watched.items()):
            if self._find(pin.query) is not pin or pin.freshness.is_current() != was_current:
                del self._watched[pin]
                self._on_change(pin.query)
        if self._watched:
            asyncio.get_running_loop().call_later(_RECHECK_S, self._check_watched)

    def _stop_withholding_if_disconnected(self) -> None:
        if not self._subscriptions.is_connected:
            self._stop_withholding()

    def _stop_withholding(self) -> None:
        for pin in self._pins() if self._is_withholding else ():
            if pin.is_withheld:
                pin.settle()
        self._is_withholding = False

    def _use(self, pin: _Pin) -> None:
        pin.used_at = _now()
        (self._absent if pin.query in self._absent else self._present).move_to_end(pin.query)
        if self._templated and pin.query in self._templated:
            self._templated.move_to_end(pin.query)

    def _add(self, query: AnyQuery) -> _Pin:
        pin = self._absent[query] = _Pin(query)
        self._mark_templated(pin)  # the template may be evicted before the result arrives
        self._open(pin)
        return pin

    def _open(self, pin: _Pin) -> None:
        pin.cancel_pending()
        pin.is_refused = False
        pin.release = self._subscriptions.pin(_narrowed(pin.query), self.token, partial(self._changed, pin))

    def _park(self, pin: _Pin) -> None:
        pin.cancel_pending()
        pin.release()
        delay_s = PARKED_S * random.uniform(0.5, 1.0)  # noqa: S311  spreads load, guards nothing
        pin.release = asyncio.get_running_loop().call_later(delay_s, self._open, pin).cancel
        pin.is_refused = False
        pin.settle()
        self._require_fetch(pin)

    def _require_fetch(self, pin: _Pin) -> None:
        pin.cancel_recheck()
        pin.freshness = copy.copy(pin.freshness)  # other readers may keep the subscription confirmed
        pin.freshness.lapse()
        pin.needs_fetch = True
        self._on_change(pin.query)  # the packet cache would answer without calling `peek`

    def _fetch(self, pin: _Pin) -> None:
        """Fetch a result that has no subscription, and withhold it meanwhile unless the servers are absent."""
        pin.needs_fetch = False
        self._use(pin)
        if self._subscriptions.is_connected and _now() - self._overdue_at > REREAD_S:
            pin.is_withheld = self._is_withholding = True
            pin.settled.clear()
        if pin.is_refused:
            self._read(pin)
        else:
            pin.release()
            self._open(pin)

    def _read(self, pin: _Pin) -> None:
        query = _narrowed(pin.query)
        assert not isinstance(query, RemoteQuery | JoinedNames | JoinedServers), "these have no subscription to refuse"
        pin.cancel_pending()
        pin.cancel_read = self._subscriptions.read(query, self.token, partial(self._was_read, pin))

    def _was_read(self, pin: _Pin, shared: SharedView) -> None:
        if shared.error is not None and not _is_outage(shared.error):
            self._take_outcome(pin, shared)
            return
        valid_s = POLL_S if isinstance(pin.query, ListCoordinates) else REREAD_S
        pin.cancel_read = asyncio.get_running_loop().call_later(valid_s, self._require_fetch, pin).cancel
        if shared.error is None:
            self._take_outcome(pin, shared)
        pin.settle()

    def _changed(self, pin: _Pin, shared: SharedView) -> None:
        pin.needs_fetch = False
        pin.is_refused = shared.is_refused and shared.error is None
        if pin.is_refused:
            self._read(pin)
        else:
            pin.cancel_read()
            self._take_outcome(pin, shared)

    def _take_outcome(self, pin: _Pin, shared: SharedView) -> None:
        pin.cancel_recheck()
        if shared.error is not None:
            pin.is_refused = False
            pin.release()
            pin.release = asyncio.get_running_loop().call_later(pin.backoff.next_with_jitter(), self._open, pin).cancel
            if self._is_revoked(pin, shared.error):
                self._evict(pin)
            elif isinstance(shared.error, DeniedError):
                self._deny(pin, str(shared.error))
            elif not _is_outage(shared.error):
                if pin.failure or not pin.absent or _may_be_oversized(pin.query, shared.error):
                    pin.failure = str(shared.error)
                self._store(pin, None, 0, Freshness())
            pin.settle()
        elif shared.view is not None:
            pin.failure = ""
            cluster_id = self._foreign_cluster() or shared.cluster_id
            self._take_unless_outdated(pin, shared.view, shared, cluster_id, self._confirmed_at(shared))

    def _confirmed_at(self, shared: SharedView) -> float:
        freshness = shared.freshness
        return min(freshness.current_at, self._subscriptions.held_at) if freshness.is_confirmed else -math.inf

    def _take_unless_outdated(
        self, pin: _Pin, view: View, shared: SharedView, cluster_id: str, confirmed_at: float
    ) -> None:
        if _is_no_path(view.value) or not pin.is_newer_than(view.index, cluster_id, confirmed_at):
            self._take(pin, view, shared, cluster_id)
            return
        pin.freshness = copy.copy(pin.freshness)  # confirmations of the subscription don't cover the kept result
        pin.settle()
        # A confirmation may be for a view that is about to be published, so it counts only after the delay.
        recheck = partial(self._take_unless_outdated, pin, view, shared, cluster_id, self._confirmed_at(shared))
        pin.cancel_recheck = asyncio.get_running_loop().call_later(_RECHECK_S, recheck).cancel

    def _is_revoked(self, pin: _Pin, error: CoorddError) -> bool:
        """Return whether a valid token has lost its permission for a result. The servers filter a
        local view, but deny a remote one."""
        is_denied = isinstance(error, DeniedError) and error.reason != reasons.UNKNOWN_TOKEN
        return is_denied and isinstance(pin.query, RemoteQuery) and pin.value is not None and self._trusted()

    def _take(self, pin: _Pin, view: View, shared: SharedView, cluster_id: str) -> None:
        if pin.value is not None and (_is_no_path(view.value) or lacks_known_names(view.value, pin.value)):
            pin.settle()
            return
        if view.filtered and is_empty(view.value) and not pin.absent and not self._trusted():
            # ACLs were enabled, or the token was deleted: keep the last result until there is a
            # valid token again. A token that still sees some rows has permissions, so its filtered
            # result is used.
            pin.freshness = copy.copy(pin.freshness)
            self._deny(pin, _HIDDEN)
            return
        if pin.value is not None and not shared.freshness.is_confirmed:
            # The server does not know how old its state is, so its result must not reset the age.
            shared.freshness.current_at = min(shared.freshness.current_at, pin.freshness.current_at)
        was_denied = bool(pin.denial)
        self.denied, pin.denial, pin.denied_at = False, "", math.inf
        pin.backoff.reset()
        # Changes that cancel each other out leave the value equal, but the disk cache needs their index.
        has_missed_changes = not view.previous and pin.index < view.changed and pin.value == view.value
        pin.index, pin.cluster_id = view.index, cluster_id
        old = pin.value
        self._store(pin, view.value, shared.value_bytes, shared.freshness)
        if isinstance(old, PreparedQueries) and isinstance(view.value, PreparedQueries) and old != view.value:
            self._renew_failover(old)
            for new in view.value.queries:
                self._prefetch_instances(pin.query, next(iter(old.queries), new), new)
        if was_denied or has_missed_changes:
            self._on_change(pin.query)
        for other in self._pins() if isinstance(pin.query, JoinedNames) else ():
            if has_left(other.query, view.value):
                self._evict(other)
        self._enforce_limits()

    def _renew_failover(self, old: PreparedQueries) -> None:
        """Fetch the remote instances of a changed query again, and withhold them meanwhile. The servers
        apply the filters that a query had when the view's blocking query began."""
        ids = {info.id for info in old.queries if info.query.datacenters or info.query.nearest_datacenters}
        for pin in self._pins() if ids else ():
            remote = pin.query.query if isinstance(pin.query, RemoteQuery) else None
            if isinstance(remote, ServiceHealth) and remote.prepared in ids:
                pin.is_withheld = self._is_withholding = True
                pin.settled.clear()
                pin.release()
                self._open(pin)

    def _prefetch_instances(self, query: AnyQuery, old: PreparedQueryInfo, new: PreparedQueryInfo) -> None:
        """Pin the views that a changed prepared query needs, so that its name resolves in a later outage."""
        if isinstance(query, RemoteQuery):
            self.prefetch([remote_instances_query(new, query.datacenter)])
            return
        before, after = instances_query(old), instances_query(new)
        successors: dict[AnyQuery, AnyQuery] = {before: after}
        joined: object = self.peek(JoinedNames()) if new.query.nearest_datacenters else ()
        for name in (*new.query.datacenters, *(joined if isinstance(joined, tuple) else ())):
            if self._find(RemoteQuery(name, before)) is not None:
                successors[RemoteQuery(name, before)] = RemoteQuery(name, after)
        # When ACLs are enabled, the servers may hide the outline's instances, so its views need a result to keep.
        is_same_service = (before.service, before.mesh) == (after.service, after.mesh)
        inherits = is_same_service and new.query.token == OUTLINE and not self._trusted()
        for predecessor, successor in successors.items():
            source, pin = self._find(predecessor), self._find(successor) or self._add(successor)
            self._mark_templated(pin)
            if pin is not source:
                self._use(pin)
            if inherits and pin.value is None and source is not None and isinstance(source.value, Health):
                selected = Health(select_instances(old.query, source.value))
                self._store(pin, selected, encoded_size(selected), copy.copy(source.freshness))

    def _mark_templated(self, pin: _Pin) -> None:
        definition = self._find(_definition_query(pin.query))
        if definition is not None and isinstance(definition.value, PreparedQueries):
            pin.is_templated = any(info.query.template for info in definition.value.queries)
        self._templated.pop(pin.query, None)
        if pin.is_templated and not pin.absent:
            self._templated[pin.query] = pin

    def _store(self, pin: _Pin, value: QueryResult | None, size: int, freshness: Freshness) -> None:
        if changed := pin.value != value:
            pin.version = next(self._versions)
        changed |= self.max_age_s < math.inf and pin.freshness is not freshness
        # An equal result replaces the old one too: the next result will share its entries.
        self.bytes += size - pin.size
        pin.value, pin.size, pin.freshness, pin.stored_at = value, size, freshness, _now()
        if changed:
            source, target = (self._present, self._absent) if pin.absent else (self._absent, self._present)
            if source.pop(pin.query, None) is not None:
                target[pin.query] = pin
            self._mark_templated(pin)
            self._on_change(pin.query)
        pin.settle()

    def _deny(self, pin: _Pin, reason: str) -> None:
        if not self.denied:
            log.warning("subscription denied; answers continue from the cache: %s", reason)
        is_new = not pin.denial and pin.value is not None
        self.denied, pin.denial, pin.denied_at = True, reason, min(pin.denied_at, _now())
        if _now() - pin.denied_at >= HELD_S:
            self._evict(pin)
        elif is_new:
            self._on_change(pin.query)

    def _enforce_limits(self) -> None:
        if (excess := len(self._absent) - self._settings.max_absent) > 0:
            # The DNS server limits the queries that wait, and so the pins that are exempt.
            for pin in [pin for pin in self._absent.values() if not pin.waiters][:excess]:
                self._evict(pin)
        while len(self._templated) > self._settings.max_absent and self._is_overfull(len(self._present)):
            self._evict(next(iter(self._templated.values())))
        while self._present and self._is_overfull(len(self._present) - len(self._templated)):
            self._evict(next(iter(self._present.values())))

    def _is_overfull(self, entries: int) -> bool:
        return entries > self._settings.max_entries or self.bytes > self._settings.max_bytes

    def _evict(self, pin: _Pin) -> None:
        self._present.pop(pin.query, None)
        self._absent.pop(pin.query, None)
        self._templated.pop(pin.query, None)
        self.bytes -= pin.size
        pin.cancel_pending()
        pin.settled.set()
        pin.release()
        self._on_change(pin.query)


def _narrowed(query: AnyQuery) -> AnyQuery:
    """Return the query for only what DNS uses of a view. A node's whole entry may exceed one response."""
    if isinstance(query, RemoteQuery) and isinstance(query.query, NodeCatalog):
        return replace(query, query=_narrowed(query.query))
    return replace(query, brief_checks=True, without_services=True) if isinstance(query, NodeCatalog) else query


def _definition_query(query: AnyQuery) -> AnyQuery:
    """Return the query for the prepared query that selects these instances, or else `query` itself."""
    instances = query.query if isinstance(query, RemoteQuery) else query
    if not (isinstance(instances, ServiceHealth) and instances.prepared):
        return query
    definition = FindPreparedQuery(instances.prepared)
    return RemoteQuery(query.datacenter, definition) if isinstance(query, RemoteSelection) else definition


def _is_outage(error: CoorddError) -> bool:
    """Return whether an error says only that no server could answer, or that the client was closed."""
    return error.retryable or isinstance(error, NoPathError) or not isinstance(error, RequestError)


def _may_be_oversized(query: AnyQuery, error: CoorddError) -> bool:
    """Return whether an error may concern a result's size, and not a name that any DNS client can invent."""
    inner = query.query if isinstance(query, RemoteQuery) else query
    return isinstance(error, InvalidError) and not isinstance(inner, FindPreparedQuery)


def _is_no_path(value: object) -> bool:
    return value is NO_PATH
