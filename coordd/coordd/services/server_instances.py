"""Presents the cluster's servers as instances of the service `consul`, which Consul clients look
up. A registered service with that name takes precedence."""

from coordd.messages.client import ServerInfo
from coordd.messages.command import ServiceDefinition
from coordd.messages.query import CheckInfo, HealthEntry, NodeInfo, ServiceInfo
from coordd.types import server_name

SERVERS = "consul"
CONSUL_VERSION = "1.21.0"
"""The Consul API version that the agent reports. Clients use it to decide which features to use."""
PROTOCOL = {"ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2}
"""Consul's Serf protocol versions. They are only reported: coordd does not implement Serf."""


def server_entry(server: ServerInfo, node: NodeInfo | None = None, checks: tuple[CheckInfo, ...] = ()) -> HealthEntry:
    """Return the server as an instance. `node` is the node that it runs on, if there is an agent."""
    node = node or NodeInfo(server_name(server.id), host_of(server), "", {}, {}, 1, 1)
    port = int(server.raft_address.rpartition(":")[2])
    definition = ServiceDefinition(SERVERS, SERVERS, port=port, meta=_meta(server))
    return HealthEntry(node, ServiceInfo(node.node, definition, node.create_index, node.create_index), checks)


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
