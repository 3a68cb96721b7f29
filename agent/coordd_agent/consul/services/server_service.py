"""Reads the instances of the service `consul` (`coordd.services.server_instances`) for an HTTP
request. The request's index and wait cover these reads."""

from collections.abc import Awaitable, Callable, Iterable

import msgspec

from coordd.messages.client import ServerInfo, Servers, ServersRequest
from coordd.messages.query import CatalogEntry, CheckInfo, Checks, HealthEntry, ListChecks, Query, ServiceInfo
from coordd.messages.server_health import GetServerStatuses, ServerStatuses
from coordd.services.server_instances import SERVERS, is_status_check, look_up, runs_on, server_entry
from coordd.types import server_name
from coordd_agent.access.local_permissions import may_see_server
from coordd_agent.cluster_client import suppress_transient
from coordd_agent.consul import filtering
from coordd_agent.consul.caller import Caller
from coordd_agent.consul.endpoint import Json, Read, Request
from coordd_agent.consul.schemas import Check
from coordd_agent.requests.agent_info import AboutAgent


def server_of(agent: AboutAgent, entry: CatalogEntry) -> ServiceInfo | None:
    """Return the server that runs on this node, or None."""
    local_server = next((server for server in agent.servers if runs_on(server, entry)), None)
    return server_entry(local_server, entry.node).service if local_server is not None else None


async def entries(request: Request, service: str) -> tuple[HealthEntry, ...]:
    """Return the servers that the caller may see, with their nodes, if `service` is `consul`."""
    if service.lower() != SERVERS:
        return ()
    return await _visible_instances(request, await _current_servers(request))


async def read_checks(
    request: Request, query: ListChecks, show: Callable[[Iterable[CheckInfo]], Json]
) -> Read[list[Check]]:
    """Return the read of a check list that includes the checks of unhealthy servers.

    While all servers pass, a plain request takes one read. Any other request reads the statuses
    separately.
    """
    query = await _narrowed(request, query)
    query = msgspec.structs.replace(query, servers=_may_list_servers(query))
    statuses = {server.status for server in request.agent.servers}
    if query.servers and request.cluster.is_plain and statuses == {"passing"}:
        return Read(query, lambda result: show(result.checks), filter="check", is_partial=_may_lack_servers)
    of_servers = await failing_checks(request, query)
    return Read(query, lambda result: show((*result.checks, *of_servers)), filter="check")


async def _narrowed(request: Request, query: ListChecks) -> ListChecks:
    """Add the equalities of `filter=` to a query. In a cache, all filters share one result instead."""
    if request.cluster.reads_from_cache or not (required := await filtering.required(request)).conditions:
        return query
    check_id = required.value("CheckID")
    return msgspec.structs.replace(
        query,
        node=query.node or required.value("Node"),
        service=query.service or required.value("ServiceName"),
        status=query.status or required.value("Status"),
        ids=(check_id,) if check_id else query.ids,
    )


def covers_all_inputs(caller: Caller, query: Query, value: object) -> bool:
    """Return whether a response depends on this check list alone, although the request has read the statuses too."""
    return isinstance(value, Checks) and value.servers_passing and caller.inputs.keys() == {query, GetServerStatuses()}


def _may_list_servers(query: ListChecks) -> bool:
    return query.status != "passing" and query.service.lower() in ("", SERVERS)


def _may_lack_servers(result: Checks) -> bool:
    return not result.servers_passing


async def failing_checks(request: Request, query: ListChecks) -> list[CheckInfo]:
    """Return the checks of unhealthy servers that belong in the result of `query`."""
    if not _may_list_servers(query):
        return []
    # A server may run on a node of any name, so a blocking query of any node must depend on the statuses.
    if not (unhealthy := list(filter(_is_unhealthy, await _current_servers(request)))):
        return []
    return [
        check
        for entry in await _visible_instances(request, unhealthy)
        for check in entry.checks
        if is_status_check(check)
        and query.status in ("", check.check.status)
        and query.node.lower() in ("", check.node.lower())
        and query.service.lower() in ("", check.service_name)
    ]


async def entries_if_unhealthy(request: Request) -> tuple[HealthEntry, ...]:
    """Return all servers that the caller may see if any server is unhealthy, and otherwise none."""
    servers = await _current_servers(request)
    return await _visible_instances(request, servers) if any(map(_is_unhealthy, servers)) else ()


def status_queries(request: Request) -> tuple[Query, ...]:
    """Return the query for the servers' statuses, or none while the agent's server list has no status."""
    return (GetServerStatuses(),) if any(server.status for server in request.agent.servers) else ()


def _is_unhealthy(server: ServerInfo) -> bool:
    return server.status not in ("", "passing")


async def instance_of(server: ServerInfo, read: Callable[[Query], Awaitable[object]]) -> HealthEntry:
    """Run `look_up` with a coroutine function that returns the value of a query."""
    lookup, value = look_up(server), None
    while True:
        try:
            query = lookup.send(value)
        except StopIteration as finished:
            entry: HealthEntry = finished.value
            return entry
        value = await read(query)


async def _visible_instances(request: Request, servers: Iterable[ServerInfo]) -> tuple[HealthEntry, ...]:
    authorizer = await request.cluster.authorizer()
    visible = [server for server in servers if may_see_server(authorizer, server_name(server.id))]
    return tuple([await instance_of(server, request.cluster.read_secondary) for server in visible])


async def _current_servers(request: Request) -> tuple[ServerInfo, ...]:
    """Return the servers with their statuses from the state, which the agent's list follows a moment later."""
    servers = request.agent.servers
    if not status_queries(request):
        return servers
    caller = request.cluster
    is_miss = caller.cache is not None and caller.requests.peek_cached(GetServerStatuses(), caller.token) is None
    stored = await caller.find(GetServerStatuses(), ServerStatuses)
    if is_miss:  # showing an unhealthy server takes the permissions, which can't be looked up in an outage
        with suppress_transient():
            await caller.authorizer()
    if not stored.statuses.keys() <= {server.id for server in servers}:
        servers = (await caller.ask(ServersRequest(), Servers)).servers
    return with_statuses(servers, stored)


def with_statuses(servers: tuple[ServerInfo, ...], stored: ServerStatuses) -> tuple[ServerInfo, ...]:
    """Return those of the servers that are still members, with their stored statuses."""
    if not stored.statuses:  # a stale read from a server that is far behind
        return servers
    members = (server for server in servers if server.id in stored.statuses)
    return tuple(msgspec.structs.replace(server, status=stored.statuses[server.id]) for server in members)
