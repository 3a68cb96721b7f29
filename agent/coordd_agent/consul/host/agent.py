"""/v1/agent: this host's agent, the cluster's members, and commands for operators."""

import contextlib
from functools import partial

import msgspec

from coordd.client import request_types
from coordd.errors import ConflictError, CoorddError
from coordd.messages.client import (
    ClusterHealth,
    HealthRequest,
    Read,
    ReadResult,
    RemoveServersRequest,
    ServerInfo,
    Servers,
    ServersRequest,
)
from coordd.messages.command import Deregister
from coordd.messages.query import Checks, ListChecks, ListNodes, NodeInfo, Nodes
from coordd.messages.server_health import FAILED_S, Problem
from coordd.processes.advice import shell_command
from coordd.services.check_kinds import NODE_CHECK
from coordd.services.server_instances import CONSUL_VERSION, PROTOCOL, is_host_of
from coordd.settings.config import split_address, split_host_port
from coordd.types import server_name
from coordd.version import version
from coordd_agent.access.local_permissions import may_see_node, require_change
from coordd_agent.access.tokens import Use
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Json, Parameter, Request, Stream
from coordd_agent.consul.host.access import FILTERED, READ, change_if_allowed, while_allowed
from coordd_agent.consul.host.checks import ENDPOINTS as OF_CHECKS
from coordd_agent.consul.host.schemas import AgentConfig, AgentSelf, AgentVersion, DebugConfig, Host
from coordd_agent.consul.host.services import ENABLE, REASON, flag
from coordd_agent.consul.host.services import ENDPOINTS as OF_SERVICES
from coordd_agent.consul.host.system import describe_host
from coordd_agent.consul.locks.session import MIN_TTL_NS
from coordd_agent.consul.replies import acl_filter_headers
from coordd_agent.consul.schemas import Member
from coordd_agent.consul.services.coordinate import coord
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.runtime.log_monitor import LEVELS, watch_log
from coordd_agent.services.registrations import set_maintenance
from coordd_agent.views.result_size import ROW_BYTES

VERSION = version()
BUILD_DATE = "1970-01-01T00:00:00Z"
NODE_REASON = "Maintenance mode is enabled for this node, but no reason was provided. This is a default message."
_ALIVE, _FAILED = 1, 4
_NODE_WRITE = Access("cluster", "node", "write", named="node")
_PROTOCOL = {"vsn": "2", "vsn_min": "2", "vsn_max": "3"}
"""Versions of Consul's gossip protocol, for `consul members`. coordd does not speak that protocol."""
LEADER_S = 1.0
"""Timeout for asking the servers who the leader is."""
_TOKEN_KINDS: dict[str, Use | None] = {
    "default": "default",
    "acl_token": "default",
    "agent": "agent",
    "acl_agent_token": "agent",
    "dns": "dns",
    "agent_master": None,
    "agent_recovery": None,
    "acl_agent_master_token": None,
    "replication": None,
    "acl_replication_token": None,
    "config_file_service_registration": None,
}
"""This agent's use for each of Consul's token types, or None if it has none."""


# --- agent information ------------------------------------------------------------------------------------------------


async def _leader(request: Request) -> ServerInfo | None:
    """Return the leader that the servers report, or else the agent's last known leader."""
    request.cluster.allow(LEADER_S)
    servers = request.agent.servers
    with contextlib.suppress(CoorddError):
        servers = (await request.cluster.ask(ServersRequest(), Servers)).servers
    return next((server for server in servers if server.leader), None)


async def _self(request: Request) -> Answer[AgentSelf]:
    agent, leader = request.agent, await _leader(request)
    server = next((server for server in agent.servers if is_host_of(server, agent.node, agent.address)), None)
    leads = server is not None and leader is not None and server.id == leader.id
    config: AgentConfig = {
        "Datacenter": agent.datacenter,
        "PrimaryDatacenter": agent.datacenter,
        "NodeName": agent.node,
        "NodeID": agent.node_id,
        "Server": server is not None,
        "Revision": f"coordd-{VERSION}",
        "Version": CONSUL_VERSION,
        "BuildDate": BUILD_DATE,
        "SessionTTLMin": MIN_TTL_NS,
    }
    stats = {
        "agent": {
            "check_ttls": str(sum(bool(check.spec.ttl_ms) for check in agent.local.registered.checks.values())),
            "checks": str(len(agent.local.registered.checks)),
            "services": str(len(agent.local.registered.services)),
        },
        "build": {"prerelease": "", "revision": f"coordd-{VERSION}", "version": CONSUL_VERSION},
        "consul": {
            "server": "true" if server else "false",
            "known_servers": str(len(agent.servers)),
            "leader": "true" if leads else "false",
            "leader_addr": leader.raft_address if leader else "",
        },
    }
    if server is not None:
        stats["raft"] = {"state": "Leader" if leads else "Follower"}
    return Answer(
        {
            "Config": config,
            "DebugConfig": _settings(str(agent.metrics().get("dns_address", ""))),
            "Coord": coord(agent.coordinate),
            "Member": _member(request, agent.node, agent.address, _ALIVE, server),
            "Stats": stats,
            "Meta": dict(agent.meta),
            "xDS": None,  # there is no service mesh; its clients look for the key
        }
    )


def _settings(dns_address: str) -> DebugConfig:
    """Return the settings that Nomad and `consul debug` need. A port of -1 is off."""
    return {
        "SessionTTLMin": f"{MIN_TTL_NS // 10**9}s",
        "ConnectEnabled": False,
        "EnableDebug": False,
        "GRPCPort": -1,
        "GRPCTLSPort": -1,
        "DNSPort": split_address(dns_address)[1] if dns_address else -1,
        "DNSAddrs": [f"{protocol}://{dns_address}" for protocol in ("tcp", "udp")] if dns_address else [],
    }


def _version(request: Request) -> Answer[AgentVersion]:
    return Answer({"SHA": "", "BuildDate": BUILD_DATE, "HumanVersion": CONSUL_VERSION, "FIPS": ""})


def _host(request: Request) -> Answer[Host]:
    return Answer(describe_host())


# --- members ----------------------------------------------------------------------------------------------------------


def _member(request: Request, name: str, address: str, status: int, server: ServerInfo | None) -> Json:
    tags = {
        "dc": request.agent.datacenter,
        "role": "node" if server is None else "consul",
        "build": f"{CONSUL_VERSION}:coordd",  # Nomad requires VERSION:REVISION
        "segment": "",
        "acls": "1" if request.agent.acl_enabled else "0",
        **_PROTOCOL,
    }
    port = 0
    if server is not None:
        port = split_host_port(server.raft_address)[1]
        tags |= {"port": str(port), "id": server.id.partition("#")[2]} | ({} if server.voter else {"read_replica": "1"})
    return {
        "Name": name,
        "Addr": address,
        "Port": port,
        "Tags": tags,
        "Status": status,
        **PROTOCOL,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    }


async def _nodes(request: Request) -> tuple[dict[str, tuple[NodeInfo, int]], bool]:
    """Return the nodes with an agent, each with its state, and whether some are hidden. Any server
    may answer, so this needs no leader."""
    result = await request.cluster.ask(Read(ListNodes(), "stale"), ReadResult)
    nodes = request_types.expect(result.value, Nodes)
    of_agents = Read(ListChecks(ids=(NODE_CHECK,)), "stale")
    checks = request_types.expect((await request.cluster.ask(of_agents, ReadResult)).value, Checks)
    states = {
        check.node: _FAILED if check.check.status == "critical" else _ALIVE
        for check in checks.checks
        if check.check.id == NODE_CHECK
    }
    return {node.node: (node, states[node.node]) for node in nodes.nodes if node.node in states}, result.filtered


async def _servers(request: Request) -> tuple[ServerInfo, ...]:
    """Return the server list, which an agent lacks until it has reached a server. Raises: CoorddError."""
    return request.agent.servers or (await request.cluster.ask(ServersRequest(), Servers)).servers


def _state(server: ServerInfo) -> int:
    return _FAILED if server.status == "critical" else _ALIVE


def _node_of(server: ServerInfo, nodes: dict[str, tuple[NodeInfo, int]]) -> str | None:
    """Return the name of the server's host among these nodes, or None. The exact name has precedence."""
    if (name := server_name(server.id)) in nodes:
        return name
    label = name.lower()
    candidates = (node for other, (node, _) in nodes.items() if other.lower().startswith(label))
    return next((node.node for node in candidates if is_host_of(server, node.node, node.address)), None)


async def _members(request: Request) -> Answer[list[Member]]:
    """Return all agents and servers. A server and the agent of its host are one member,
    which has failed if either has."""
    authorizer = await request.cluster.authorizer()
    servers = {server_name(server.id): server for server in await _servers(request)}
    wan = bool(request.first("wan"))
    if request.first("segment") not in ("", "_all"):
        if wan:
            raise HttpError(400, "Cannot provide a segment with wan=true")
        raise HttpError(500, "Network segments are not supported in this version of Consul")
    nodes, hidden = ({}, False) if wan else await _nodes(request)
    await request.cluster.budget.acquire_for(nodes, size := ROW_BYTES * len(nodes), request.token)
    hosted = {_node_of(server, nodes): name for name, server in servers.items()}
    members = []
    for name, (node, state) in nodes.items():
        own = servers.pop(hosted[name]) if name in hosted else None
        members.append(_member(request, name, node.address, _state(own) if own and state == _ALIVE else state, own))
    for name, server in servers.items():
        if may_see_node(authorizer, name):
            shown = f"{name}.{request.agent.datacenter}" if wan else name
            members.append(_member(request, shown, split_host_port(server.raft_address)[0], _state(server), server))
        else:
            hidden = True
    return Answer(members, filter="member", headers=acl_filter_headers(hidden, request.token), size=size)


async def _join(request: Request) -> Answer[bytes]:
    """Succeed if the address belongs to this cluster. An agent can't join another one without its
    server's public key."""
    given = request.arguments["address"]
    host = given.rpartition(":")[0] if given.count(":") == 1 else given
    known = {split_host_port(server.raft_address)[0] for server in await _servers(request)} | {request.agent.address}
    if host.strip("[]") not in known:
        text = (
            f"{given} is not a server of this cluster; add it with its public key under [[servers]] in the agent's file"
        )
        raise HttpError(500, text)
    return Answer()


async def _force_leave(request: Request) -> Answer[bytes]:
    """Remove a dead server from the Raft configuration, and a node whose agent has failed. A live
    agent would reappear with its next heartbeat. A server is never removed under its host's longer name."""
    name = request.arguments["node"]
    known = (await _nodes(request))[0].get(name)
    servers = [server for server in await _servers(request) if server_name(server.id).lower() == name.lower()]
    if known is None and not servers:
        if not may_see_node(authorizer := await request.cluster.authorizer(), name):  # the node may be hidden
            _NODE_WRITE.require(authorizer, request)
        raise HttpError(500, f"agent: No node found with name '{name}'")
    has_failed = known is not None and known[1] == _FAILED
    if servers:  # first, because the node's check may be all that shows the failure
        if has_failed:
            _NODE_WRITE.require(await request.cluster.authorizer(), request)
        await _remove_if_dead(request, servers)
    if has_failed:
        await request.cluster.write(Deregister(name))
    return Answer()


async def _remove_if_dead(request: Request, servers: list[ServerInfo]) -> None:
    """Remove those of the servers that have failed. Raises: HttpError if one is silent and stays a
    member; DeniedError without operator:write."""
    named = {server.id for server in servers}
    health = await request.cluster.ask(HealthRequest(), ClusterHealth)
    for row in health.servers:
        if row.id not in named or row.healthy or row.problem not in ("", Problem.SILENT):
            continue
        name = server_name(row.id)
        advice = f"to remove it, run `{shell_command('coordctl operator raft remove-peer {}', name)}`"
        # The status is no proof: it stays critical for a while after a server has returned.
        if row.contact_ms < FAILED_S * 1000:
            raise HttpError(500, f"the leader has missed server {name} for less than {FAILED_S:.0f} s; {advice}")
        try:
            await request.cluster.request(RemoveServersRequest((row.id,)))
        except ConflictError as error:
            raise HttpError(500, f"server {name} was not removed: {error.text}; {advice}") from error


# --- operator actions -------------------------------------------------------------------------------------------------


async def _maintenance(request: Request) -> Answer[bytes]:
    reason = (request.first("reason") or NODE_REASON) if flag(request, "enable") else None
    await change_if_allowed(request, require_change, partial(set_maintenance, service_id="", reason=reason))
    return Answer()


async def _reload(request: Request) -> Answer[bytes]:
    try:
        await request.agent.local.reload()
    except CoorddError as error:
        raise HttpError(500, str(error)) from error
    return Answer()


async def _leave(request: Request) -> Answer[bytes]:
    await request.agent.control.leave()
    return Answer()


def _monitor(request: Request) -> Answer[Stream]:
    name = request.first("loglevel") or "info"
    if (level := LEVELS.get(name.lower())) is None:
        raise HttpError(400, f"Bad request: Unknown log level: {name}")
    as_json = request.has("logjson") and request.first("logjson") != "false"
    lines = while_allowed(request, watch_log(request.agent.control.log, level, as_json))
    return Answer(lines, content_type="application/json" if as_json else "text/plain")


class _Token(msgspec.Struct, frozen=True, rename="pascal"):
    token: str = ""


def _set_token(request: Request) -> Answer[bytes]:
    kind = request.arguments["kind"]
    if kind not in _TOKEN_KINDS:
        raise HttpError(404, f'Token "{kind}" is unknown')
    payload = request.decoded(_Token, strict=False)
    if (use := _TOKEN_KINDS[kind]) is not None:
        request.agent.control.set_token(payload.token, use)
    return Answer()


WRITE = Access("agent", "agent", "write")
OPERATOR_READ, OPERATOR_WRITE = Access("agent", "operator"), Access("agent", "operator", "write")
NO_PERMISSION_NEEDED = Access("anybody", why="it is the same for every agent")

ENDPOINTS = (
    Endpoint("GET", "/v1/agent/self", _self, "Name, version and settings of this agent", READ),
    Endpoint("GET", "/v1/agent/version", _version, "Version of the API", NO_PERMISSION_NEEDED),
    Endpoint("GET", "/v1/agent/host", _host, "Memory, CPUs and disks of this host", OPERATOR_READ),
    Endpoint(
        "GET",
        "/v1/agent/members",
        _members,
        "Agents and servers",
        FILTERED,
        (Parameter("wan", "Only servers, named with their datacenter", "boolean"),),
    ),
    Endpoint("PUT", "/v1/agent/join/{address}", _join, "Succeeds for an address of this cluster", WRITE),
    Endpoint("PUT", "/v1/agent/force-leave/{node}", _force_leave, "Remove a failed node or server", OPERATOR_WRITE),
    Endpoint("PUT", "/v1/agent/leave", _leave, "Deregister this node unless it is drained, and stop its agent", WRITE),
    Endpoint("PUT", "/v1/agent/reload", _reload, "Reload token and service files", WRITE),
    Endpoint(
        "PUT",
        "/v1/agent/maintenance",
        _maintenance,
        "Enable or disable node maintenance",
        Access("agent", "node", "write"),
        (ENABLE, REASON),
    ),
    Endpoint(
        "GET",
        "/v1/agent/monitor",
        _monitor,
        "Stream the agent's log",
        READ,
        (
            Parameter("loglevel", "trace, debug, info, warn or err"),
            Parameter("logjson", "One JSON object per line", "boolean"),
        ),
    ),
    Endpoint("PUT", "/v1/agent/token/{kind}", _set_token, "Update an agent token", WRITE, takes=_Token),
    *OF_SERVICES,
    *OF_CHECKS,
)
