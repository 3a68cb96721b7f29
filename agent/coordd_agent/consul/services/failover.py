"""Reads that span datacenters: the names of the joined ones, and the failover of prepared queries."""

import asyncio
from functools import partial
from hashlib import sha256
from typing import NamedTuple

import msgspec

from coordd.errors import CoorddError
from coordd.messages.client import ReadResult
from coordd.messages.prepared_query import PreparedQueryInfo
from coordd.messages.query import Health, HealthEntry, Query, ResolveToken
from coordd.messages.server_health import GetServerStatuses, ServerStatuses
from coordd.services.query_selection import select_instances
from coordd.services.server_instances import SERVERS
from coordd.types import server_name
from coordd_agent.access.local_permissions import may_see_server
from coordd_agent.consul.endpoint import Request
from coordd_agent.consul.services.server_service import instance_of, with_statuses
from coordd_agent.requests.datacenters import TIMEOUT_S
from coordd_agent.views.prepared_queries import failover_order, instances_query, least_outdated
from coordd_agent.views.remote import JoinedNames, RemoteQuery

_STANDALONE_WAIT_S = 1.0
"""How long the agent of a standalone cluster waits for the list of datacenters."""
_ALTERNATIVE_WAIT_S, _OUTAGE_WAIT_S = 1.0, 0.01
"""How long a failover that has outdated instances waits for another datacenter, and how long while
the local servers are unavailable."""


class Failover(NamedTuple):
    """The result of a prepared query's failover to other datacenters."""

    instances: tuple[HealthEntry, ...] = ()
    datacenter: str = ""
    """The last datacenter queried, or ""."""
    attempts: int = 0


class _AuthorizedQuery(RemoteQuery, frozen=True):
    """A remote query that gets a new view when the token's rules or the prepared query change. The
    servers read both only when a remote view's blocking query begins."""

    rules_hash: bytes


async def joined_names(request: Request) -> tuple[str, ...]:
    """Return the joined datacenters, the nearest first. Raises: CoorddError."""
    federation = request.agent.datacenters.federation
    is_standalone = federation.has_datacenters is False
    try:
        async with asyncio.timeout(_STANDALONE_WAIT_S if is_standalone else None):
            names: object = (await _read(request, JoinedNames(), "")).value  # no server checks a token for this query
    except CoorddError, TimeoutError:
        if not is_standalone:
            raise
        names = ()
    if not names and federation.has_datacenters:  # the server or the cached view may be outdated
        return await federation.refresh()
    return names if isinstance(names, tuple) else ()


async def fail_over(request: Request, prepared: PreparedQueryInfo) -> Failover:
    """Try a prepared query's failover datacenters in order until one has current instances. The cached
    instances of an unreachable datacenter are used only if there are no others.

    The request's token must have read permission on the service in the agent's datacenter, unless
    the query has its own token.
    """
    here, failed = request.agent.datacenters.here, request.agent.datacenter
    names = [name for name in (here, *await joined_names(request)) if name != failed]
    query = instances_query(prepared, is_known=failed == here)
    rules = await _try_read(request, ResolveToken(), request.token) if request.cluster.cache is not None else None
    result, rules_hash = Failover(), sha256(msgspec.msgpack.encode((rules and rules.value, prepared.query))).digest()
    wait_s = _ALTERNATIVE_WAIT_S if rules is None or rules.known_leader else _OUTAGE_WAIT_S
    outdated: list[tuple[float, Failover]] = []
    for name in failover_order(prepared.query, names):
        result = Failover((), name, result.attempts + 1)
        target = query if name == here else _AuthorizedQuery(name, query, rules_hash)
        if (reply := await _try_read(request, target, request.token, wait_s if outdated else None)) is None:
            continue
        health: object = reply.value
        if health == Health(()) and name != here and query.service.lower() == SERVERS and not query.mesh:
            health = await _remote_servers(request, name)
        if isinstance(health, Health) and (instances := select_instances(prepared.query, health)):
            if reply.known_leader:
                return result._replace(instances=instances)
            outdated.append((reply.age_ms / 1000, result._replace(instances=instances)))
    return least_outdated(outdated) if outdated else result


async def _remote_servers(request: Request, datacenter: str) -> Health | None:
    """Return the instances of `consul` in a datacenter that has allowed a read of that service, as
    far as the caller may see them under the local rules."""

    async def read(query: Query) -> object:
        reply = await _try_read(request, RemoteQuery(datacenter, query), request.token)
        return reply and reply.value

    try:
        servers = (await request.agent.datacenters.find(datacenter)).servers
    except CoorddError:
        return None
    if any(server.status for server in servers) and isinstance(
        stored := await read(GetServerStatuses()), ServerStatuses
    ):
        servers = with_statuses(servers, stored)
    authorizer = await request.cluster.authorizer()
    visible = [server for server in servers if may_see_server(authorizer, server_name(server.id))]
    return Health(tuple([await instance_of(server, read) for server in visible]))


async def _read(request: Request, query: Query | RemoteQuery | JoinedNames, token: str) -> ReadResult:
    fetch = partial(request.agent.datacenters.read, query, token)
    return await request.cluster.read_across(query, token, fetch, TIMEOUT_S)


async def _try_read(
    request: Request, query: Query | RemoteQuery, token: str, timeout_s: float | None = None
) -> ReadResult | None:
    """Return the query's result, or None after an error."""
    try:
        async with asyncio.timeout(timeout_s):
            return await _read(request, query, token)
    except CoorddError, TimeoutError:
        return None
