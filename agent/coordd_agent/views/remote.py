"""A client for a remote datacenter.

`Remote` implements `ClusterClient` by sending each request to the local servers, which forward it
(`messages/datacenter.py`). So shared reads, subscriptions and caches also work for remote
datacenters. The remote datacenter authorizes the caller's token, which it must have issued.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from typing import TypeAlias

import msgspec

from coordd.backoff import RetryPolicy
from coordd.client import request_types, settings
from coordd.client.freshness import Freshness
from coordd.client.protocol.progress import SLACK_S, STALE_S
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, NoLeaderError, NoPathError, RequestError, TimedOutError
from coordd.messages import codec
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, Servers, ServersRequest, View
from coordd.messages.command import Command, Done, LockGrant
from coordd.messages.datacenter import Datacenters, DatacentersRequest
from coordd.messages.query import Query, ResolveToken, ServiceHealth
from coordd_agent.cluster_client import ClusterClient


class RemoteQuery(msgspec.Struct, frozen=True):
    datacenter: str
    query: Query


class RemoteSelection(RemoteQuery, frozen=True):
    """A `ServiceHealth` whose prepared query is stored in the remote datacenter, and not in the local one."""


class JoinedNames(msgspec.Struct, frozen=True):
    """A query for the names of the joined datacenters, the nearest first. Its result is a tuple."""


class UnconfirmedNames(tuple[str, ...]):
    """A result of `JoinedNames` from a server that may be outdated."""

    __slots__ = ()


class JoinedServers(msgspec.Struct, frozen=True):
    """A query for the servers of another datacenter. Its result is a tuple of `ServerInfo`."""

    datacenter: str


class NoPath(msgspec.Struct, frozen=True):
    """The placeholder result of a query to an unreachable datacenter."""


NO_PATH = NoPath()
AnyQuery: TypeAlias = Query | RemoteQuery | JoinedNames | JoinedServers

NAMES_S = 15.0
"""Refresh interval for the names and servers of joined datacenters, while they are in use."""
POLL_S = 30.0
_NAMES_LIMIT_S = 1.0
_SERVERS_LIMIT_S = 5.0
WAIT_S = 30.0
"""Timeout of a subscription's blocking query. Each response shows that the WAN link is up."""


class ForwardedFreshness(Freshness):
    """The age of a view that is confirmed seldom. It begins to grow as soon as no local server is connected."""

    __slots__ = ("_cluster",)

    def __init__(self, cluster: ClusterClient) -> None:
        super().__init__()
        self._cluster = cluster

    def is_current(self, now: float | None = None) -> bool:
        return bool(self._cluster.connected) and super().is_current(now)

    def exceeds_at(self, max_age_s: float) -> float:
        return super().exceeds_at(max_age_s) if self._cluster.connected else self.current_at + max_age_s


class Remote:
    """A `ClusterClient` for the datacenter across a WAN link.

    DNS and failover have no remote token. With `by_own_token` they present a local one: the local
    servers check that it, or a prepared query, may read the service, and then forward the request
    with their own token. All other requests are then anonymous. With `has_prepared`, that prepared
    query is the remote datacenter's, so it selects the instances there and grants nothing here.
    """

    def __init__(
        self, cluster: ClusterClient, datacenter: str, *, by_own_token: bool = False, has_prepared: bool = False
    ) -> None:
        self.token = self.cluster_id = self.foreign_cluster_id = ""
        self.datacenter = datacenter
        self._cluster = cluster
        self._by_own_token = by_own_token
        self._has_prepared = has_prepared

    @property
    def connected(self) -> frozenset[str]:
        return self._cluster.connected

    async def ask[T](self, ask: ClientRequest[T]) -> T:
        service = prepared = ""
        if self._by_own_token:
            match ask.body:
                case Read(query=ServiceHealth(service="")):  # without a service, the servers forward the token
                    ask = replace(ask, token="")
                case Read(query=ServiceHealth(service=service)) if self._has_prepared:
                    return await self._cluster.ask(request_types.forward_to_datacenter(self.datacenter, ask, service))
                case Read(query=ServiceHealth(service=service, prepared=prepared)):
                    ask = replace(ask, body=_without_prepared(ask.body))  # the other side does not know it
                case _:
                    ask = replace(ask, token="")
        return await self._cluster.ask(request_types.forward_to_datacenter(self.datacenter, ask, service, prepared))

    async def write(
        self,
        command: Command,
        *,
        numbered: bool = True,
        timeout: float | None = None,  # noqa: ASYNC109  it travels with the request
    ) -> Done | LockGrant:
        return await self.ask(request_types.write(command, timeout=timeout))

    async def read(self, query: Query) -> ReadResult:
        return await self.ask(request_types.read(query))

    async def request(self, body: Body, *, timeout: float | None = None) -> ReplyBody:  # noqa: ASYNC109
        return await self.ask(request_types.request(body, timeout))

    def post(self, body: Body, then: Callable[[ReplyBody | CoorddError], None], *, token: str, timeout: float) -> None:
        self._cluster.post(codec.wrap_for_forwarding(self.datacenter, body), then, token=token, timeout=timeout)

    async def subscribe(
        self, query: Query, *, token: str | None = None, freshness: Freshness | None = None
    ) -> AsyncGenerator[View]:
        """Yield the result now, whenever it changes, and at the end of each wait."""
        index = 0
        while True:
            body = Read(query, index=index, wait_ms=int(WAIT_S * 1000) if index else 0)
            reply = await self.ask(request_types.relay(body, self.token if token is None else token, WAIT_S))
            result = request_types.expect(reply, ReadResult)
            if freshness is not None and result.age_ms >= 0:
                # A gateway that has lost its link answers from its own cache.
                grace_s = WAIT_S + SLACK_S if result.known_leader else 0.0
                freshness.confirm(settings.clock() - result.age_ms / 1000, grace_s)
            yield View(0, result.index, index, result.value, result.filtered, result.index, result.index < index)
            index = result.index
            del reply, result  # the value may be large, and the next result far away


def _without_prepared(read: Read) -> Read:
    return msgspec.structs.replace(read, query=msgspec.structs.replace(read.query, prepared=""))


def follow(cluster: ClusterClient, query: AnyQuery, token: str, freshness: Freshness) -> AsyncGenerator[View]:
    """Yield the query's result and each change, and keep `freshness` up to date."""
    if isinstance(query, JoinedNames):
        return _names(cluster, freshness)
    if isinstance(query, JoinedServers):
        return _servers(Remote(cluster, query.datacenter), freshness)
    if isinstance(query, RemoteQuery):
        there = Remote(cluster, query.datacenter, by_own_token=True, has_prepared=isinstance(query, RemoteSelection))
        return _lasting(there, query.query, token, freshness)
    return cluster.subscribe(query, token=token, freshness=freshness)


async def poll(cluster: ClusterClient, query: AnyQuery, token: str, freshness: Freshness) -> AsyncGenerator[View]:
    """Like `follow`, but yield only one result every `POLL_S`."""
    while True:
        first = Freshness()
        first.on_refusal = freshness.on_refusal
        async with contextlib.aclosing(follow(cluster, query, token, first)) as views:
            view = await anext(views)
        freshness.confirm(first.current_at, POLL_S + STALE_S if first.age() <= STALE_S else 0.0)
        yield view
        await asyncio.sleep(POLL_S)


async def _lasting(there: Remote, query: Query, token: str, freshness: Freshness) -> AsyncGenerator[View]:
    """Subscribe to a remote datacenter, retrying while the WAN link is down. The last result stays
    valid; if there is none, yield `NO_PATH`."""
    is_known, retry = False, RetryPolicy(NoPathError)
    while True:
        try:
            async with contextlib.aclosing(there.subscribe(query, token=token, freshness=freshness)) as views:
                async for view in views:
                    is_known = True
                    retry.reset()
                    yield view
        except CoorddError as error:
            freshness.lapse()
            if not is_known:
                if not isinstance(error, NoPathError):
                    raise
                yield View(subscription=0, index=1, previous=0, value=NO_PATH)  # type: ignore[arg-type]  # the cache takes any value
                is_known = True
            await asyncio.sleep(retry.delay_after(error))


async def joined(cluster: ClusterClient) -> tuple[str, ...]:
    """Return the names of the joined datacenters, the nearest first. Raises: CoorddError."""
    reply = await cluster.ask(request_types.request(DatacentersRequest(), _NAMES_LIMIT_S))
    return tuple(datacenter.name for datacenter in request_types.expect(reply, Datacenters).joined)


async def confirmed_names(cluster: ClusterClient, *, groups: bool = False) -> tuple[str, ...]:
    """Like `joined`, but require a server in contact with a leader. With `groups`, include Raft groups."""
    if not await _is_server_current(cluster):
        raise NoLeaderError("no server in contact with a leader has sent the list of datacenters")
    reply = await cluster.ask(request_types.request(DatacentersRequest(groups), _NAMES_LIMIT_S))
    return tuple(datacenter.name for datacenter in request_types.expect(reply, Datacenters).joined)


async def _is_server_current(cluster: ClusterClient) -> bool:
    """Return whether the server that answers stale reads is in contact with a leader."""
    try:
        reply = await cluster.ask(request_types.relay(Read(ResolveToken(), "stale"), "", _NAMES_LIMIT_S))
    except RequestError:
        return False
    return 0 <= request_types.expect(reply, ReadResult).age_ms <= STALE_S * 1000


async def _names(cluster: ClusterClient, freshness: Freshness) -> AsyncGenerator[View]:
    last: tuple[str, ...] = ()
    while True:
        is_current = await _is_server_current(cluster)
        try:
            names = await joined(cluster)
        except TimedOutError:
            await asyncio.sleep(_NAMES_LIMIT_S)
            continue
        names = names if is_current else UnconfirmedNames(names)
        last = last if lacks_known_names(names, last) else names
        freshness.confirm(settings.clock(), NAMES_S + 2 * _NAMES_LIMIT_S + SLACK_S)
        yield View(subscription=0, index=1, previous=0, value=last)  # type: ignore[arg-type]  # the cache takes any value
        await asyncio.sleep(NAMES_S)


def lacks_known_names(names: object, known: object) -> bool:
    """Return whether `names` is an unconfirmed result of `JoinedNames` that omits one of `known`."""
    return isinstance(names, UnconfirmedNames) and isinstance(known, tuple) and not set(known) <= set(names)


def has_left(query: AnyQuery, names: object) -> bool:
    """Return whether a result of `JoinedNames` proves that the query's datacenter is no longer joined."""
    return type(names) is tuple and isinstance(query, RemoteQuery | JoinedServers) and query.datacenter not in names


async def _servers(there: Remote, freshness: Freshness) -> AsyncGenerator[View]:
    while True:
        reply = await there.ask(request_types.relay(ServersRequest(), "", _SERVERS_LIMIT_S))
        freshness.confirm(settings.clock(), NAMES_S + _SERVERS_LIMIT_S)
        yield View(subscription=0, index=1, previous=0, value=request_types.expect(reply, Servers).servers)  # type: ignore[arg-type]  # as above
        await asyncio.sleep(NAMES_S)
