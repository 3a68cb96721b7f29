"""/v1/operator: the cluster's servers, their health, and the settings of autopilot."""

import binascii
from datetime import UTC, datetime, timedelta

import msgspec

from coordd.client import request_types
from coordd.errors import ConflictError, InvalidError, NotFoundError
from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.client import (
    ClusterHealth,
    HealthRequest,
    RemoveServersRequest,
    ServerHealth,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.command import Done
from coordd.messages.durations import format_duration
from coordd.messages.query import Health, ServiceHealth
from coordd.messages.server_health import Problem
from coordd.messages.usage import GetUsage, Usage
from coordd.services.server_instances import CONSUL_VERSION, SERVERS
from coordd.types import server_name
from coordd_agent.consul import replies, schemas
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Parameter, Request
from coordd_agent.consul.keys.kv import number
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_json import (
    JsonError,
    StrictDuration,
    Unsigned,
    parse_bool,
    parse_int,
)

_READ, _WRITE = Access("cluster", "operator"), Access("cluster", "operator", "write")
_MS = 10**6
_NO_KEYRING = "there is no keyring: every server and agent has a key pair of its own"


# --- Raft ---------------------------------------------------------------------------------------------------------------


async def _configuration(request: Request) -> Answer[schemas.RaftConfiguration]:
    """Return the servers. With `?stale` this needs no leader, and their last index is 0."""
    reply = await request.cluster.ask(ServersRequest(), Servers)
    last: dict[str, int] = {}
    if not request.has("stale"):
        last = {
            server.id: server.last_index
            for server in (await request.cluster.ask(HealthRequest(), ClusterHealth)).servers
        }
    servers: list[schemas.RaftServer] = [
        {
            "ID": server.id,
            "Node": server_name(server.id),
            "Address": server.raft_address,
            "Leader": server.leader,
            "ProtocolVersion": "3",
            "Voter": server.voter,
            "LastIndex": last.get(server.id, 0),
        }
        for server in reply.servers
    ]
    return Answer({"Servers": servers, "Index": 0})


async def _remove(request: Request) -> Answer[bytes]:
    given = [(kind, request.first(kind)) for kind in ("id", "address") if request.has(kind)]
    if not given:
        raise HttpError(
            400, "Bad request: Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"
        )
    if len(given) > 1:
        raise HttpError(400, "Bad request: Must specify only one of ?id or ?address")
    ((kind, name),) = given
    servers = (await request.cluster.ask(ServersRequest(), Servers)).servers
    targets = [server.id for server in servers if name in (server.id, server_name(server.id), server.raft_address)]
    if len(targets) > 1:
        raise HttpError(400, f'Bad request: {kind} "{name}" is ambiguous: use the id {" or ".join(targets)}')
    try:  # only the leader knows whether the name is that of a former member
        await request.cluster.request(RemoveServersRequest((targets[0] if targets else name,)))
    except NotFoundError as error:
        raise HttpError(500, f'{kind} "{name}" was not found in the Raft configuration') from error
    return Answer(content_type="")


async def _transfer(request: Request) -> Answer[schemas.Success]:
    try:
        await request.cluster.request(TransferRequest(request.first("id")))
    except (ConflictError, NotFoundError) as error:
        raise HttpError(500, error.text) from error
    return Answer({"Success": True})


# --- autopilot ----------------------------------------------------------------------------------------------------------


_SINCE_THE_BEGINNING = 1
"""The index of the default settings. Consul writes its initial settings at startup."""
_HIGHEST_INDEX = (1 << 63) - 1


class _Settings(msgspec.Struct, rename="pascal"):
    cleanup_dead_servers: bool = Autopilot().cleanup_dead_servers
    last_contact_threshold: StrictDuration = Autopilot().last_contact_ms * _MS
    max_trailing_logs: Unsigned = Autopilot().max_trailing_logs
    min_quorum: Unsigned = Autopilot().min_quorum
    server_stabilization_time: StrictDuration = Autopilot().stabilization_ms * _MS
    redundancy_zone_tag: str = ""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""
    admit: bool | None = None
    """A setting that only coordd has. If it is missing, it stays as it is."""
    create_index: Unsigned = 0
    modify_index: Unsigned = 0


async def _get_settings(request: Request) -> Answer[schemas.AutopilotSettings]:
    return Answer(_shown(await request.cluster.find(GetAutopilot(), AutopilotInfo)))


def _shown(autopilot: AutopilotInfo) -> schemas.AutopilotSettings:
    settings = autopilot.settings
    return {
        "CleanupDeadServers": settings.cleanup_dead_servers,
        "LastContactThreshold": format_duration(settings.last_contact_ms * _MS),
        "MaxTrailingLogs": settings.max_trailing_logs,
        "MinQuorum": settings.min_quorum,
        "ServerStabilizationTime": format_duration(settings.stabilization_ms * _MS),
        "RedundancyZoneTag": "",
        "DisableUpgradeMigration": settings.disable_upgrade_migration,
        "UpgradeVersionTag": "",
        "Admit": autopilot.admit,
        "CreateIndex": autopilot.create_index or _SINCE_THE_BEGINNING,
        "ModifyIndex": autopilot.modify_index or _SINCE_THE_BEGINNING,
    }


async def _set_settings(request: Request) -> Answer[bool]:
    payload = request.decoded(_Settings, "Bad request: Error parsing autopilot config")
    if payload.redundancy_zone_tag or payload.upgrade_version_tag:
        raise HttpError(
            400, "Bad request: a server's zone and version are not tags: each server reports its own (see `zone`)"
        )
    index = _cas(request)
    settings = Autopilot(
        payload.cleanup_dead_servers,
        payload.last_contact_threshold // _MS,
        payload.max_trailing_logs,
        payload.min_quorum,
        payload.server_stabilization_time // _MS,
        payload.disable_upgrade_migration,
    )
    try:
        done = await request.cluster.write(SetAutopilot(settings, index, payload.admit))
    except InvalidError as error:
        raise HttpError(400, f"Bad request: Error parsing autopilot config: {error.text}") from error
    return Answer(isinstance(done, Done) and done.ok)


def _cas(request: Request) -> int | None:
    """Return the check-and-set index, or None for an unconditional write. Raises: HttpError."""
    if not request.has("cas"):
        return None
    try:
        index = min(number(request.first("cas")), _HIGHEST_INDEX)
    except HttpError as error:
        raise HttpError(400, f"Bad request: Error parsing cas value: {error.text}") from error
    if index == 0:  # the state has the defaults at index 0, but to Consul's clients the settings always exist
        return _HIGHEST_INDEX
    return 0 if index == _SINCE_THE_BEGINNING else index


def _server_document(server: ServerHealth) -> schemas.AnyServer:
    """Return the fields of a server that both reports have."""
    since = datetime.now(UTC) - timedelta(milliseconds=server.stable_ms)
    return {
        "ID": server.id,
        "Name": server_name(server.id),
        "Address": server.raft_address,
        "Version": CONSUL_VERSION,
        "LastContact": format_duration(server.contact_ms * _MS),
        "LastTerm": server.last_term,
        "LastIndex": server.last_index,
        "Healthy": server.healthy,
        "StableSince": since.isoformat(timespec="seconds").replace("+00:00", "Z"),
    }


async def _show_health(request: Request) -> Answer[schemas.ServersHealth]:
    result = await request.cluster.ask(HealthRequest(), ClusterHealth)
    servers: list[schemas.HealthOfServer] = [
        {**_server_document(server), "SerfStatus": _status(server), "Leader": server.leader, "Voter": server.voter}
        for server in result.servers
    ]
    document: schemas.ServersHealth = {
        "Healthy": result.healthy,
        "FailureTolerance": result.failure_tolerance,
        "Servers": servers,
    }
    return Answer(document, 200 if result.healthy else 429)


def _status(server: ServerHealth) -> str:
    return "failed" if server.problem == Problem.SILENT else "alive"


async def _show_state(request: Request) -> Answer[schemas.ServersState]:
    result = await request.cluster.ask(HealthRequest(), ClusterHealth)
    servers: dict[str, schemas.StateOfServer] = {
        server.id: {
            **_server_document(server),
            "NodeStatus": _status(server),
            "Status": "leader" if server.leader else "voter" if server.voter else "non-voter",
            "NodeType": "voter",
            "Meta": {},
        }
        for server in result.servers
    }
    return Answer(
        {
            "Healthy": result.healthy,
            "FailureTolerance": result.failure_tolerance,
            "OptimisticFailureTolerance": result.failure_tolerance,
            "Servers": servers,
            "Leader": next((server.id for server in result.servers if server.leader), ""),
            "Voters": [server.id for server in result.servers if server.voter],
        }
    )


async def _usage(request: Request) -> Answer[schemas.UsageReport]:
    result = await request.cluster.read_as_asked(GetUsage())
    usage = request_types.expect(result.value, Usage)
    is_registered = (await request.cluster.find(ServiceHealth(SERVERS), Health)).entries
    servers = 0 if is_registered else len(request.agent.servers)
    proxies = sum(count for kind, count in usage.mesh_instances.items() if kind != "connect-native")
    counts: schemas.UsageOfDatacenter = {
        "Nodes": usage.nodes,
        "Services": usage.services + bool(servers),
        "ServiceInstances": usage.instances + servers,
        "ConnectServiceInstances": {kind: usage.mesh_instances.get(kind, 0) for kind in _MESH_KINDS},
        "BillableServiceInstances": usage.instances - proxies,
    }
    return Answer(
        {
            "Usage": {request.agent.datacenter: counts},
            "Index": result.index,
            "LastContact": result.age_ms,
            "KnownLeader": result.known_leader,
        },
        headers=replies.query_meta_headers(result, request.cluster.options.consistency, request.token),
    )


# --- keyring ------------------------------------------------------------------------------------------------------------


_MAX_RELAYS = 5


class _Key(msgspec.Struct, rename="pascal"):
    key: str = ""


def _keyring(request: Request) -> Answer[bytes]:
    """Reject the request, because each server and agent has its own key pair. Invalid parameters
    get Consul's errors first."""
    key = request.decoded(_Key, "Bad request: Request decode failed").key if request.method != "GET" else ""
    if problem := _relay_factor_error(request.first("relay-factor")) or _local_only_error(request):
        raise HttpError(400, f"Bad request: {problem}")
    _require_base64(request, key)
    raise HttpError(500, _NO_KEYRING)


def _relay_factor_error(factor: str) -> str:
    try:
        relays = parse_int(factor or "0")
    except JsonError as error:
        return f"Error parsing relay factor: {error}"
    if not 0 <= relays <= _MAX_RELAYS:
        return f"Invalid relay-factor: Relay factor must be in range: [0, {_MAX_RELAYS}]"
    return ""


def _local_only_error(request: Request) -> str:
    try:
        local = parse_bool(request.first("local-only") or "false")
    except JsonError as error:
        return f"Error parsing local-only: {error}"
    if local and request.method != "GET":
        return "Invalid use of local-only: local-only can only be set for list requests"
    return ""


def _require_base64(request: Request, key: str) -> None:
    try:
        binascii.a2b_base64(key, strict_mode=True)
    except ValueError as error:
        problem = f"illegal base64 data at input byte {len(key) // 4 * 4}"
        text = (
            f"2 errors occurred:\n\t* WAN error: {problem}\n\t* {request.agent.datacenter} (LAN) error: {problem}\n\n"
        )
        raise HttpError(500, text) from error


_MESH_KINDS = (
    "api-gateway",
    "connect-native",
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
)
_CAS = Parameter("cas", "Only if this is the current ModifyIndex", "integer")

_KEYS = Access("agent", "keyring", "write")

ENDPOINTS = (
    Endpoint(
        "GET", "/v1/operator/raft/configuration", _configuration, "The servers of the cluster", _READ, cache="none"
    ),
    Endpoint(
        "DELETE",
        "/v1/operator/raft/peer",
        _remove,
        "Remove a server",
        _WRITE,
        parameters=(Parameter("id", "The server's id or name"), Parameter("address", "Or its Raft address")),
    ),
    Endpoint(
        "POST",
        "/v1/operator/raft/transfer-leader",
        _transfer,
        "Transfer leadership",
        _WRITE,
        parameters=(Parameter("id", "The target server; chosen automatically by default"),),
    ),
    Endpoint(
        "GET", "/v1/operator/autopilot/configuration", _get_settings, "Read the autopilot configuration", cache="none"
    ),
    Endpoint(
        "PUT",
        "/v1/operator/autopilot/configuration",
        _set_settings,
        "Update the autopilot configuration",
        parameters=(_CAS,),
        takes=_Settings,
    ),
    Endpoint(
        "GET",
        "/v1/operator/autopilot/health",
        _show_health,
        "Server health; 429 if any is unhealthy",
        _READ,
        cache="none",
    ),
    Endpoint("GET", "/v1/operator/autopilot/state", _show_state, "Server health and roles", _READ, cache="none"),
    Endpoint("GET", "/v1/operator/usage", _usage, "How many nodes, services and instances there are", cache="none"),
    Endpoint("GET", "/v1/operator/keyring", _keyring, "There is none", Access("agent", "keyring")),
    Endpoint("POST", "/v1/operator/keyring", _keyring, "There is none", _KEYS, takes=_Key),
    Endpoint("PUT", "/v1/operator/keyring", _keyring, "There is none", _KEYS, takes=_Key),
    Endpoint("DELETE", "/v1/operator/keyring", _keyring, "There is none", _KEYS, takes=_Key),
)
