"""DNS while a server has no room for more watches."""

import asyncio

import pytest
from dnslib import RCODE

from coordd.client.request_types import ClientRequest
from coordd.messages.client import Read
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import KvGet, ServiceHealth
from coordd.server import gateway
from coordd.server.settings import LimitSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.server import ServerOptions
from tests.unit.agent.dns.prepared import READ_ALL
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow

WATCHES = 32
LIMITS = LimitSettings(watches=WATCHES)


def instance(service: str, address: str = "10.1.0.1", status: CheckStatus = "passing") -> Register:
    definition, check = (
        ServiceDefinition(service, service, address=address),
        CheckDefinition(service, "", status, service),
    )
    return Register("n1", "10.1.0.1", services=(definition,), checks=(check,))


async def use_names(cluster: SimulatedCluster, host: SimulatedHost, count: int) -> None:
    client = cluster.client()
    for number in range(count):
        await client.write(instance(f"s{number}"))
        await host.dns(f"s{number}.service.coord")
    client.close()


async def fill(cluster: UnitCluster, share: str) -> SimulatedHost:
    """Return an agent whose next subscription exceeds this share of the server's watches."""
    await cluster.enable_acls()
    others = {"connection": 0, "token": 4, "server": 5}[share]
    names = [f"h{number}" for number in range(others + 1)]
    rules = READ_ALL | {"node_prefix": {"": "write"}}
    hosts = []
    for name in names:
        await cluster.put_token(token := "shared" if share == "token" else name, rules)
        hosts.append(await cluster.start_agent(name, token))
    for host in hosts:
        await use_names(cluster, host, WATCHES // 4)
    return hosts[-1]


@pytest.mark.parametrize("share", ["connection", "token", "server"])
async def test_new_name_resolves_and_follows_its_health(start_cluster: StartCluster, share: str) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await fill(cluster, share)
    for status in ("passing", "critical", "passing"):
        cluster.state.done(instance("new", status=status))
        await asyncio.sleep(1.5)
        for _ in range(3):  # also from the packet cache
            reply = await host.dns("new.service.coord")
            assert (RCODE[reply.header.rcode], len(reply.rr)) == (
                ("NOERROR", 1) if status == "passing" else ("NXDOMAIN", 0)
            )
    await asyncio.sleep(30)
    figures = (await host.client().info()).figures
    assert (figures["problem"], figures["views_oldest_ms"], figures["view_restarts"]) == ("", 0, 0)


async def test_refused_name_is_read_only_on_demand_and_subscribes_when_there_is_room(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await fill(cluster, "connection")
    reads, ask = list[object](), host.agent._client.ask

    async def record(request: ClientRequest[object]) -> object:
        if isinstance(request.body, Read) and request.body.query == ServiceHealth("new"):
            reads.append(request.body)
        return await ask(request)

    monkeypatch.setattr(host.agent._client, "ask", record)
    cluster.state.done(instance("new"))
    for _ in range(20):
        assert await host.resolve("new.service.coord") == ["10.1.0.1"]
    await asyncio.sleep(20)
    assert len(reads) == 1
    for _ in range(10):
        await asyncio.sleep(10)
        await host.dns("new.service.coord")
    reads.clear()
    cluster.state.done(instance("new", "10.1.0.2"))
    await asyncio.sleep(2)
    assert await host.resolve("new.service.coord") == ["10.1.0.2"]
    assert not reads, "idle names have made room"


async def test_idle_names_make_room_for_the_blocking_queries_of_others(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(limits=LIMITS)
    await cluster.enable_acls()
    await cluster.put_token("app", {"key_prefix": {"": "read"}})
    for number in range(4):  # no agent is refused
        await cluster.put_token(name := f"h{number}", {"node_prefix": {"": "write"}, "service_prefix": {"": "read"}})
        await use_names(cluster, await cluster.start_agent(name, name), 6)
    await asyncio.sleep(125)
    client = cluster.client("app")
    index = (await client.read(KvGet("a"))).index
    watches = cluster.server.parts.clients.watches
    before = len(watches)
    reads = asyncio.gather(*(client.read(KvGet(f"k{number}"), index=index, wait=5) for number in range(8)))
    await asyncio.sleep(1)
    assert len(watches) == before + 8
    await reads


async def test_idle_names_keep_their_subscriptions_while_the_server_has_room(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await cluster.start_agent()
    await use_names(cluster, host, 5)
    watches = len(cluster.server.parts.clients.watches)
    await asyncio.sleep(200)
    assert len(cluster.server.parts.clients.watches) == watches


@pytest.mark.parametrize("outage", ["none", "disconnected", "hanging"])
async def test_name_without_a_subscription_is_current_or_outlasts_an_outage(
    start_cluster: StartCluster, outage: str
) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await fill(cluster, "connection")
    await asyncio.sleep(125)
    assert len(cluster.server.parts.clients.watches) < 4
    cluster.state.done(instance("s0", "10.1.0.2"))
    if outage == "disconnected":
        await cluster.disconnect()
        await asyncio.sleep(1)
    elif outage == "hanging":
        cluster.partition([host.name])
    assert await host.resolve("s0.service.coord") == ["10.1.0.2" if outage == "none" else "10.1.0.1"]
    cluster.network.heal()
    await cluster.reconnect()
    await asyncio.sleep(20)
    assert await host.resolve("s0.service.coord") == ["10.1.0.2"]


async def test_idle_name_is_refreshed_for_an_outage(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(limits=LIMITS, tick_s=2.0)
    host = await fill(cluster, "connection")
    await asyncio.sleep(125)
    cluster.state.done(instance("s0", "10.1.0.2"))
    await asyncio.sleep(600)
    await cluster.disconnect()
    await asyncio.sleep(1)
    assert await host.resolve("s0.service.coord") == ["10.1.0.2"]


async def test_refused_name_follows_the_permissions_of_its_token(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await fill(cluster, "connection")
    cluster.state.done(instance("new"))
    assert await host.resolve("new.service.coord") == ["10.1.0.1"]
    await cluster.put_token("h0", {"node_prefix": {"": "write"}})
    await asyncio.sleep(2)
    assert await host.resolve("new.service.coord") == []


async def test_prepared_query_with_near_resolves_without_subscriptions(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(limits=LIMITS)
    host = await fill(cluster, "connection")
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("new", "main", near="_agent")))
    for address in ("10.1.0.1", "10.1.0.2"):
        cluster.state.done(instance("new", address))
        await asyncio.sleep(1.5)
        began = cluster.schedule.now
        assert await host.resolve("main.query.coord") == [address]
        assert cluster.schedule.now - began < 0.5


async def test_idle_remote_name_gives_up_its_blocking_query(start_cluster: StartCluster) -> None:
    cluster, dc2 = await start_cluster(), await start_cluster()
    Gateway(cluster).remotes["dc2"] = dc2
    traffic = cluster.server.parts.clients.gateway._traffic["dc2"] = gateway._Traffic("dc2")
    traffic.waits.taken = gateway.MAX_WAITING // 2 + 1
    host = await cluster.start_agent()
    dc2.state.done(instance("web"))
    assert await host.resolve("web.service.dc2.coord") == ["10.1.0.1"]
    await asyncio.sleep(160)
    assert not len(dc2.server.parts.clients.watches)
    dc2.state.done(instance("web", "10.1.0.2"))
    assert await host.resolve("web.service.dc2.coord") == ["10.1.0.2"]


async def test_names_stay_current_after_a_server_has_failed(virtual_time: None) -> None:
    async with SimulatedCluster(3, options=ServerOptions(limits=LIMITS)) as cluster:
        hosts = [await cluster.start_agent(f"h{number}") for number in range(10)]
        for host in hosts:
            await use_names(cluster, host, 7)
        max(cluster.servers.values(), key=lambda server: len(server.parts.clients.watches)).discard()
        await asyncio.sleep(10)
        client = cluster.client()
        for number in range(7):
            await client.write(instance(f"s{number}", "10.1.0.2"))
        await asyncio.sleep(2)
        for host in hosts:
            assert [await host.resolve(f"s{number}.service.coord") for number in range(7)] == [["10.1.0.2"]] * 7


async def test_unused_name_resolves_in_an_outage_by_default(start_cluster: StartCluster) -> None:
    cluster = await start_cluster(tick_s=2.0)
    host = await cluster.start_agent()
    await use_names(cluster, host, 1)
    await asyncio.sleep(700)
    await cluster.disconnect()
    assert await host.resolve("s0.service.coord") == ["10.1.0.1"]
