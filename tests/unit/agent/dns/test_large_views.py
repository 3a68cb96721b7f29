"""DNS and the catalog's routes when a result exceeds one response."""

import asyncio

import pytest
from dnslib import RCODE

from coordd.errors import InternalError, InvalidError, NoPathError
from coordd.messages.client import Info, InfoRequest, Subscribe
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import ListNodes, ListServices, ServiceHealth
from coordd.server.requests import client_handler
from coordd.server.rpc.replies import Waiter
from coordd_agent.settings import CacheSettings
from coordd_agent.views.dns_pins import DnsPins
from coordd_agent.views.remote import RemoteQuery
from coordd_agent.views.table import Subscriptions
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.dns.prepared import READ_ALL
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_handler, "MAX_FRAME_BYTES", 50_000)


def enlarge(cluster: UnitCluster, node: str, address: str, part: str) -> None:
    """Register the service `web` with too much of this part."""
    cluster.state.done(Register(node, address, services=(ServiceDefinition("web", "web"),)))
    for key in map(str, range(20)):
        if part == "services":
            service = ServiceDefinition(key, "web", tags=tuple(f"{key}-{n:0200}" for n in range(20)))
            cluster.state.done(Register(node, address, services=(service,)))
        else:
            check = CheckDefinition(key, key, "passing", "web" if part == "service checks" else "", "x" * 4000)
            cluster.state.done(Register(node, address, checks=(check,)))


async def problem(host: SimulatedHost) -> str:
    info = await host.client().request(InfoRequest())
    assert isinstance(info, Info)
    return str(info.figures["problem"])


@pytest.mark.parametrize("part", ["services", "service checks", "node checks"])
async def test_large_node_has_its_current_address(cluster: UnitCluster, part: str) -> None:
    await cluster.enable_acls()
    rules = {"node_prefix": {"": "read"}, "node": {"h1": "write"}, "service": {"web": "read"}}
    await cluster.put_token("restricted", rules)
    host = await cluster.start_agent("h1", "restricted")
    cluster.state.done(Register("seen", "10.0.0.1"))
    assert await host.resolve("seen.node.coord") == ["10.0.0.1"]
    for node in ("seen", "unseen"):
        enlarge(cluster, node, "10.0.0.1", part)
        cluster.state.done(Register(node, "10.0.0.2"))
    await asyncio.sleep(1.0)
    for node in ("seen", "unseen"):
        assert await host.resolve(f"{node}.node.coord") == ["10.0.0.2"]
    for route in ("node", "node-services") if part != "services" else ():
        response = await host.http("GET", f"/v1/catalog/{route}/seen", token="restricted")
        assert response.status == 200
        assert (response.json["Node"]["Address"], len(response.json["Services"])) == ("10.0.0.2", 1)
    assert not await problem(host)


async def test_large_remote_node_has_its_current_address(cluster: UnitCluster, start_cluster: StartCluster) -> None:
    Gateway(cluster).remotes["dc2"] = dc2 = await start_cluster()
    host = await cluster.start_agent()
    enlarge(dc2, "far", "10.2.0.1", "service checks")
    assert await host.resolve("far.node.dc2.coord") == ["10.2.0.1"]


async def test_oversized_result_is_dropped_and_named_as_a_problem(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await cluster.start_agent()
    cluster.state.done(Register("n1", "10.0.0.1"))
    assert await host.resolve("n1.node.coord") == ["10.0.0.1"]
    with monkeypatch.context() as patch:
        patch.setattr(client_handler, "MAX_FRAME_BYTES", 5_000)
        cluster.state.done(Register("n1", "10.0.0.2", meta={f"k{n}": "x" * 500 for n in range(20)}))
        await asyncio.sleep(5.0)
        for _ in range(2):
            assert (await host.dns("n1.node.coord")).header.rcode == RCODE.SERVFAIL
            assert (await problem(host)).startswith("DNS can't read node.n1: the response has ")
            await host.stop()
            await host.start()
    await asyncio.sleep(30.0)
    assert await host.resolve("n1.node.coord") == ["10.0.0.2"]
    assert not await problem(host)


async def test_oversized_prepared_query_does_not_return_a_critical_instance(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL)
    host = await cluster.start_agent("h1", "agent")
    cluster.register("web", "10.1.0.1", "n1")
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("web", "main")))
    assert await host.resolve("main.query.coord") == ["10.1.0.1"]
    enlarge(cluster, "n2", "10.1.0.2", "services")
    cluster.state.done(Register("n1", "10.0.0.1", checks=(CheckDefinition("c", "c", "critical", "web"),)))
    await asyncio.sleep(1.0)
    assert (await host.dns("main.query.coord")).header.rcode == RCODE.SERVFAIL
    assert "service.web" in await problem(host)
    cluster.register("db", "10.1.0.3", "n1")
    assert await host.resolve("db.service.coord") == ["10.1.0.3"]


async def test_failed_list_of_nodes_affects_only_reverse_names(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    cluster.register("web", "10.1.0.1", "n1")
    cluster.state.done(Register("n2", "10.0.0.2"))
    assert await host.resolve("2.0.0.10.in-addr.arpa", "PTR")
    watches = cluster.server.parts.clients.watches
    (watch,) = (watch for watch in watches._all if watch.request.query == ListNodes())
    views = cluster.server.parts.clients.reads.views
    subscribe = views.subscribe

    def refuse_list(waiter: Waiter, token: str, body: Subscribe, now: float) -> None:
        if body.query == ListNodes():
            raise InvalidError("too large")
        subscribe(waiter, token, body, now)

    views.subscribe = refuse_list
    views._view_failed(watch, InvalidError("too large"), 0.0)
    cluster.state.done(Register("new", "10.0.0.3"))
    await asyncio.sleep(1.0)
    assert await host.resolve("new.node.coord") == ["10.0.0.3"]
    assert await host.resolve("n2.node.coord") == ["10.0.0.2"]
    assert await host.resolve("web.service.coord") == ["10.1.0.1"]
    assert (await host.dns("none.node.coord")).header.rcode == RCODE.NXDOMAIN
    assert (await host.dns("3.0.0.10.in-addr.arpa", "PTR")).header.rcode == RCODE.SERVFAIL
    assert await problem(host) == "DNS can't read nodes: too large"


@pytest.mark.parametrize("error", [InternalError("a bug"), NoPathError("no link"), None])
async def test_result_is_dropped_by_a_permanent_error_but_not_by_an_outage_or_a_shutdown(
    cluster: UnitCluster, start_cluster: StartCluster, error: InternalError | NoPathError | None
) -> None:
    Gateway(cluster).remotes["dc2"] = dc2 = await start_cluster()
    query, health = RemoteQuery("dc2", ServiceHealth("web")), dc2.register("web")
    cache = DnsPins(Subscriptions(cluster.agent_client, cluster.spawn), CacheSettings())
    await cache.wait_for([query])
    cluster.proxy.error = error
    if error is None:
        cluster.agent_client.close()
    await asyncio.sleep(40)
    assert cache.peek(query) == (None if isinstance(error, InternalError) else health)


async def test_frozen_list_of_services_does_not_hide_a_new_one(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    host.loop.call_soon(host.agent._dns_pins.prefetch, [ListServices()])  # as in a flood of unknown names
    await asyncio.sleep(1.0)
    enlarge(cluster, "n1", "10.0.0.1", "services")
    await asyncio.sleep(1.0)
    cluster.state.done(Register("n2", "10.0.0.2", services=(ServiceDefinition("new", "new"),)))
    await asyncio.sleep(1.0)
    assert await host.resolve("new.service.coord") == ["10.0.0.2"]
