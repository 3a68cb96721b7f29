"""/v1/status and /v1/coordd: the servers with their progress, agents with their versions, and
readiness.

coordd's own endpoints are under /v1/coordd, so that they never shadow one of Consul's.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from coordd.client.connections.http_base import DEV_HEADER
from coordd.errors import BusyError, CoorddError, NoLeaderError, TimedOutError
from coordd.messages.client import (
    ClusterHealth,
    HealthRequest,
    Info,
    InfoRequest,
    PeerInfo,
    ServerHealth,
    ServerInfo,
    Servers,
    ServersRequest,
)
from coordd.messages.diagnosis import explain_no_leader
from coordd.messages.metrics_history import Sample
from coordd.messages.query import ListNodes, Nodes
from coordd.types import server_name
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Json, Read, Request
from coordd_agent.consul.metrics import metrics_of_servers

VERSION_S = 0.3
_LEADER_S = 3.0
"""Timeout for the leader, after which each server is queried directly."""


async def _servers(request: Request) -> Answer:
    try:
        async with asyncio.timeout(_LEADER_S):
            return await _status_from_leader(request)
    except NoLeaderError, TimedOutError, TimeoutError:
        return await _without_leader(request)


async def _status_from_leader(request: Request) -> Answer:
    """Return the servers as the leader sees them, with their progress. Raises: NoLeaderError."""
    servers = (await request.cluster.ask(ServersRequest(), Servers)).servers
    leader = next((server for server in servers if server.leader), None)
    if leader is None:
        raise NoLeaderError("no server leads")
    info = await request.cluster.ask(InfoRequest(history=True), Info, server=leader.client_address)
    health, versions = await asyncio.gather(_health(request), _versions(request, servers))
    peers = {peer.id: peer for peer in info.peers}
    states = {server.id: server for server in health.servers}
    return Answer(
        {
            "Servers": [
                _server(server, peers.get(server.id), states.get(server.id)) | {"Version": version}
                for server, version in zip(servers, versions, strict=True)
            ],
            "Leader": info.figures,
            "FailureTolerance": health.failure_tolerance,
            "Advice": health.advice,
            "History": [_sample(sample) for sample in info.history],
        }
    )


async def _without_leader(request: Request) -> Answer:
    """Return the servers that the agent knows, each with its self-reported state. `Leader` is
    empty."""
    servers = request.agent.expected_servers
    metrics = await metrics_of_servers(request, servers)
    rows, missing = [], []
    for server, known in zip(servers, metrics, strict=True):
        row = _server(server, None, None) | {
            "Leader": False,
            "Healthy": known["up"],
            "Version": known.get("version", ""),
        }
        if known["up"]:
            row |= {"Match": known["last_index"], "ContactMs": 0}
        else:
            missing.append(row["Name"])
        rows.append(row)
    advice = explain_no_leader([row["Healthy"] for row in rows if row["Voter"]], missing)
    return Answer({"Servers": rows, "Leader": {}, "FailureTolerance": 0, "Advice": [advice], "History": []})


async def _versions(request: Request, servers: Sequence[ServerInfo]) -> list[str]:
    """Return each server's version, or "" after 0.3 s without an answer, because the web UI is
    waiting."""

    async def ask(server: ServerInfo) -> str:
        with contextlib.suppress(CoorddError, TimeoutError):
            async with asyncio.timeout(VERSION_S):
                info = await request.cluster.ask(InfoRequest(), Info, server=server.client_address)
                return str(info.figures.get("version", "")) if info.is_from(server) else ""
        return ""

    return await asyncio.gather(*map(ask, servers))


async def _health(request: Request) -> ClusterHealth:
    """Return the servers' health, which a leader that was just elected does not know yet."""
    try:
        async with asyncio.timeout(_LEADER_S / 2):  # the client retries while the leader is busy
            return await request.cluster.ask(HealthRequest(), ClusterHealth)
    except BusyError, NoLeaderError, TimeoutError:
        return ClusterHealth(healthy=False, failure_tolerance=0, servers=())


def _sample(sample: Sample) -> Json:
    return {
        "AgeMs": sample.age_ms,
        "LastIndex": sample.last_index,
        "Term": sample.term,
        "WriteP50Ms": round(sample.write_p50_ms, 1),
        "WriteP99Ms": round(sample.write_p99_ms, 1),
    }


def _server(server: ServerInfo, peer: PeerInfo | None, health: ServerHealth | None) -> Json:
    shown = {
        "Name": server_name(server.id),
        "ID": server.id,
        "Address": server.raft_address,
        "ClientAddress": server.client_address,
        "Voter": server.voter,
        "Leader": server.leader,
    }
    if peer is not None:
        shown |= {"Match": peer.match, "ContactMs": peer.contact_ms, "Level": peer.level}
        shown["DiskFull"] = peer.priority == -1
    if health is not None:
        shown |= {"Healthy": health.healthy, "Standby": health.standby, "Zone": health.zone}
    return shown


def _agents(request: Request) -> Read:
    return Read(ListNodes(), _show_agents)


def _show_agents(result: Nodes) -> Json:
    versions = {node.node: node.later.get("agent_version") for node in result.nodes}
    return [{"Name": name, "Version": version} for name, version in versions.items() if version]


# --- addresses ---------------------------------------------------------------------------------------------------------


_OPEN = Access("anybody", why="every client needs the servers' addresses")


async def _known_servers(request: Request) -> tuple[ServerInfo, ...]:
    return (await request.cluster.ask(ServersRequest(), Servers)).servers


async def _leader(request: Request) -> Answer[str]:
    return Answer(next((server.raft_address for server in await _known_servers(request) if server.leader), ""))


async def _peers(request: Request) -> Answer[list[str]]:
    return Answer([server.raft_address for server in await _known_servers(request) if server.voter])


async def _ready(request: Request) -> Answer[str]:
    reason, headers = _why_not_ready(request), {DEV_HEADER: "1"} if request.agent.is_dev else {}
    return Answer(reason or "ready", status=503 if reason else 200, headers=headers)


def _why_not_ready(request: Request) -> str:
    syncer = request.agent.local.anti_entropy
    if not syncer.is_admitted:
        return "this agent has not joined the cluster yet; see its log for the reason"
    # An agent that restarts while the cluster can't decide stays ready: it answers from its cache.
    metrics = request.agent.metrics()
    if metrics.get("cache_expired"):
        return "this agent's DNS views are older than cache.max_stale_ms"
    if syncer.was_claimed and metrics.get("etcd_ready") is False:
        return "the cluster has not enabled the watch history for etcd's API yet"
    return ""


ENDPOINTS = (
    Endpoint(
        "GET", "/v1/coordd/servers", _servers, "Servers with their progress, and the leader's metrics", cache="none"
    ),
    Endpoint("GET", "/v1/coordd/agents", _agents, "Agents with their versions"),
    Endpoint(
        "GET",
        "/v1/coordd/ready",
        _ready,
        "Whether this agent has joined the cluster",
        Access("anybody", why="probes have no token, and learn nothing else"),
    ),
    Endpoint("GET", "/v1/status/leader", _leader, "Address of the leader", _OPEN, general=True, cache="none"),
    Endpoint("GET", "/v1/status/peers", _peers, "Addresses of the voting servers", _OPEN, general=True, cache="none"),
)
