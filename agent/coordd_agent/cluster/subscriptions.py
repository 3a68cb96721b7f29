"""Shares subscriptions: the agent holds one per query and token, however many local callers follow
it. Results are never shared between tokens. DNS uses them too, so `?cached` can serve what DNS has
queried, even while no server is reachable.

Lists of the catalog arrive as deltas (`coordd/messages/stream.py`), so blocking queries for them
follow the whole result and are answered from it. Other blocking queries follow only the index.

A subscription lingers for a few seconds after its last use, because a caller that loops over
blocking queries returns within that time. One that has served `latest` is kept longer, partly to
answer during an outage.

A server allows about 16,000 distinct blocking queries per connection. Callers get a `quota` of
three quarters of them, which no single token can exhaust. The rest is for the agent's own queries
and lingering subscriptions. Remote datacenters have lower limits, because a server forwards fewer
blocking queries.
"""

import asyncio
import contextlib
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from coordd.client.deltas import difference, entries_of
from coordd.errors import CoorddError, InvalidError, TransportError
from coordd.messages.client import View
from coordd.messages.prepared_query import PreparedQueries
from coordd.messages.query import (
    Catalog,
    Health,
    KvList,
    KvPairs,
    ListChecks,
    ListNodes,
    Nodes,
    QueryResult,
    ServiceHealth,
)
from coordd.messages.stream import has_deltas
from coordd.quotas import Held
from coordd.types import Index
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.quotas import TokenQuota
from coordd_agent.cluster.client import ClusterClient
from coordd_agent.cluster.remote import AnyQuery, follow
from coordd_agent.internal_errors import to_client_error

StartTask = Callable[[Coroutine[None, None, None]], "asyncio.Task[None]"]

LINGER_S, KEPT_S = 5.0, 600.0
"""How long a subscription is kept after its last use, and how long if it has answered `latest`."""
MAX_UNUSED, _UNUSED_BYTES = 2_048, 16 * 1024
"""Limit for subscriptions without followers. A large one counts once for each `_UNUSED_BYTES`."""
MAX_FOR_CALLERS = 12_288
"""Limit for the subscriptions that callers follow, together with their reads that wait at a server."""
MAX_REMOTE = 1_792
"""Limit for followed and unused subscriptions in one remote datacenter. A server passes on 2,048
waiting reads for one connection, and the rest of them is for DNS."""
QUERY_BYTES = 2 * 1024
"""Each multiple of this size of query and token costs one more quota slot."""
MAX_STREAMED_BYTES, MAX_LOADING = 64 << 20, 8
"""A blocking query follows only the index while results of deltas take this much memory, or while
this many of them are still loading, so that their size is unknown."""

_size = msgspec.msgpack.Encoder()
_NO_VALUE = KvPairs(())


class _Key(NamedTuple):
    query: AnyQuery
    token: str
    index_only: bool = False
    """Whether results are stored without their values, which blocking reads do not use."""

    @property
    def is_streamed(self) -> bool:
        return not self.index_only and isinstance(self.query, ServiceHealth | ListNodes) and has_deltas(self.query)


def encoded_size(message: object) -> int:
    return len(_size.encode(message))


def size_after(size: int, old: object, new: object) -> int:
    """Return the approximate encoded size of a result, given that of the result before. Of a list
    that was assembled from deltas, only the changed entries are encoded."""
    if not (entries_of(old) and entries_of(new)):
        return encoded_size(new)
    gone, added = difference(old, new)
    return size + sum(map(encoded_size, added)) - sum(map(encoded_size, gone))


def is_empty(value: QueryResult | None) -> bool:
    """Return whether the result is missing, or says that there is nothing."""
    match value:
        case None | Health(entries=()) | Catalog(entries=()) | Nodes(nodes=()) | PreparedQueries(queries=()):
            return True
    return False


@dataclass(slots=True, eq=False)
class _Shared:
    view: View | None = None
    error: CoorddError | None = None
    followers: int = 0
    callers: int = 0
    """How many followers there are, not counting the agent itself."""
    waiters: dict["asyncio.Future[None]", None] = field(default_factory=dict)
    task: "asyncio.Task[None] | None" = None
    is_kept: bool = False
    """Whether it has answered `latest`."""
    unused_at: float = 0.0
    held: Held | None = None
    """The quota that the subscription uses while callers follow it."""
    size: int = 0
    """Size in bytes of the key and the result `sized`, or 0 if it was not computed."""
    sized: View | None = None
    streamed_bytes: int = 0
    """Size of the result, if it is assembled from deltas."""

    def wake(self) -> None:
        waiters, self.waiters = self.waiters, {}
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def after(self, seen: View | None) -> View:
        """Wait for a result other than `seen`. Raises: the error that has ended the subscription."""
        while True:
            if self.error is not None:
                raise self.error.with_traceback(None)
            if self.view is not None and self.view is not seen:
                return self.view
            waiter = asyncio.get_running_loop().create_future()
            self.waiters[waiter] = None
            try:
                await waiter
            finally:
                self.waiters.pop(waiter, None)


class _Group(NamedTuple):
    token: str
    """Empty for all unauthenticated callers."""
    is_useful: bool
    """Whether the results are kept for an outage, and are not empty."""

    @property
    def weight(self) -> int:
        return (1 if self.token else 4) * (1 if self.is_useful else 4)


class _Unused:
    """The subscriptions without followers, in groups by token. Eviction takes the oldest of the
    largest group, so a flood of invented names or tokens evicts only its own entries."""

    def __init__(self) -> None:
        self.groups: dict[_Key, _Group] = {}
        self.slots = 0
        self._members: dict[_Group, OrderedDict[_Key, int]] = {}
        self._weights: Counter[_Group] = Counter()

    def add(self, key: _Key, group: _Group, size: int) -> None:
        self.discard(key)
        slots = 1 + size // _UNUSED_BYTES
        self.groups[key] = group
        self._members.setdefault(group, OrderedDict())[key] = slots
        self._weights[group] += slots * group.weight
        self.slots += slots

    def discard(self, key: _Key) -> None:
        if (group := self.groups.pop(key, None)) is None:
            return
        slots = self._members[group].pop(key)
        self._weights[group] -= slots * group.weight
        self.slots -= slots
        if not self._members[group]:
            del self._members[group], self._weights[group]

    def victim(self) -> _Key:
        return next(iter(self._members[max(self._weights, key=self._weights.__getitem__)]))


class Subscriptions:
    """Shared subscriptions. A slow follower skips intermediate results."""

    def __init__(
        self,
        cluster: ClusterClient,
        start_task: StartTask,
        authorizers: Authorizers | None = None,
        *,
        remote: bool = False,
    ) -> None:
        self._authorizers = authorizers or Authorizers(cluster)
        followed, self._capacity = (
            (MAX_REMOTE, MAX_REMOTE) if remote else (MAX_FOR_CALLERS, MAX_FOR_CALLERS + MAX_UNUSED)
        )
        what = "different reads that wait for a change"
        self.quota = TokenQuota("subscriptions", followed, what, self._authorizers, QUERY_BYTES)
        self._cluster = cluster
        self._start_task = start_task
        self._shared: dict[_Key, _Shared] = {}
        self._is_remote = remote
        self._streamed_bytes = 0
        self._loading: set[_Shared] = set()
        """The subscriptions to deltas that have no result yet."""
        self._unused = _Unused()
        self._is_sweeping = False
        self._held = False
        self._connected_at = time.monotonic()

    @property
    def silence_s(self) -> float:
        """Return an upper bound for the seconds since a server was last connected; 0 if one is."""
        now = time.monotonic()
        if self._cluster.connected:
            self._connected_at = now
        return now - self._connected_at

    def hold(self) -> None:
        """Stop publishing results."""
        self._held = True

    def contact(self, at: float) -> None:
        self._connected_at = max(self._connected_at, at)

    def __len__(self) -> int:
        return len(self._shared)

    async def subscribe(self, query: AnyQuery, *, token: str | None, own: bool = False) -> AsyncGenerator[View]:
        """Yield the query's current result and then each change. Raises: RequestError if the
        servers cancel the subscription; BusyError.

        `own` marks the agent's own query. It uses no quota and does not linger, because the agent
        caches the result itself. A `token` of None means the agent's token.
        """
        key = _Key(query, self._cluster.token if token is None else token)
        if not own:
            await self._authenticate(key)
        with self._following(key, own) as shared:
            view = None
            while True:
                view = await shared.after(view)
                yield view

    async def keepalive(self, timeout: float) -> None:  # noqa: ASYNC109  it travels with the request
        await self._cluster.keepalive(timeout)

    async def wait_past(self, query: AnyQuery, token: str, index: Index, known: Index = 0) -> View:
        """Wait until something that the query asks for has changed after `index`, and return the
        view that says so. Its value may be missing. Raises: as `subscribe`.

        A result from a server of an earlier version only says that there may have been a change. A
        result from a state before `known` is returned at once.
        """
        whole = _Key(query, token)
        if whole.is_streamed and not self._is_remote:
            await self._authenticate(whole)
            has_room = self._streamed_bytes < MAX_STREAMED_BYTES and len(self._loading) < MAX_LOADING
            if has_room or whole in self._shared:
                with contextlib.suppress(InvalidError):  # an older server can't send so large a view
                    return await self._wait_past(whole, index, known)
        if isinstance(query, KvList | ListChecks | ListNodes | ServiceHealth):
            # The result may be very large, and only its index counts here.
            query = msgspec.structs.replace(query, only_index=True)
        key = _Key(query, token, index_only=True)
        await self._authenticate(key)
        return await self._wait_past(key, index, known)

    def streamed(self, query: AnyQuery, token: str) -> View | None:
        """Return the current view of a query that has deltas, if it is subscribed to and unfiltered."""
        key = _Key(query, token)
        shared = self._shared.get(key) if key.is_streamed and not self._is_remote else None
        view = shared.view if shared is not None else None
        return view if view is not None and view.changed and not view.filtered else None

    async def _wait_past(self, key: _Key, index: Index, known: Index) -> View:
        with self._following(key) as shared:
            view = None
            while view is None or ((view.changed or view.index) <= index and view.index >= known):
                view = await shared.after(view)
            return view

    async def latest(self, query: AnyQuery, token: str) -> tuple[View, bool]:
        """Return the last result, and whether it was there before this call. Raises: as `subscribe`."""
        key = _Key(query, token)
        await self._authenticate(key)
        with self._following(key) as shared:
            shared.is_kept = True
            hit = shared.view is not None
            return await shared.after(None), hit

    async def _authenticate(self, key: _Key) -> None:
        if key not in self._shared:
            await self.quota.authenticate(key.token, encoded_size(key.query))

    @contextlib.contextmanager
    def _following(self, key: _Key, own: bool = False) -> Iterator[_Shared]:
        shared = self._shared.get(key) or _Shared()
        if not own and shared.held is None:
            shared.held = self.quota.acquire(key.token, encoded_size(key.query))
        if shared.task is None:
            self._shared[key] = shared
            if key.is_streamed:
                self._loading.add(shared)
            self._evict()
            shared.task = self._start_task(self._follow(key, shared))
        self._unused.discard(key)
        shared.followers += 1
        shared.callers += not own
        try:
            yield shared
        finally:
            shared.followers -= 1
            shared.callers -= not own
            if not shared.callers and shared.held is not None:
                self.quota.release(shared.held)
                shared.held = None
            if not shared.followers and self._shared.get(key) is shared:
                if own and not shared.is_kept:
                    self._end(key)
                else:
                    shared.unused_at = time.monotonic()
                    self._keep(key, shared)

    def _keep(self, key: _Key, shared: _Shared) -> None:
        """Keep a subscription without followers, or count its new result."""
        view = shared.view
        if shared.streamed_bytes:
            shared.size = encoded_size(key) + shared.streamed_bytes
        elif not shared.size or shared.sized is not view:
            shared.size, shared.sized = encoded_size((key, view)), view
        token = key.token if key.token in self._authorizers.accepted else ""
        is_useful = shared.is_kept and view is not None and not is_empty(view.value)
        self._unused.add(key, _Group(token, is_useful), shared.size)
        self._evict()
        if not self._is_sweeping:
            self._sweep()

    def _evict(self) -> None:
        while self._unused.slots > min(MAX_UNUSED, self._capacity - len(self.quota)):
            self._end(self._unused.victim())

    def _sweep(self) -> None:
        """Cancel idle subscriptions, unless no server is reachable: they could not be fetched
        again."""
        now = time.monotonic()
        for key in list(self._unused.groups) if self._cluster.connected else ():
            shared = self._shared[key]
            if now - shared.unused_at >= (KEPT_S if shared.is_kept else LINGER_S):
                self._end(key)
        self._is_sweeping = bool(self._unused.groups)
        if self._is_sweeping:
            asyncio.get_running_loop().call_later(LINGER_S, self._sweep)

    def _end(self, key: _Key) -> None:
        if (task := self._forget(key).task) is not None:
            task.cancel()

    def _forget(self, key: _Key) -> _Shared:
        self._unused.discard(key)
        shared = self._shared.pop(key)
        self._loading.discard(shared)
        self._streamed_bytes -= shared.streamed_bytes
        return shared

    async def _follow(self, key: _Key, shared: _Shared) -> None:
        try:
            async with contextlib.aclosing(follow(self._cluster, key.query, key.token)) as views:
                async for view in views:
                    if not self._held:
                        self._publish(key, shared, view)
                    del view  # the value may be large, and the next result far away
            shared.error = TransportError("the subscription ended")
        except Exception as error:
            shared.error = to_client_error(error)
        finally:
            # The next caller begins a new subscription.
            if self._shared.get(key) is shared:
                self._forget(key)
            shared.wake()

    def _publish(self, key: _Key, shared: _Shared, view: View) -> None:
        if shared.callers:
            self._authorizers.accept(key.token)
        if key.is_streamed and self._shared.get(key) is shared:
            size = size_after(shared.streamed_bytes, shared.view and shared.view.value, view.value)
            self._streamed_bytes += size - shared.streamed_bytes
            shared.streamed_bytes = size
            self._loading.discard(shared)
        shared.view = msgspec.structs.replace(view, value=_NO_VALUE) if key.index_only else view
        shared.wake()
        if not shared.followers and self._shared.get(key) is shared:
            self._keep(key, shared)
