"""Shows the cluster's servers as instances of the service `consul`, which Consul's clients look
for. If somebody registers a service with this name, that one is shown instead."""

from coordd.messages.client import ServerInfo
from coordd.messages.command import ServiceDefinition
from coordd.messages.query import CheckInfo, HealthEntry, NodeInfo, ServiceInfo
from coordd.types import server_name

SERVERS = "consul"
CONSUL_VERSION = "1.21.0"
"""The version of Consul's API that this agent follows. Programs decide by it what they send."""
PROTOCOL = {"ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2}
"""Versions of the protocol between Consul's own agents, which nothing here speaks."""


def server_entry(server: ServerInfo, node: NodeInfo | None = None, checks: tuple[CheckInfo, ...] = ()) -> HealthEntry:
    """Return the server as an instance. `node` is the node that it runs on, if there is an agent."""
    node = node or NodeInfo(server_name(server.id), host_of(server), "", {}, {}, 1, 1)
    port = int(server.raft_address.rpartition(":")[2])
    definition = ServiceDefinition(SERVERS, SERVERS, port=port, meta=_meta(server))
    return HealthEntry(node, ServiceInfo(node.node, definition, node.create_index, node.create_index), checks)


def host_of(server: ServerInfo) -> str:
    return server.raft_address.rpartition(":")[0].strip("[]")


def _meta(server: ServerInfo) -> dict[str, str]:
    """Return the metadata of Consul's servers, for programs that look at the version."""
    without_vote = "false" if server.voter else "true"
    return {
        "non_voter": without_vote,
        "raft_version": "3",
        "read_replica": without_vote,
        "serf_protocol_current": str(PROTOCOL["ProtocolCur"]),
        "serf_protocol_max": str(PROTOCOL["ProtocolMax"]),
        "serf_protocol_min": str(PROTOCOL["ProtocolMin"]),
        "version": CONSUL_VERSION,
    }
