"""What the manual says of an outage also holds while one server of three is reachable."""

import asyncio
import dataclasses
import time

import pytest

from coordd_agent.settings import CacheSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

WEB = "web.service.consul"
HERE, THERE = "198.51.100.1", "198.51.100.2"


async def register(host: SimulatedHost, name: str, token: str, **fields: object) -> None:
    response = await host.http("PUT", "/v1/agent/service/register", {"Name": name, **fields}, token=token)
    assert response.status == 200, response


async def lose_quorum(cluster: SimulatedCluster) -> None:
    for server in (cluster.leader, cluster.followers[0]):
        cluster.partition([server.name])
    await asyncio.sleep(8)


@pytest.fixture
async def host(cluster_of_three: SimulatedCluster) -> SimulatedHost:
    """Return a host that has resolved `web`, which runs on it and on another host."""
    cluster = cluster_of_three
    await cluster.enable_acls()
    hosts = [await cluster.start_agent(name) for name in ("h1", "h2")]
    for each in hosts:
        await register(each, "web", cluster.token)
    await asyncio.sleep(1)
    assert await hosts[0].resolve(WEB) == [HERE, THERE]
    return hosts[0]


async def test_restarted_agent_is_ready_and_serves_dns(cluster_of_three: SimulatedCluster, host: SimulatedHost) -> None:
    await lose_quorum(cluster_of_three)
    await host.stop()
    await host.start()
    assert time.monotonic() - host.started_at < 2
    for _ in range(15):  # beyond the timeout of the first catalog read
        assert (await host.client().info()).figures["servers_connected"]
        assert (await host.http("GET", "/v1/coordd/ready")).status == 200
        assert await host.resolve(WEB) == [HERE, THERE]
        await asyncio.sleep(1)
    cached = await host.http("GET", "/v1/health/service/web?cached&passing", token=cluster_of_three.token)
    assert len(cached.json) == 2


async def test_new_agent_is_not_ready(cluster_of_three: SimulatedCluster) -> None:
    host = cluster_of_three.add_host("new")
    await lose_quorum(cluster_of_three)
    await host.start()
    await asyncio.sleep(2)
    assert (await host.http("GET", "/v1/coordd/ready")).status == 503


async def test_new_agent_uses_a_restarted_minority_without_access_control(cluster_of_three: SimulatedCluster) -> None:
    cluster = cluster_of_three
    await register(await cluster.start_agent("h1"), "web", "")
    await asyncio.sleep(1)
    host, survivor = cluster.add_host("h2"), cluster.followers[1]
    await lose_quorum(cluster)
    survivor.stop()
    survivor.start()  # it no longer knows how old its state is
    await host.start()
    await asyncio.sleep(8)
    assert await host.resolve(WEB) == [HERE]
    services = await host.http("GET", "/v1/catalog/services?stale")
    assert (services.status, "web" in services.text) == (200, True)
    assert await host.resolve("consul.service.consul")
    await register(host, "db", "")
    assert await host.resolve("db.service.consul") == [THERE]


async def test_local_changes_apply(cluster_of_three: SimulatedCluster, host: SimulatedHost) -> None:
    token = cluster_of_three.token
    await lose_quorum(cluster_of_three)
    began = time.monotonic()
    await register(host, "db", token, Check={"TTL": "1h", "Status": "passing"})
    assert time.monotonic() - began < 1.5
    assert await host.resolve("db.service.consul") == [HERE]
    for target, name, addresses in (
        ("check/fail/service:db", "db.service.consul", []),
        ("service/maintenance/web?enable=true", WEB, [THERE]),
        ("service/maintenance/web?enable=false", WEB, [HERE, THERE]),
        ("service/deregister/web", WEB, [THERE]),
    ):
        assert (await host.http("PUT", f"/v1/agent/{target}", token=token)).status == 200
        assert await host.resolve(name) == addresses, target
    assert (await host.http("PUT", "/v1/agent/service/deregister/db", token="unknown")).status >= 400


async def test_own_instances_outlast_max_stale(cluster_of_three: SimulatedCluster, host: SimulatedHost) -> None:
    await host.stop()
    host.settings = dataclasses.replace(host.settings, cache=CacheSettings(max_stale_ms=5000))
    await host.start()
    await asyncio.sleep(1)  # until it has registered again
    assert await host.resolve(WEB) == [HERE, THERE]
    await lose_quorum(cluster_of_three)
    await asyncio.sleep(10)
    assert await host.resolve(WEB) == [HERE]
