"""Requests that name another datacenter: answered there, with a token of there, and shown as from there."""

import asyncio
import contextlib
import hashlib

import pytest

from coordd.client.freshness import Freshness
from coordd.errors import NoPathError
from coordd.messages.acl import AclSetPolicy, AclSetToken, AclStart, Grants
from coordd.messages.client import PROTOCOL_VERSION, Error, ServersRequest
from coordd.messages.codec import decode_reply
from coordd.messages.command import AclBootstrap, KvPut, NodeStatus, Register, ServiceDefinition, SetNodeStatus
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.local import LocalRequest, RegisterService, SetMaintenance, encode_local_request
from coordd.messages.mirror import FollowKeys
from coordd_agent.cluster.remote import JoinedServers, follow
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.requests import blocking
from tests.support.waiting import eventually
from tests.unit.access import permission_matrix
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway


@pytest.fixture
async def dc2(start_cluster: StartCluster) -> UnitCluster:
    """A remote datacenter with the service `web` on node `far`."""
    dc2 = await start_cluster()
    dc2.world.done(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web", port=80),)))
    dc2.world.done(SetNodeStatus(dc2.world.term, (NodeStatus("far", "passing", ""),)))
    return dc2


@pytest.fixture(autouse=True)
async def gateway(cluster: UnitCluster, dc2: UnitCluster) -> Gateway:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = dc2
    return gateway


async def test_a_service_is_found_in_the_datacenter_that_is_named(served: Served) -> None:
    assert (await served.get("/v1/catalog/datacenters")).json == ["dc1", "dc2"]
    assert (await served.get("/v1/health/service/web")).json == []
    for name in ("dc", "datacenter"):
        (found,) = (await served.get(f"/v1/health/service/web?{name}=dc2")).json
        assert (found["Node"]["Node"], found["Node"]["Datacenter"]) == ("far", "dc2")
    (found,) = (await served.get("/v1/catalog/nodes?dc=dc2")).json
    assert (found["Node"], found["Datacenter"]) == ("far", "dc2")


async def test_keys_are_written_and_read_there(served: Served) -> None:
    assert (await served.put("/v1/kv/a?dc=dc2", b"1")).json is True
    assert (await served.get("/v1/kv/a")).status == 404
    assert (await served.get("/v1/kv/a?dc=dc2&raw")).body == b"1"
    session = await served.put("/v1/session/create?dc=dc2", {"Node": "far"})
    assert (await served.put(f"/v1/kv/lock?dc=dc2&acquire={session.json['ID']}", b"x")).json is True


async def test_a_read_waits_for_a_change_there(dc2: UnitCluster, served: Served) -> None:
    await dc2.apply(KvPut("a", b"1"))
    before = await served.get("/v1/kv/a?dc=dc2")
    waiting = asyncio.ensure_future(served.get(f"/v1/kv/a?dc=dc2&index={before.index}&wait=1m"))
    await served.cluster.apply(KvPut("a", b"here"))
    await eventually(lambda: any(getattr(body, "index", 0) == before.index for body in dc2.proxy.bodies))
    assert not waiting.done()
    await dc2.apply(KvPut("a", b"2"))
    assert (await waiting).index > before.index


async def test_partitioned_and_unknown_datacenters_fail_at_once(gateway: Gateway, served: Served) -> None:
    assert (await served.get("/v1/kv/a?dc=dc2")).status == 404
    gateway.partitioned.add("dc2")
    for target in ("/v1/kv/a?dc=dc2", "/v1/health/service/web?dc=dc2", "/v1/catalog/nodes?dc=dc3"):
        got = await served.get(target)
        assert (got.status, got.text) == (500, "No path to datacenter")
    assert (await served.put("/v1/kv/a?dc=dc3", b"")).text == "No path to datacenter"


async def test_the_token_is_one_of_the_other_datacenter(dc2: UnitCluster, served: Served) -> None:
    secret = "root"
    dc2.world.done(AclBootstrap("root", hashlib.sha256(secret.encode()).digest()))
    await dc2.apply(KvPut("a", b"1"))
    assert (await served.get("/v1/kv/a?dc=dc2")).status in (403, 404)
    assert (await served.get("/v1/kv/a?dc=dc2&raw", **{"X-Consul-Token": secret})).body == b"1"
    assert (await served.get("/v1/acl/tokens?dc=dc2", **{"X-Consul-Token": secret})).status == 200
    assert (await served.get("/v1/acl/tokens")).status == 401


async def test_what_concerns_this_agent_is_answered_here(served: Served) -> None:
    assert (await served.get("/v1/agent/self?dc=dc2")).json["Config"]["Datacenter"] == "dc1"
    assert (await served.get("/v1/kv/a?dc=dc1")).status == 404


@pytest.mark.parametrize(
    ("failover", "nodes", "datacenter", "asked"),
    [
        ({"Datacenters": ["dc9", "dc3", "dc2"]}, ["far"], "dc2", 2),
        ({"NearestN": 1}, ["far"], "dc2", 1),
        ({"Targets": [{"Datacenter": "dc3"}, {"Datacenter": "dc2"}]}, ["far"], "dc2", 2),
        ({"Datacenters": ["dc3"]}, [], "dc3", 1),
        ({}, [], "dc1", 0),
    ],
)
async def test_a_prepared_query_goes_to_other_datacenters(
    gateway: Gateway,
    start_cluster: StartCluster,
    served: Served,
    failover: dict[str, object],
    nodes: list[str],
    datacenter: str,
    asked: int,
) -> None:
    gateway.remotes["dc3"] = await start_cluster()
    service = {"Service": "web", "Failover": failover}
    assert (await served.ask("POST", "/v1/query", {"Name": "q", "Service": service})).status == 200
    found = (await served.get("/v1/query/q/execute")).json
    assert [one["Node"]["Node"] for one in found["Nodes"]] == nodes
    assert (found["Datacenter"], found["Failovers"]) == (datacenter, asked)


async def test_a_query_with_a_token_fails_over_also_for_those_without_one(served: Served) -> None:
    served.cluster.world.done(AclStart("root", hashlib.sha256(b"root").digest()))
    served.agent.acl_enabled = True
    service = {"Service": "web", "Failover": {"NearestN": 1}}
    for name, lent in (("lends", {"Token": "root"}), ("plain", {})):
        query = {"Name": name, "Service": service, **lent}
        assert (await served.ask("POST", "/v1/query", query, {"X-Consul-Token": "root"})).status == 200
    for name, nodes in (("lends", ["far"]), ("plain", [])):
        found = (await served.get(f"/v1/query/{name}/execute")).json
        assert [one["Node"]["Node"] for one in found["Nodes"]] == nodes


async def test_a_prepared_query_stays_here_while_something_is_here(served: Served) -> None:
    await served.cluster.apply(Register("here", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    service = {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}
    await served.ask("POST", "/v1/query", {"Name": "q", "Service": service})
    found = (await served.get("/v1/query/q/execute")).json
    assert ([one["Node"]["Node"] for one in found["Nodes"]], found["Failovers"]) == (["here"], 0)


async def test_a_registration_goes_to_the_datacenter_in_its_body(served: Served) -> None:
    node = {"Node": "n1", "Address": "10.2.0.9", "Datacenter": "dc2"}
    assert (await served.put("/v1/catalog/register", node)).json is True
    assert [one["Node"] for one in (await served.get("/v1/catalog/nodes")).json] == ["here"]
    assert [one["Node"] for one in (await served.get("/v1/catalog/nodes?dc=dc2")).json] == ["far", "n1"]
    place = {"Node": "n1", "Datacenter": "dc2", "Coord": {"Vec": [0.0] * 8}}
    assert (await served.put("/v1/coordinate/update", place)).status == 200
    assert (await served.put("/v1/catalog/deregister", node)).json is True
    assert [one["Node"] for one in (await served.get("/v1/catalog/nodes?dc=dc2")).json] == ["far"]
    assert (await served.put("/v1/catalog/register", {**node, "Datacenter": "dc9"})).text == "No path to datacenter"


async def test_the_servers_there_are_followed_for_dns(dc2: UnitCluster, gateway: Gateway, served: Served) -> None:
    async with contextlib.aclosing(follow(served.cluster.agent_client, JoinedServers("dc2"), "", Freshness())) as views:
        assert (await anext(views)).value == (await dc2.agent_client.request(ServersRequest())).servers
    gateway.partitioned.add("dc2")
    with pytest.raises(NoPathError):  # the cache asks again, and keeps what it has
        await anext(follow(served.cluster.agent_client, JoinedServers("dc2"), "", Freshness()))


async def test_web_ui_gets_joined_datacenters_and_mirrors(
    gateway: Gateway, start_cluster: StartCluster, served: Served
) -> None:
    assert (await Served(await start_cluster()).get("/v1/coordd/datacenters")).json == {"Datacenters": [], "Copies": []}
    there = (ServerElsewhere("127.0.0.1:1", "k" * 40),)
    served.cluster.world.done(JoinDatacenter("dc2", "c2", there, known_as="dc1"))
    for prefix in ("app/", "secret/"):
        served.cluster.world.done(FollowKeys(prefix, "dc2"))
    found = (await served.get("/v1/coordd/datacenters?stale")).json
    assert found["Datacenters"] == [
        {"Name": "dc2", "Reached": True, "Fault": "", "RoundTripMs": None, "ContactMs": -1, "Group": False}
    ]
    assert [(one["Prefix"], one["State"], one["Fails"]) for one in found["Copies"]] == [
        ("app/", "copying", False),
        ("secret/", "copying", False),
    ]
    served.cluster.world.done(AclBootstrap("root", hashlib.sha256(b"root").digest()))
    served.cluster.world.done(AclSetPolicy("reads", "reads", '{"key_prefix": {"app/": "read"}}'))
    grants = Grants(policies=("reads",))
    served.cluster.world.done(AclSetToken("reader", hashlib.sha256(b"reader").digest(), grants=grants))
    found = (await served.get("/v1/coordd/datacenters", **{"X-Consul-Token": "reader"})).json
    assert [one["Prefix"] for one in found["Copies"]] == ["app/"], "the token may read no other"

    gateway.partitioned.add("dc2")
    for token, fault in (("reader", ""), ("root", "192.0.2.1 is silent")):
        found = (await served.get("/v1/coordd/datacenters", **{"X-Consul-Token": token})).json
        assert (found["Datacenters"][0]["Reached"], found["Datacenters"][0]["Fault"]) == (False, fault)


@pytest.mark.parametrize("has_access_control", [True, False])
async def test_remote_datacenter_authorizes_nothing_on_this_host(
    dc2: UnitCluster, served: Served, has_access_control: bool
) -> None:
    """Neither its tokens nor its lack of access control open the agent."""
    if has_access_control:
        dc2.world.done(AclBootstrap("root", hashlib.sha256(b"theirs").digest()))
    await served.put("/v1/agent/service/register", {"Name": "db"})
    served.cluster.world.done(AclBootstrap("root", hashlib.sha256(b"ours").digest()))
    served.agent.acl_enabled = True
    before = served.agent.registry.registered
    for body in (*permission_matrix.OF_AGENT, RegisterService(ServiceDefinition("db", "db")), SetMaintenance("")):
        asked = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 1_000, body))
        got = await served.ask("POST", "/v1/coordd/request?dc=dc2", asked, {"X-Consul-Token": "theirs"})
        assert isinstance(reply := decode_reply(got.body).body, Error), body
        assert "the agent's own host" in reply.text
    for endpoint in ENDPOINTS:
        if endpoint.path.startswith("/v1/agent/") and endpoint.access.resource:
            got = await served.ask(
                endpoint.method, f"{permission_matrix.target(endpoint)}?dc=dc2", b"", {"X-Consul-Token": "theirs"}
            )
            assert got.status == 403, endpoint.path
    assert served.agent.registry.registered == before
    assert served.agent.told.told == []


async def test_remote_blocking_read_waits_with_the_newer_index_of_another_key(
    dc2: UnitCluster, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "LAG_S", 0.0)
    await dc2.apply(KvPut("a", b"1"))
    await dc2.apply(KvPut("b", b"1"))
    index = (await served.get("/v1/kv/b?dc=dc2")).index
    waiting = asyncio.ensure_future(served.get(f"/v1/kv/a?dc=dc2&raw&index={index}&wait=1m"))
    await asyncio.sleep(1)
    await dc2.apply(KvPut("a", b"2"))
    assert (await waiting).body == b"2"


async def test_remote_blocking_read_returns_for_an_index_of_a_lost_cluster(dc2: UnitCluster, served: Served) -> None:
    await dc2.apply(KvPut("a", b"1"))
    response = await asyncio.wait_for(served.get("/v1/kv/a?dc=dc2&raw&index=1000000&wait=5m"), 30)
    assert response.body == b"1"
