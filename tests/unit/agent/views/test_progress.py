"""Each view shows a committed change within its bound, or reports its true age. Times are virtual."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable

import dnslib
import pytest

from coordd.client.aio import AsyncClient
from coordd.client.freshness import Freshness
from coordd.messages.client import View
from coordd.messages.command import AclDeleteToken, Deregister, KvPut, Register, ServiceDefinition
from coordd.messages.query import Health, KvGet, KvPairs, Query, ServiceHealth
from coordd_agent.settings import CacheSettings, DnsSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.server import SocketServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WEB, NAME, CACHED = ServiceHealth("web"), "web.service.coord", "/v1/health/service/web?cached"
OLD, NEW = "192.0.2.101", "192.0.2.102"
FAILOVER_S, NEW_CLUSTER_S = 10.0, 20.0


async def register(cluster: SimulatedCluster, address: str, service: str = "web") -> None:
    client = cluster.client()
    await client.write(Register("n1", address, services=(ServiceDefinition(service, service),)))
    await client.write(KvPut("address", address.encode()))
    client.close()


async def raise_index(cluster: SimulatedCluster, entries: int) -> None:
    async with cluster.client() as client:
        await asyncio.gather(*(client.write(KvPut("other", b"%d" % n), numbered=False) for n in range(entries)))


async def metrics(host: SimulatedHost) -> dict[str, str | int | float | bool]:
    return (await host.client().info()).figures


async def resolves_to(host: SimulatedHost, address: str, within_s: float) -> None:
    async def has_address() -> bool:
        await asyncio.sleep(0.02)  # a DNS query costs more CPU time than other conditions
        return await host.resolve(NAME) == [address]

    await eventually(has_address, timeout_s=within_s)


def address_in(view: View) -> str:
    if isinstance(view.value, KvPairs):
        return "".join(pair.value.decode() for pair in view.value.pairs)
    assert isinstance(view.value, Health)
    return "".join(entry.node.address for entry in view.value.entries)


@contextlib.asynccontextmanager
async def following(client: AsyncClient, query: Query) -> AsyncIterator[tuple[list[View], Freshness]]:
    views, freshness = list[View](), Freshness()

    async def follow() -> None:
        async for view in client.subscribe(query, freshness=freshness):
            views.append(view)

    task = asyncio.create_task(follow())
    await eventually(lambda: views)
    yield views, freshness
    task.cancel()


def server_with_subscriptions(cluster: SimulatedCluster, host: SimulatedHost) -> SocketServer:
    (address,) = {subscription.server for subscription in host.agent._client._core.root._subscriptions.placed()}
    return cluster.servers["s" + address.removesuffix(":8311")[-1]]


async def test_views_of_a_healthy_cluster_have_age_zero(cluster_of_three: SimulatedCluster) -> None:
    await register(cluster_of_three, OLD)
    host = await cluster_of_three.start_agent(cache=CacheSettings(max_stale_ms=1))
    async with following(host.client(), WEB) as (_, freshness):
        for _ in range(100):
            await asyncio.sleep(0.3)
            headers = (await host.http("GET", CACHED)).headers
            assert (headers.get("age", "0"), headers["x-consul-knownleader"]) == ("0", "true")
            assert await host.resolve(NAME) == [OLD]
            assert freshness.age() == 0
    shown = await metrics(host)
    assert (shown["views_oldest_ms"], shown["view_restarts"]) == (0, 0)


@pytest.mark.parametrize("fault", ["dead", "frozen", "cut off from its peers", "cut off from the agent"])
async def test_views_leave_a_failed_server(cluster_of_three: SimulatedCluster, fault: str) -> None:
    cluster = cluster_of_three
    await register(cluster, OLD)
    host = await cluster.start_agent()
    await resolves_to(host, OLD, 2)
    server = server_with_subscriptions(cluster, host)
    faults: dict[str, Callable[[], object]] = {
        "dead": server.crash,
        "frozen": server.pause,
        "cut off from its peers": lambda: cluster.partition([server.name], cluster.servers),
        "cut off from the agent": lambda: cluster.partition([server.name], [host.name]),
    }
    faults[fault]()
    async with asyncio.timeout(FAILOVER_S - 2):
        await register(cluster, NEW)
        await resolves_to(host, NEW, FAILOVER_S)
    await asyncio.sleep(3)
    shown = await metrics(host)
    assert (shown["views_oldest_ms"], shown["view_restarts"]) == (0, 0)


async def test_views_age_without_a_quorum(cluster_of_three: SimulatedCluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster = cluster_of_three
    await register(cluster, OLD)
    host = await cluster.start_agent()
    await host.http("GET", CACHED)
    async with following(host.client(), WEB) as (views, freshness):
        survivor = server_with_subscriptions(cluster, host)
        others = [server for server in cluster.servers.values() if server is not survivor]
        for server in others:
            server.crash()
        await asyncio.sleep(25)
        response = await host.http("GET", CACHED)
        assert (response.status, response.headers["x-consul-knownleader"]) == (200, "false")
        assert 24 <= int(response.headers["age"]) <= 27  # a leader is current until its lease ends
        assert 24_000 <= int((await metrics(host))["views_oldest_ms"]) <= 27_000
        assert 24 <= freshness.age() <= 28
        assert "subscriptions may be outdated" in caplog.text

        for server in others:
            server.start()
        await eventually(lambda: freshness.age() == 0, timeout_s=FAILOVER_S)
        assert (await host.http("GET", CACHED)).headers["age"] == "0"
        assert {address_in(view) for view in views} == {OLD}
    assert (await metrics(host))["view_restarts"] == 0


async def test_first_view_from_a_server_without_a_quorum_has_that_servers_age(
    cluster_of_three: SimulatedCluster,
) -> None:
    await register(cluster_of_three, OLD)
    host = await cluster_of_three.start_agent()
    for server in cluster_of_three.followers:
        server.crash()
    await asyncio.sleep(25)
    assert (await host.http("GET", CACHED)).headers["x-consul-knownleader"] == "false"
    assert int((await host.http("GET", CACHED)).headers["age"]) >= 24


async def test_max_stale_applies_while_servers_answer_without_a_quorum(cluster_of_three: SimulatedCluster) -> None:
    await register(cluster_of_three, OLD)
    host = await cluster_of_three.start_agent(cache=CacheSettings(max_stale_ms=8_000))
    await resolves_to(host, OLD, 2)
    followers = cluster_of_three.followers
    for server in followers:
        server.crash()
    await asyncio.sleep(5)
    assert await host.resolve(NAME) == [OLD]
    await asyncio.sleep(4)
    assert (await host.dns(NAME)).header.rcode == dnslib.RCODE.SERVFAIL
    assert (await host.http("GET", "/v1/coordd/ready")).status == 503
    followers[0].start()
    await resolves_to(host, OLD, FAILOVER_S)
    assert (await host.http("GET", "/v1/coordd/ready")).status == 200


@pytest.mark.parametrize("max_stale_ms", [0, 3_000])
async def test_dns_view_ages_after_its_token_is_deleted(cluster: SimulatedCluster, max_stale_ms: int) -> None:
    await cluster.enable_acls()
    rules = {"service_prefix": {"": "read"}, "node_prefix": {"": "read"}}
    await cluster.put_token("dns", rules)
    await register(cluster, OLD)
    (token_file := cluster.directory / "dns-token").touch(mode=0o600)
    token_file.write_text("dns")
    host = await cluster.start_agent(
        dns=DnsSettings(token_file=token_file), cache=CacheSettings(max_stale_ms=max_stale_ms)
    )
    await resolves_to(host, OLD, 2)
    await cluster.client().write(AclDeleteToken(accessor_of("dns")))
    await cluster.client().write(Deregister("n1"))
    await asyncio.sleep(12)
    assert await host.resolve(NAME) == ([] if max_stale_ms else [OLD])
    shown = await metrics(host)
    assert 12_000 <= int(shown["cache_oldest_ms"]) == int(shown["views_oldest_ms"]) <= 17_000
    assert "DNS answers are frozen" in str(shown["problem"])

    await register(cluster, NEW)
    await cluster.put_token("dns", rules)
    await resolves_to(host, NEW, 2)
    shown = await metrics(host)
    assert (shown["views_oldest_ms"], shown["problem"]) == (0, "")


@pytest.mark.parametrize("query", [WEB, KvGet("address")], ids=["deltas", "views"])
async def test_subscribers_of_agents_switch_to_a_new_cluster(cluster_of_three: SimulatedCluster, query: Query) -> None:
    cluster = cluster_of_three
    await raise_index(cluster, 150)
    await register(cluster, OLD)
    hosts = [await cluster.start_agent(f"h{number}") for number in range(3)]
    async with contextlib.AsyncExitStack() as stack:
        clients = [cluster.client(), *(host.client() for host in hosts)]
        subscribers = [await stack.enter_async_context(following(client, query)) for client in clients]
        await cluster.bootstrap()
        await register(cluster, NEW)
        await eventually(
            lambda: all(address_in(views[-1]) == NEW for views, _ in subscribers), timeout_s=NEW_CLUSTER_S / 2
        )
        await asyncio.sleep(3)
        for views, freshness in subscribers:
            assert any(view.reset for view in views)
            assert freshness.age() == 0


@pytest.mark.parametrize("begins", ["before", "after"])
@pytest.mark.parametrize("target", [CACHED, "/v1/health/service/web?stale", "/v1/kv/address?"])
async def test_blocking_query_wakes_in_a_new_cluster_that_has_passed_its_index(
    cluster: SimulatedCluster, target: str, begins: str
) -> None:
    host = await cluster.start_agent()
    for number in range(10):
        await register(cluster, f"192.0.2.{number}")
    await resolves_to(host, "192.0.2.9", 2)
    old = await host.http("GET", target)
    blocking = f"{target}&index={old.headers['x-consul-index']}&wait=5m"
    waiting = asyncio.create_task(host.http("GET", blocking if begins == "before" else target))
    await asyncio.sleep(1)
    host.pause()
    await cluster.bootstrap()
    await register(cluster, NEW)
    await raise_index(cluster, 50)
    host.resume()
    async with asyncio.timeout(NEW_CLUSTER_S):
        response = await waiting
        if begins == "after":
            await asyncio.sleep(NEW_CLUSTER_S / 2)
            response = await host.http("GET", blocking)
    assert response.status == 200
    assert response.json != old.json


async def test_cached_blocking_query_wakes_without_a_read(cluster: SimulatedCluster) -> None:
    await register(cluster, OLD)
    host = await cluster.start_agent()
    cached, token = host.agent._requests.cached, ""
    first = await cached(WEB, token, 5)
    waiting = asyncio.create_task(cached(WEB, token, 5, index=first.result.index, wait_s=60))
    await asyncio.sleep(20)
    assert not waiting.done()
    await register(cluster, NEW)
    began = time.monotonic()
    assert (await waiting).result.index > first.result.index
    assert time.monotonic() - began < 2


async def test_watchdog_restarts_a_stalled_view(
    cluster_of_three: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = cluster_of_three
    await register(cluster, OLD)
    host = await cluster.start_agent()
    await resolves_to(host, OLD, 2)
    watches = server_with_subscriptions(cluster, host).parts.clients.watches
    monkeypatch.setattr(watches, "make_due", lambda watch: None)
    await register(cluster, NEW)
    await asyncio.sleep(8)
    assert await host.resolve(NAME) == [OLD]
    assert int((await metrics(host))["views_oldest_ms"]) >= 7_000
    await resolves_to(host, NEW, 8)
    assert (await metrics(host))["view_restarts"] == 1
