"""The endpoints below /v1/operator, and /v1/snapshot."""

import asyncio
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from coordd.messages.client import ClusterHealth, RemoveServersRequest, ReplyBody, Request, Servers, TransferRequest
from coordd.messages.command import KvPut, Register, ServiceDefinition
from coordd.messages.server_health import Problem
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.proxy import accept_membership_changes

SETTINGS = "/v1/operator/autopilot/configuration"
PEER = "/v1/operator/raft/peer"


async def test_raft_configuration_removal_and_transfer(consul: ConsulApi) -> None:
    response = await consul.get("/v1/operator/raft/configuration")
    server = consul.cluster.server.id
    assert response.json == {
        "Servers": [
            {
                "ID": server,
                "Node": "here",
                "Address": "10.0.0.1:8310",
                "Leader": True,
                "ProtocolVersion": "3",
                "Voter": True,
                "LastIndex": consul.cluster.state.index,
            }
        ],
        "Index": 0,
    }
    consul.cluster.proxy.on_reply = accept_membership_changes
    assert (await consul.ask("DELETE", f"{PEER}?address=10.0.0.1:8310")).status == 200
    assert (await consul.ask("POST", f"/v1/operator/raft/transfer-leader?id={quote(server)}")).json == {"Success": True}
    assert consul.cluster.proxy.bodies[-2:] == [RemoveServersRequest((server,)), TransferRequest(server)]


async def test_health_sets_the_status_code(consul: ConsulApi) -> None:
    def fail_server(request: Request, reply: ReplyBody) -> ReplyBody:
        if not isinstance(reply, ClusterHealth):
            return reply
        silent = replace(reply.servers[0], healthy=False, contact_ms=5, problem=Problem.SILENT.value)
        return replace(reply, healthy=False, servers=(silent,))

    response = await consul.get("/v1/operator/autopilot/health")
    (server,) = response.json["Servers"]
    assert (response.status, response.json["Healthy"], server["SerfStatus"], server["LastContact"]) == (
        200,
        True,
        "alive",
        "0s",
    )
    consul.cluster.proxy.on_reply = fail_server
    response = await consul.get("/v1/operator/autopilot/health")
    assert (response.status, response.json["Servers"][0]["SerfStatus"], response.json["Servers"][0]["LastContact"]) == (
        429,
        "failed",
        "5ms",
    )
    state = (await consul.get("/v1/operator/autopilot/state")).json
    assert state["Voters"] == [state["Leader"]] == list(state["Servers"])
    shown = (await consul.get("/v1/agent/self")).json["Config"]["Version"]
    assert server["Version"] == state["Servers"][server["ID"]]["Version"] == shown != ""


async def test_autopilot_configuration_supports_cas(consul: ConsulApi) -> None:
    assert (await consul.get(SETTINGS)).json["LastContactThreshold"] == "200ms"
    given = {"CleanupDeadServers": False, "LastContactThreshold": "1m", "serverstabilizationtime": 5 * 10**9}
    assert (await consul.put(f"{SETTINGS}?cas=7", given)).json is False
    assert (await consul.put(f"{SETTINGS}?cas=0", given)).json is False
    assert (await consul.put(f"{SETTINGS}?cas=1", given)).json is True
    shown = (await consul.get(SETTINGS)).json
    assert shown["CleanupDeadServers"] is False
    assert (shown["LastContactThreshold"], shown["ServerStabilizationTime"]) == ("1m0s", "5s")
    assert (await consul.put(f"{SETTINGS}?cas={shown['ModifyIndex']}", {})).json is True
    assert (await consul.get(SETTINGS)).json["CleanupDeadServers"] is True


async def test_client_unaware_of_the_coordd_setting_leaves_it_unchanged(consul: ConsulApi) -> None:
    assert (await consul.get(SETTINGS)).json["Admit"] is False
    assert (await consul.put(SETTINGS, {"Admit": True})).json is True
    assert (await consul.put(SETTINGS, {"MinQuorum": 3})).json is True
    assert (await consul.get(SETTINGS)).json["Admit"] is True


async def test_usage_counts_nodes_services_and_instances(consul: ConsulApi) -> None:
    web = ServiceDefinition("web1", "web"), ServiceDefinition("web2", "Web")
    consul.cluster.state.done(Register("here", "10.0.0.1", services=web))
    usage = (await consul.get("/v1/operator/usage")).json["Usage"]["dc1"]
    assert (usage["Nodes"], usage["Services"], usage["ServiceInstances"]) == (1, 2, 3)
    assert usage["BillableServiceInstances"] == 2  # as in Consul, without the servers
    index = (await consul.get("/v1/operator/usage")).index
    waiting = asyncio.create_task(consul.get(f"/v1/operator/usage?index={index}"))
    await asyncio.sleep(1)
    await consul.put(
        "/v1/catalog/register",
        {"Node": "here", "Address": "10.0.0.1", "Service": {"Service": "web", "Connect": {"Native": True}}},
    )
    changed = await waiting
    assert changed.index > index
    assert changed.json["Usage"]["dc1"]["BillableServiceInstances"] == 3


@for_each(
    ("method", "target", "body", "status", "text"),
    [
        ("DELETE", PEER, b"", 400, "Must specify either ?id"),
        ("DELETE", f"{PEER}?id=a&address=b", b"", 400, "Must specify only one of ?id or ?address"),
        ("DELETE", f"{PEER}?id=nope", b"", 500, 'id "nope" was not found in the Raft configuration'),
        ("DELETE", f"{PEER}?id=", b"", 500, 'id "" was not found in the Raft configuration'),
        ("PUT", f"{SETTINGS}?cas=", b"{}", 400, 'parsing cas value: strconv.ParseUint: parsing "": invalid syntax'),
        ("PUT", f"{SETTINGS}?cas=x", b"{}", 400, 'parsing "x": invalid syntax'),
        ("PUT", SETTINGS, b'{"Foo": 1}', 400, 'Error parsing autopilot config: json: unknown field "Foo"'),
        ("PUT", SETTINGS, b'{"MaxTrailingLogs": -1}', 400, "Error parsing autopilot config: json: cannot unmarshal"),
        ("PUT", f"{SETTINGS}?cas=0", b'{"ModifyIndex": -1}', 400, "parsing autopilot config: json: cannot unmarshal"),
        ("PUT", SETTINGS, b'{"MaxTrailingLogs": 18446744073709551615}', 400, "config: autopilot settings"),
        ("PUT", SETTINGS, b'{"ServerStabilizationTime": ["x"]}', 400, r"""ParseFloat: parsing "[\"x\"]": invalid"""),
        ("GET", "/v1/operator/keyring", b"", 500, "there is no keyring"),
        ("GET", "/v1/operator/keyring?relay-factor=x", b"", 400, "Error parsing relay factor"),
        ("GET", "/v1/operator/keyring?relay-factor=6", b"", 400, "Relay factor must be in range: [0, 5]"),
        ("GET", "/v1/operator/keyring?local-only=x", b"", 400, 'parsing local-only: strconv.ParseBool: parsing "x"'),
        ("PUT", "/v1/operator/keyring?local-only=true", b"{}", 400, "local-only can only be set for list requests"),
        ("PUT", "/v1/operator/keyring?relay-factor=x", b"{", 400, "Request decode failed: unexpected EOF"),
        ("POST", "/v1/operator/keyring", b'{"Key": "bogus"}', 500, "illegal base64 data at input byte 4"),
        ("POST", "/v1/operator/keyring", '{"Key": "éééé"}'.encode(), 500, "illegal base64 data at input byte 4"),
        ("PUT", "/v1/operator/keyring", b'{"Key": "AAAA"}', 500, "there is no keyring"),
    ],
)
async def test_invalid_operator_requests_get_consuls_errors(
    consul: ConsulApi, method: str, target: str, body: bytes, status: int, text: str
) -> None:
    response = await consul.ask(method, target, body)
    assert response.status == status
    assert text in response.text


async def test_default_autopilot_configuration_has_an_index_for_cas(consul: ConsulApi) -> None:
    first = (await consul.get(SETTINGS)).json
    assert (first["CreateIndex"], first["ModifyIndex"]) == (1, 1)
    assert (await consul.put(f"{SETTINGS}?cas=1", {"MaxTrailingLogs": 9})).json is True
    assert (await consul.put(f"{SETTINGS}?cas=1", {"MaxTrailingLogs": 8})).json is False


# --- snapshots ---


@pytest.mark.usefixtures("real_io")
async def test_snapshot_is_saved_and_restored(consul: ConsulApi) -> None:
    consul.cluster.state.done(KvPut("a", b"1"))
    index = consul.cluster.state.index
    saved = await consul.get("/v1/snapshot")
    assert (saved.status, saved.headers["content-type"], saved.body[:2]) == (200, "application/x-gzip", b"\x1f\x8b")
    await eventually(lambda: (last := consul.cluster.state.machine.last_backup()) and last.exists)
    assert saved.index == index
    consul.cluster.state.done(KvPut("a", b"2"))
    restored = await consul.put("/v1/snapshot", saved.body)
    assert (restored.status, restored.body) == (200, b"")
    assert (await consul.get("/v1/kv/a?raw")).body == b"1"


@for_each(
    ("target", "body", "text"),
    [
        ("/v1/snapshot", b"not a snapshot", "failed to decompress snapshot: gzip: invalid header"),
        ("/v1/snapshot", b"", "failed to decompress snapshot: EOF"),
        ("/v1/snapshot?stale", b"x", "stale not allowed for restore"),
    ],
)
@pytest.mark.usefixtures("real_io")
async def test_invalid_snapshot_is_refused(consul: ConsulApi, target: str, body: bytes, text: str) -> None:
    applied = consul.cluster.state.index
    response = await consul.put(target, body)
    assert (response.status, response.text) == (500, text)
    assert consul.cluster.state.index == applied


@pytest.mark.usefixtures("real_io")
async def test_corrupt_snapshot_changes_nothing(consul: ConsulApi) -> None:
    saved = bytearray((await consul.get("/v1/snapshot")).body)
    saved[len(saved) // 2] ^= 1
    applied = consul.cluster.state.index
    assert (await consul.put("/v1/snapshot", bytes(saved))).status == 500
    assert consul.cluster.state.index == applied


@pytest.mark.parametrize("query", ["id=here", "address=10.0.0.1:8310"])
async def test_ambiguous_peer_is_not_removed(consul: ConsulApi, query: str) -> None:
    def add_namesake(request: Request, reply: ReplyBody) -> ReplyBody:
        if not isinstance(reply, Servers):
            return reply
        return replace(reply, servers=(*reply.servers, replace(reply.servers[0], id="here#2", leader=False)))

    consul.cluster.proxy.on_reply = add_namesake
    response = await consul.ask("DELETE", f"{PEER}?{query}")
    assert response.status == 400
    assert f"{consul.cluster.server.id} or here#2" in response.text
