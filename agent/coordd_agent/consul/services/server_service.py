"""Finds the nodes on which coordd's servers run, for lists of the service `consul`: the node with
the server's name, or else one with its address and an agent."""

from coordd.messages.client import ServerInfo
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    HealthEntry,
    ListNodes,
    NodeCatalog,
    NodeInfo,
    Nodes,
    ServiceInfo,
)
from coordd.services.check_kinds import NODE_CHECK
from coordd.services.server_instances import SERVERS, host_of, server_entry
from coordd.types import server_name
from coordd_agent.access.local_permissions import may_see_server
from coordd_agent.consul.caller import Caller
from coordd_agent.consul.endpoint import Request
from coordd_agent.requests.agent_info import AboutAgent

_MAX_CANDIDATES = 8


def server_of(agent: AboutAgent, entry: CatalogEntry) -> ServiceInfo | None:
    """Return the server that runs on this node, or None."""
    local_server = next((server for server in agent.servers if _runs_on(server, entry)), None)
    return server_entry(local_server, entry.node).service if local_server is not None else None


async def entries(request: Request, service: str) -> tuple[HealthEntry, ...]:
    """Return the servers that the caller may see, with their nodes, if `service` is `consul`."""
    if service.lower() != SERVERS:
        return ()
    authorizer = await request.cluster.authorizer()
    servers = [server for server in request.agent.servers if may_see_server(authorizer, server_name(server.id))]
    known = (await request.cluster.find(ListNodes(), Nodes)).nodes
    return tuple([await _entry(request.cluster, server, known) for server in servers])


async def _entry(cluster: Caller, server: ServerInfo, nodes: tuple[NodeInfo, ...]) -> HealthEntry:
    name, host = server_name(server.id), host_of(server)
    candidates = [node.node for node in nodes if node.node.lower() == name.lower() or node.address == host]
    for candidate in sorted(candidates, key=lambda node: node.lower() != name.lower())[:_MAX_CANDIDATES]:
        result = await cluster.find(NodeCatalog(candidate), Catalog)
        if result.entries and _runs_on(server, result.entries[0]):
            entry = result.entries[0]
            return server_entry(
                server, entry.node, tuple(check for check in entry.checks if not check.check.service_id)
            )
    return server_entry(server)


def _runs_on(server: ServerInfo, entry: CatalogEntry) -> bool:
    if entry.node.node.lower() == server_name(server.id).lower():
        return True
    return entry.node.address == host_of(server) and any(check.check.id == NODE_CHECK for check in entry.checks)
