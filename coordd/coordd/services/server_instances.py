"""Presents the cluster's servers as instances of the service `consul`, which Consul clients look
up. DNS, the HTTP API and templates all build them here. A registered service with that name takes
precedence.

An instance has the checks of the node on which the server runs, and one for the server's status
(`messages/server_health.py`): `serfHealth` if no agent runs there, or else `serverHealth`, which
exists only while the server is not passing.
"""

from collections.abc import Callable, Generator
from typing import TypeAlias

import msgspec

from coordd.messages.client import ServerInfo
from coordd.messages.command import CheckDefinition, CheckStatus, ServiceDefinition
from coordd.messages.node_check import ALIVE, NODE_CHECK
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    HealthEntry,
    ListNodes,
    NodeCatalog,
    NodeInfo,
    Nodes,
    Query,
    ServiceInfo,
)
from coordd.types import server_name

SERVERS = "consul"
CONSUL_VERSION = "1.21.0"
"""The Consul API version that the agent reports. Clients use it to decide which features to use."""
PROTOCOL = {"ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2}
"""Consul's Serf protocol versions. They are only reported: coordd does not implement Serf."""
SERVER_CHECK = "serverHealth"
_STATUSES: dict[str, tuple[CheckStatus, str]] = {
    "passing": ("passing", "Server alive and reachable"),
    "warning": ("warning", "Server is behind the leader, or its disk is full"),
    "critical": ("critical", "Server not live or unreachable"),
}
_MAX_CANDIDATES = 8

Lookup: TypeAlias = Generator[Query, object, HealthEntry]
"""Yields queries, is sent the value of each result (or None if there is none), and returns an instance."""


def look_up(server: ServerInfo) -> Lookup:
    """Find the server's node: its own host, or else a node with its address and an agent."""
    if entry := _on_node(server, (yield NodeCatalog(server_name(server.id).lower()))):
        return entry
    listed = yield ListNodes(address=host_of(server))
    nodes = listed.nodes if isinstance(listed, Nodes) else ()
    candidates = sorted(nodes, key=lambda node: not is_host_of(server, node.node, node.address))
    for node in candidates[:_MAX_CANDIDATES]:
        if entry := _on_node(server, (yield NodeCatalog(node.node.lower()))):
            return entry
    return server_entry(server)


def instance_of(server: ServerInfo, read: Callable[[Query], object]) -> HealthEntry:
    """Run `look_up` with a function that returns the value of a query."""
    lookup, value = look_up(server), None
    while True:
        try:
            query = lookup.send(value)
        except StopIteration as finished:
            entry: HealthEntry = finished.value
            return entry
        value = read(query)


def is_host_of(server: ServerInfo, node: str, address: str) -> bool:
    """Return whether the node with this name and address is the server's own host.

    A server's default name is the first label of its host's name, whereas an agent keeps the whole name. Hosts in
    different domains may share that label, so it matches only together with the address.
    """
    name, node = server_name(server.id).lower(), node.lower()
    return name == node or (name == node.partition(".")[0] and address == host_of(server))


def runs_on(server: ServerInfo, entry: CatalogEntry) -> bool:
    """Return whether the server's instance may be listed on this node: its own host, or any agent at its address."""
    if is_host_of(server, entry.node.node, entry.node.address):
        return True
    return entry.node.address == host_of(server) and any(check.check.id == NODE_CHECK for check in entry.checks)


def _on_node(server: ServerInfo, catalog: object) -> HealthEntry | None:
    entries = catalog.entries if isinstance(catalog, Catalog) else ()
    return next((server_entry(server, entry.node, entry.checks) for entry in entries if runs_on(server, entry)), None)


def server_entry(server: ServerInfo, node: NodeInfo | None = None, checks: tuple[CheckInfo, ...] = ()) -> HealthEntry:
    """Return the server as an instance. `node` is the node that it runs on, with its `checks`."""
    node = node or NodeInfo(
        server_name(server.id),
        host_of(server),
        node_id="",
        meta={},
        tagged_addresses={},
        create_index=1,
        modify_index=1,
    )
    port = int(server.raft_address.rpartition(":")[2])
    definition = ServiceDefinition(SERVERS, SERVERS, port=port, meta=_meta(server))
    checks = tuple(check for check in checks if not check.check.service_id)
    checks += _status_checks(server, node, has_agent=any(check.check.id == NODE_CHECK for check in checks))
    return HealthEntry(node, ServiceInfo(node.node, definition, node.create_index, node.create_index), checks)


def _status_checks(server: ServerInfo, node: NodeInfo, *, has_agent: bool) -> tuple[CheckInfo, ...]:
    if server.status not in _STATUSES or (has_agent and server.status == "passing"):
        return ()
    status, output = _STATUSES[server.status]
    if has_agent:
        check, service = CheckDefinition(SERVER_CHECK, "Server Health Status", status, SERVERS, output), SERVERS
    else:
        check, service = msgspec.structs.replace(ALIVE, status=status, output=output), ""
    return (CheckInfo(node.node, check, service, (), node.create_index, node.create_index),)


def is_status_check(check: CheckInfo) -> bool:
    """Return whether this check of an instance stands for the server's status, and is not in the catalog."""
    return _STATUSES.get(check.check.status) == (check.check.status, check.check.output)


def host_of(server: ServerInfo) -> str:
    return server.raft_address.rpartition(":")[0].strip("[]")


def _meta(server: ServerInfo) -> dict[str, str]:
    """Return the metadata that Consul servers have, for clients that check the version."""
    non_voter = "false" if server.voter else "true"
    return {
        "non_voter": non_voter,
        "raft_version": "3",
        "read_replica": non_voter,
        "serf_protocol_current": str(PROTOCOL["ProtocolCur"]),
        "serf_protocol_max": str(PROTOCOL["ProtocolMax"]),
        "serf_protocol_min": str(PROTOCOL["ProtocolMin"]),
        "version": CONSUL_VERSION,
    }
