"""HTTP requests with `?dc=` are forwarded to that datacenter, and authorized there."""

import asyncio
import contextlib
import itertools
import time

import pytest

from coordd.client import request_types
from coordd.client.freshness import Freshness
from coordd.errors import InvalidError, NoPathError
from coordd.messages.acl import AclSetPolicy, AclSetToken, AclStart, Grants
from coordd.messages.client import PROTOCOL_VERSION, Error, ReplyBody, Request, ServersRequest
from coordd.messages.codec import decode_reply, encode_request, wrap_for_forwarding
from coordd.messages.command import (
    AclBootstrap,
    AclPutToken,
    KvPut,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.datacenter import Datacenters, JoinDatacenter, ServerElsewhere
from coordd.messages.local import LocalRequest, RegisterService, SetMaintenance, encode_local_request
from coordd.messages.mirror import FollowKeys
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.server_health import SetServerStatus
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.httpserver.paths import NATIVE_PATH
from coordd_agent.requests import blocking
from coordd_agent.views.remote import WAIT_S, JoinedServers, follow
from tests.support.waiting import eventually
from tests.unit.access import permission_matrix
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow


@pytest.fixture
async def dc2(start_cluster: StartCluster) -> UnitCluster:
    """Start a remote datacenter with the service `web` on node `far`."""
    dc2 = await start_cluster()
    dc2.state.done(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web", port=80),)))
    dc2.state.done(SetNodeStatus(dc2.state.term, (NodeStatus("far", "passing", ""),)))
    return dc2


@pytest.fixture(autouse=True)
async def gateway(cluster: UnitCluster, dc2: UnitCluster) -> Gateway:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = dc2
    return gateway


async def test_catalog_is_read_in_the_remote_datacenter(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/catalog/datacenters")).json == ["dc1", "dc2"]
    assert (await consul.get("/v1/health/service/web")).json == []
    for name in ("dc", "datacenter"):
        (entry,) = (await consul.get(f"/v1/health/service/web?{name}=dc2")).json
        assert (entry["Node"]["Node"], entry["Node"]["Datacenter"]) == ("far", "dc2")
    (entry,) = (await consul.get("/v1/catalog/nodes?dc=dc2")).json
    assert (entry["Node"], entry["Datacenter"]) == ("far", "dc2")


async def test_unanswered_request_for_datacenters_is_an_error(cluster: UnitCluster, consul: ConsulApi) -> None:
    def on_reply(request: Request, reply: ReplyBody) -> ReplyBody | None:
        return None if isinstance(reply, Datacenters) else reply

    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("web", "q", datacenters=("dc2",))))
    cluster.proxy.on_reply = on_reply
    for path in ("catalog/datacenters", "catalog/datacenters?cached", "query/q/execute"):
        assert (await consul.get(f"/v1/{path}")).status == 500


@pytest.mark.parametrize("has_left", [False, True])
async def test_cached_results_outlast_a_partition_but_not_a_leave(
    gateway: Gateway, consul: ConsulApi, has_left: bool
) -> None:
    path = "/v1/health/service/web?dc=dc2&cached"
    assert (await consul.get(path)).status == 200
    gateway.partitioned.add("dc2")
    if has_left:
        del gateway.remotes["dc2"]
    for _ in range(5):
        await asyncio.sleep(20)
        response = await consul.get(path)
    assert response.status == (500 if has_left else 200)


async def test_keys_are_written_and_read_in_the_remote_datacenter(consul: ConsulApi) -> None:
    assert (await consul.put("/v1/kv/a?dc=dc2", b"1")).json is True
    assert (await consul.get("/v1/kv/a")).status == 404
    for datacenter in ("dc=dc2", "datacenter=dc2", "datacenter=&dc=dc2"):
        assert (await consul.get(f"/v1/kv/a?{datacenter}&raw")).body == b"1"
    session = await consul.put("/v1/session/create?dc=dc2", {"Node": "far"})
    assert (await consul.put("/v1/coordd/expiring/muted?dc=dc2&ttl=1h", b"1")).json is True
    assert (await consul.get("/v1/coordd/expiring/muted?dc=dc2")).json["ExpiresAt"]
    assert (await consul.put(f"/v1/kv/lock?dc=dc2&acquire={session.json['ID']}", b"x")).json is True


async def test_remote_blocking_query_wakes_only_on_a_remote_change(dc2: UnitCluster, consul: ConsulApi) -> None:
    await dc2.apply(KvPut("a", b"1"))
    before = await consul.get("/v1/kv/a?dc=dc2")
    waiting = asyncio.ensure_future(consul.get(f"/v1/kv/a?dc=dc2&index={before.index}&wait=1m"))
    await consul.cluster.apply(KvPut("a", b"here"))
    await eventually(lambda: any(getattr(body, "index", 0) == before.index for body in dc2.proxy.bodies))
    assert not waiting.done()
    await dc2.apply(KvPut("a", b"2"))
    assert (await waiting).index > before.index


async def test_partitioned_and_unknown_datacenters_fail_at_once(gateway: Gateway, consul: ConsulApi) -> None:
    assert (await consul.get("/v1/kv/a?dc=dc2")).status == 404
    gateway.partitioned.add("dc2")
    for target in ("/v1/kv/a?dc=dc2", "/v1/health/service/web?dc=dc2", "/v1/catalog/nodes?dc=dc3"):
        response = await consul.get(target)
        assert (response.status, response.text) == (500, "No path to datacenter")
    assert (await consul.put("/v1/kv/a?dc=dc3", b"")).text == "No path to datacenter"


async def test_remote_failure_has_its_reason(consul: ConsulApi) -> None:
    body = wrap_for_forwarding("dc2", request_types.write_body(KvPut("a", b"", flags=-1)))
    response = await consul.ask("POST", NATIVE_PATH, encode_request(Request(PROTOCOL_VERSION, 1, "", 5000, body)))
    with pytest.raises(InvalidError) as caught:
        request_types.written(decode_reply(response.body).body)
    assert caught.value.reason == "FLAGS_RANGE"


async def test_remote_request_is_authorized_by_the_remote_datacenter(dc2: UnitCluster, consul: ConsulApi) -> None:
    secret = "root"
    dc2.state.done(AclBootstrap("root", secret_hash(secret)))
    await dc2.apply(KvPut("a", b"1"))
    assert (await consul.get("/v1/kv/a?dc=dc2")).status in (403, 404)
    assert (await consul.get("/v1/kv/a?dc=dc2&raw", **{"X-Consul-Token": secret})).body == b"1"
    assert (await consul.get("/v1/acl/tokens?dc=dc2", **{"X-Consul-Token": secret})).status == 200
    assert (await consul.get("/v1/acl/tokens")).status == 401


async def test_agent_endpoints_ignore_dc(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/agent/self?dc=dc2")).json["Config"]["Datacenter"] == "dc1"
    assert (await consul.get("/v1/kv/a?dc=dc1")).status == 404


@pytest.mark.parametrize(
    ("failover", "nodes", "datacenter", "failovers"),
    [
        ({"Datacenters": ["dc9", "dc3", "dc2"]}, ["far"], "dc2", 2),
        ({"NearestN": 1}, ["far"], "dc2", 1),
        ({"Targets": [{"Datacenter": "dc3"}, {"Datacenter": "dc2"}]}, ["far"], "dc2", 2),
        ({"Datacenters": ["dc3"]}, [], "dc3", 1),
        ({}, [], "dc1", 0),
    ],
)
async def test_prepared_query_fails_over(
    gateway: Gateway,
    start_cluster: StartCluster,
    consul: ConsulApi,
    failover: dict[str, object],
    nodes: list[str],
    datacenter: str,
    failovers: int,
) -> None:
    gateway.remotes["dc3"] = await start_cluster()
    service = {"Service": "web", "Failover": failover}
    assert (await consul.ask("POST", "/v1/query", {"Name": "q", "Service": service})).status == 200
    result = (await consul.get("/v1/query/q/execute")).json
    assert [entry["Node"]["Node"] for entry in result["Nodes"]] == nodes
    assert (result["Datacenter"], result["Failovers"]) == (datacenter, failovers)


async def test_prepared_query_lends_its_token_during_failover(consul: ConsulApi) -> None:
    consul.cluster.state.done(AclStart("root", secret_hash("root")))
    consul.agent.acl_enabled = True
    service = {"Service": "web", "Failover": {"NearestN": 1}}
    for name, lent in (("lends", {"Token": "root"}), ("plain", {})):
        query = {"Name": name, "Service": service, **lent}
        assert (await consul.ask("POST", "/v1/query", query, {"X-Consul-Token": "root"})).status == 200
    for name, nodes in (("lends", ["far"]), ("plain", [])):
        result = (await consul.get(f"/v1/query/{name}/execute")).json
        assert [entry["Node"]["Node"] for entry in result["Nodes"]] == nodes


async def test_prepared_query_prefers_local_instances(consul: ConsulApi) -> None:
    await consul.cluster.apply(Register("here", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    service = {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}
    await consul.ask("POST", "/v1/query", {"Name": "q", "Service": service})
    result = (await consul.get("/v1/query/q/execute")).json
    assert ([entry["Node"]["Node"] for entry in result["Nodes"]], result["Failovers"]) == (["here"], 0)


SERVERS_QUERY = {"Name": "q", "Service": {"Service": "consul", "Failover": {"Datacenters": ["dc2"]}}}


def fail_server(cluster: UnitCluster) -> None:
    cluster.state.done(SetServerStatus(cluster.server.id, "critical"))


async def test_prepared_query_fails_over_to_healthy_remote_servers(dc2: UnitCluster, consul: ConsulApi) -> None:
    async def execute() -> tuple[list[str], int]:
        result = (await consul.get("/v1/query/q/execute")).json
        return [entry["Node"]["Datacenter"] for entry in result["Nodes"]], result["Failovers"]

    await consul.ask("POST", "/v1/query", SERVERS_QUERY)
    assert await execute() == (["dc1"], 0)
    fail_server(consul.cluster)
    assert await execute() == (["dc2"], 1)
    fail_server(dc2)
    assert await execute() == ([], 1)


@pytest.mark.parametrize(("kinds", "count"), [(("service", "node"), 1), (("service",), 0), (("node",), 0)])
async def test_failover_shows_remote_servers_only_with_both_permissions(
    consul: ConsulApi, kinds: tuple[str, ...], count: int
) -> None:
    await consul.ask("POST", "/v1/query", SERVERS_QUERY)
    fail_server(consul.cluster)
    consul.cluster.state.done(AclStart("root", secret_hash("root")))
    consul.agent.acl_enabled = True
    root = {"X-Consul-Token": "root"}
    rules = "\n".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in kinds)
    await consul.ask("PUT", "/v1/acl/policy", {"Name": "p", "Rules": rules}, root)
    token = (await consul.ask("PUT", "/v1/acl/token", {"Policies": [{"Name": "p"}]}, root)).json["SecretID"]
    assert len((await consul.get("/v1/query/q/execute", **{"X-Consul-Token": token})).json["Nodes"]) == count


async def test_registration_goes_to_the_datacenter_in_its_body(consul: ConsulApi) -> None:
    node = {"Node": "n1", "Address": "10.2.0.9", "Datacenter": "dc2"}
    assert (await consul.put("/v1/catalog/register", node)).json is True
    assert [row["Node"] for row in (await consul.get("/v1/catalog/nodes")).json] == ["here"]
    assert [row["Node"] for row in (await consul.get("/v1/catalog/nodes?dc=dc2")).json] == ["far", "n1"]
    coordinate = {"Node": "n1", "Datacenter": "dc2", "Coord": {"Vec": [0.0] * 8}}
    assert (await consul.put("/v1/coordinate/update", coordinate)).status == 200
    assert (await consul.put("/v1/catalog/deregister", node)).json is True
    assert [row["Node"] for row in (await consul.get("/v1/catalog/nodes?dc=dc2")).json] == ["far"]
    assert (await consul.put("/v1/catalog/register", {**node, "Datacenter": "dc9"})).text == "No path to datacenter"


async def test_remote_servers_are_followed_for_dns(dc2: UnitCluster, gateway: Gateway, consul: ConsulApi) -> None:
    async with contextlib.aclosing(follow(consul.cluster.agent_client, JoinedServers("dc2"), "", Freshness())) as views:
        assert (await anext(views)).value == (await dc2.agent_client.request(ServersRequest())).servers
    gateway.partitioned.add("dc2")
    with pytest.raises(NoPathError):  # the cache retries, and keeps its view
        await anext(follow(consul.cluster.agent_client, JoinedServers("dc2"), "", Freshness()))


async def test_web_ui_gets_joined_datacenters_and_mirrors(
    gateway: Gateway, start_cluster: StartCluster, consul: ConsulApi
) -> None:
    assert (await ConsulApi(await start_cluster()).get("/v1/coordd/datacenters")).json == {
        "Datacenters": [],
        "Copies": [],
    }
    servers = (ServerElsewhere("127.0.0.1:1", "k" * 40),)
    consul.cluster.state.done(JoinDatacenter("dc2", "c2", servers, known_as="dc1"))
    for prefix in ("app/", "secret/"):
        consul.cluster.state.done(FollowKeys(prefix, "dc2"))
    overview = (await consul.get("/v1/coordd/datacenters?stale")).json
    assert overview["Datacenters"] == [
        {"Name": "dc2", "Reached": True, "Fault": "", "RoundTripMs": None, "ContactMs": -1, "Group": False}
    ]
    assert [(mirror["Prefix"], mirror["State"], mirror["Fails"]) for mirror in overview["Copies"]] == [
        ("app/", "copying", False),
        ("secret/", "copying", False),
    ]
    consul.cluster.state.done(AclBootstrap("root", secret_hash("root")))
    consul.cluster.state.done(AclSetPolicy("reads", "reads", '{"key_prefix": {"app/": "read"}}'))
    grants = Grants(policies=("reads",))
    consul.cluster.state.done(AclSetToken("reader", secret_hash("reader"), grants=grants))
    overview = (await consul.get("/v1/coordd/datacenters", **{"X-Consul-Token": "reader"})).json
    assert [mirror["Prefix"] for mirror in overview["Copies"]] == ["app/"], "the token may read no other"

    gateway.partitioned.add("dc2")
    for token, fault in (("reader", ""), ("root", "192.0.2.1 is silent")):
        overview = (await consul.get("/v1/coordd/datacenters", **{"X-Consul-Token": token})).json
        assert (overview["Datacenters"][0]["Reached"], overview["Datacenters"][0]["Fault"]) == (False, fault)


@pytest.mark.parametrize("has_access_control", [True, False])
async def test_remote_acls_grant_no_local_access(dc2: UnitCluster, consul: ConsulApi, has_access_control: bool) -> None:
    """Neither its tokens nor its disabled ACLs give access to this agent."""
    if has_access_control:
        dc2.state.done(AclBootstrap("root", secret_hash("theirs")))
    await consul.put("/v1/agent/service/register", {"Name": "db"})
    consul.cluster.state.done(AclBootstrap("root", secret_hash("ours")))
    consul.agent.acl_enabled = True
    before = consul.agent.registry.registered
    for body in (*permission_matrix.AGENT_REQUESTS, RegisterService(ServiceDefinition("db", "db")), SetMaintenance("")):
        frame = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 1_000, body))
        response = await consul.ask("POST", "/v1/coordd/request?dc=dc2", frame, {"X-Consul-Token": "theirs"})
        assert isinstance(reply := decode_reply(response.body).body, Error), body
        assert "the agent's own host" in reply.text
    for endpoint in ENDPOINTS:
        if endpoint.path.startswith("/v1/agent/") and endpoint.access.resource:
            response = await consul.ask(
                endpoint.method, f"{permission_matrix.target(endpoint)}?dc=dc2", b"", {"X-Consul-Token": "theirs"}
            )
            assert response.status == 403, endpoint.path
    assert consul.agent.registry.registered == before
    assert consul.agent.control.calls == []


async def test_remote_blocking_read_waits_with_the_newer_index_of_another_key(
    dc2: UnitCluster, consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "LAG_S", 0.0)
    await dc2.apply(KvPut("a", b"1"))
    await dc2.apply(KvPut("b", b"1"))
    index = (await consul.get("/v1/kv/b?dc=dc2")).index
    waiting = asyncio.ensure_future(consul.get(f"/v1/kv/a?dc=dc2&raw&index={index}&wait=1m"))
    await asyncio.sleep(1)
    await dc2.apply(KvPut("a", b"2"))
    assert (await waiting).body == b"2"


async def test_remote_blocking_read_returns_for_an_index_of_a_lost_cluster(dc2: UnitCluster, consul: ConsulApi) -> None:
    await dc2.apply(KvPut("a", b"1"))
    response = await asyncio.wait_for(consul.get("/v1/kv/a?dc=dc2&raw&index=1000000&wait=5m"), 30)
    assert response.body == b"1"


async def test_failed_poll_does_not_hide_that_an_index_is_of_a_lost_cluster(
    dc2: UnitCluster, consul: ConsulApi
) -> None:
    errors, poll = [Error("internal", "failed")], ServersRequest(state=True)
    dc2.proxy.on_reply = lambda request, reply: errors.pop() if errors and request.body == poll else reply
    await dc2.apply(KvPut("a", b"1"))
    response = await asyncio.wait_for(consul.get("/v1/kv/a?dc=dc2&raw&index=1000000&wait=5m"), 30)
    assert (response.body, errors) == (b"1", [])


async def test_cached_blocking_read_returns_after_a_new_bootstrap_during_a_partition(
    gateway: Gateway, start_cluster: StartCluster, dc2: UnitCluster, consul: ConsulApi
) -> None:
    path = "/v1/health/service/web?dc=dc2&cached"
    for port in range(1, 20):
        dc2.state.done(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web", port=port),)))
    waiting = asyncio.ensure_future(consul.get(f"{path}&index={(await consul.get(path)).index}&wait=10m"))
    gateway.partitioned.add("dc2")
    await asyncio.sleep(2 * WAIT_S)
    assert not waiting.done()
    gateway.remotes["dc2"] = await start_cluster()
    gateway.partitioned.clear()
    assert (await asyncio.wait_for(waiting, 60)).json == []


async def test_remote_blocking_read_returns_for_an_index_in_a_gap(dc2: UnitCluster, consul: ConsulApi) -> None:
    await dc2.apply(KvPut("a", b"1"))
    lost = dc2.state.done(KvPut("b", b"1")).index
    dc2.state.machine._rows.gaps = ((lost, lost),)
    response = await asyncio.wait_for(consul.get(f"/v1/kv/a?dc=dc2&raw&index={lost}&wait=5m"), 30)
    assert response.body == b"1"


@pytest.mark.parametrize("datacenter", ["dc1", "dc2"])
@pytest.mark.parametrize("mode", ["", "stale", "cached", "index=1", "cached&index=1", "filter=Node.Node+matches+far"])
async def test_callers_that_differ_only_in_their_token_share_no_plan_or_result(
    consul: ConsulApi, dc2: UnitCluster, datacenter: str, mode: str
) -> None:
    async def sees_web(token: str) -> bool:
        headers = {"X-Consul-Token": token} if token else {}
        return bool((await consul.get(f"/v1/health/service/web?dc={datacenter}&{mode}", **headers)).json)

    consul.cluster.register("web", node="far")
    for cluster in (consul.cluster, dc2):
        cluster.state.done(AclBootstrap("root", secret_hash("root")))
        cluster.state.done(AclPutToken("other", secret_hash("other"), ()))
    consul.application._default_token = lambda: "root"
    allowed = {"root": True, "other": False, "": datacenter == "dc1"}
    for first, second in itertools.permutations(allowed, 2):
        tokens = first, first, second, second
        expected = [allowed[token] for token in tokens]
        assert [await sees_web(token) for token in tokens] == expected
        assert await asyncio.gather(*map(sees_web, tokens)) == expected
        await asyncio.sleep(1.5)


async def test_expired_token_gets_no_cached_result_of_an_unreachable_datacenter(
    consul: ConsulApi, dc2: UnitCluster, gateway: Gateway
) -> None:
    async def status() -> int:
        return (await consul.get("/v1/health/service/web?dc=dc2&cached", **{"X-Consul-Token": "brief"})).status

    dc2.state.done(AclBootstrap("root", secret_hash("root")))
    dc2.state.done(AclSetToken("brief", secret_hash("brief"), expires=int((time.time() + 60) * 1e9)))
    assert await status() == 200
    await asyncio.sleep(1)
    gateway.partitioned.add("dc2")
    await asyncio.sleep(40)
    assert await status() == 200
    await asyncio.sleep(30)
    assert await status() == 403


async def test_remote_prepared_query_with_a_token_is_sorted(consul: ConsulApi, dc2: UnitCluster) -> None:
    dc2.register("web", node="close")
    dc2.state.done(UpdateCoordinates((("far", Coordinate(height=0.5)), ("close", Coordinate()))))
    dc2.state.done(AclBootstrap("root", secret_hash("root")))
    query = {"Name": "q", "Token": "root", "Service": {"Service": "web", "Near": "close"}}
    assert (await consul.ask("POST", "/v1/query?dc=dc2", query, {"X-Consul-Token": "root"})).status == 200
    for _ in range(8):
        result = (await consul.get("/v1/query/q/execute?dc=dc2")).json
        assert [entry["Node"]["Node"] for entry in result["Nodes"]] == ["close", "far"]
