"""Whichever servers and agents restart, DNS returns an error or a committed state that is no older than its last one."""

import asyncio
import json
import random

import dnslib
import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.datacenter import DatacenterInfo
from coordd_agent.views.disk_cache import FILE, MIN_PAUSE_S
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.server import SocketServer
from tests.support.seeds import SEED, seeds

pytestmark = pytest.mark.slow

SETTLE_S = 12


async def move(cluster: SimulatedCluster, service: str, version: int) -> None:
    """Register a service with an address that ends with `version`."""
    definition = ServiceDefinition(service, service, address=f"10.1.0.{version}")
    client = cluster.client()
    await client.write(Register("n1", "10.0.0.1", services=(definition,)))
    client.close()


async def version_of(host: SimulatedHost, service: str) -> int | None:
    """Return the last part of the service's address, 0 for NXDOMAIN, or None for an error."""
    reply = await host.dns(f"{service}.service.consul")
    if reply.header.rcode == dnslib.RCODE.SERVFAIL:
        return None
    return int(str(reply.rr[0].rdata).rpartition(".")[2]) if reply.rr else 0


async def run_only(cluster: SimulatedCluster, *running: SocketServer) -> None:
    for server in cluster.servers.values():
        if server.up and server not in running:
            server.stop()
    for server in running:
        if not server.up:
            server.start()
    await asyncio.sleep(SETTLE_S)


@pytest.mark.parametrize("fault", ["stopped", "partitioned"])
async def test_outdated_server_does_not_replace_the_disk_cache(cluster_of_three: SimulatedCluster, fault: str) -> None:
    cluster, outdated = cluster_of_three, cluster_of_three.followers[0]
    await move(cluster, "db", 1)
    await asyncio.sleep(1)
    if fault == "stopped":
        outdated.stop()
    else:
        cluster.partition([outdated.name], cluster.servers)
    host = await cluster.start_agent()
    await move(cluster, "db", 2)
    await move(cluster, "web", 1)
    await asyncio.sleep(SETTLE_S)
    assert (await version_of(host, "db"), await version_of(host, "web")) == (2, 1)
    for running in ((outdated,), (outdated,), ()):
        await host.stop()
        await run_only(cluster, *running)
        await host.start()
        await asyncio.sleep(SETTLE_S)
        assert (await version_of(host, "db"), await version_of(host, "web")) == (2, 1)


def join_dc2(cluster: SimulatedCluster) -> None:
    for server in cluster.servers.values():  # the simulator has no gateway; a restart undoes this
        server.parts.clients.gateway.datacenters = lambda groups=False: (DatacenterInfo("dc2", "", up=False),)
        server.parts.clients.gateway.has_remotes = lambda: True


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("is_legacy", [False, True])
async def test_only_a_standalone_cluster_has_no_datacenters_in_an_outage(
    cluster_of_three: SimulatedCluster, is_joined: bool, is_legacy: bool
) -> None:
    cluster, outdated = cluster_of_three, cluster_of_three.followers[0]
    outdated.stop()
    for server in cluster.servers.values() if is_legacy else ():  # their heartbeat replies say nothing
        server.parts.clients.gateway.has_remotes = lambda: True
    host = await cluster.start_agent()
    await asyncio.sleep(SETTLE_S)
    if is_joined:
        join_dc2(cluster)
        await asyncio.sleep(30 if is_legacy else 3)
    for running in ((), (), (outdated,)):
        await run_only(cluster, *running)
        for options in ("", "?cached"):
            response = await host.http("GET", f"/v1/catalog/datacenters{options}")
            assert response.status == 500 if is_joined else response.json == ["dc1"]
        if not running:
            rcode = (await host.dns("web.service.dc2.consul")).header.rcode
            assert rcode == (dnslib.RCODE.SERVFAIL if is_joined else dnslib.RCODE.NXDOMAIN)
        await host.kill()
        await host.start()


async def test_outdated_server_does_not_replace_the_saved_members(cluster_of_three: SimulatedCluster) -> None:
    cluster, outdated = cluster_of_three, cluster_of_three.followers[0]
    outdated.stop()
    host = await cluster.start_agent()
    await asyncio.sleep(60)

    async def servers() -> set[str]:
        return {str(rr.rdata) for rr in (await host.dns("consul.service.consul")).rr}

    assert len(healthy := await servers()) == 2
    for running in ((outdated,), (outdated,), ()):
        await host.stop()
        await run_only(cluster, *running)
        await host.start()
        await asyncio.sleep(SETTLE_S)
        assert await servers() == healthy
    await run_only(cluster, *cluster.servers.values())
    await asyncio.sleep(60)
    assert len(await servers()) == 3


async def test_outdated_server_does_not_remove_a_datacenter(cluster_of_three: SimulatedCluster) -> None:
    cluster, outdated = cluster_of_three, cluster_of_three.followers[0]
    outdated.stop()
    join_dc2(cluster)
    host = await cluster.start_agent()
    assert (await host.dns("web.service.dc2.consul")).header.rcode == dnslib.RCODE.SERVFAIL
    await host.stop()
    await run_only(cluster, outdated)
    await host.start()
    await asyncio.sleep(SETTLE_S)
    assert (await host.dns("web.service.dc2.consul")).header.rcode == dnslib.RCODE.SERVFAIL


async def test_newer_result_is_used_without_a_leader(cluster_of_three: SimulatedCluster) -> None:
    cluster = cluster_of_three
    await move(cluster, "db", 1)
    host = await cluster.start_agent()
    assert await version_of(host, "db") == 1
    await host.stop()
    await move(cluster, "db", 2)
    await asyncio.sleep(1)
    await run_only(cluster)
    await run_only(cluster, cluster.servers["s1"])
    await host.start()
    assert await version_of(host, "db") == 2


async def test_new_cluster_replaces_the_disk_cache(cluster: SimulatedCluster) -> None:
    for version in range(1, 20):
        await move(cluster, "db", version)
    host = await cluster.start_agent()
    assert await version_of(host, "db") == 19
    await host.stop()
    await cluster.bootstrap()
    await move(cluster, "db", 20)
    await host.start()
    assert await version_of(host, "db") == 20, "before the client switches, which may take a majority of its seeds"
    await asyncio.sleep(SETTLE_S)
    assert await version_of(host, "db") == 20


async def test_lower_index_is_accepted_once_a_leader_confirms_it(cluster_of_three: SimulatedCluster) -> None:
    """The edited file stands for entries that are lost although the cluster has kept its id."""
    cluster = cluster_of_three
    await move(cluster, "db", 1)
    host = await cluster.start_agent()
    assert await version_of(host, "db") == 1
    await host.stop()
    await run_only(cluster, cluster.servers["s1"])
    file = host.settings.data_dir / FILE
    saved = json.loads(file.read_text().replace("10.1.0.1", "10.1.0.2"))
    saved["views"] = [view | {"index": 10**6} for view in saved["views"]]
    file.write_text(json.dumps(saved))
    await host.start()
    await asyncio.sleep(SETTLE_S)
    assert await version_of(host, "db") == 2
    await run_only(cluster, *cluster.servers.values())
    assert await version_of(host, "db") == 1
    await move(cluster, "db", 3)
    await asyncio.sleep(0.2)
    assert await version_of(host, "db") == 3


async def test_undone_change_does_not_return(cluster_of_three: SimulatedCluster) -> None:
    cluster, outdated = cluster_of_three, cluster_of_three.followers[0]
    await move(cluster, "db", 1)
    host = await cluster.start_agent()
    assert await version_of(host, "db") == 1
    await host.stop()
    await move(cluster, "db", 2)
    await asyncio.sleep(1)
    outdated.stop()
    await move(cluster, "db", 1)
    await host.start()
    await asyncio.sleep(SETTLE_S)
    await host.kill()
    await run_only(cluster, outdated)
    await host.start()
    await asyncio.sleep(SETTLE_S)
    assert await version_of(host, "db") == 1


@seeds(25)
async def test_answers_never_go_back(cluster_of_three: SimulatedCluster, seed: int) -> None:
    cluster, rng = cluster_of_three, random.Random(f"{SEED}/{seed}")
    await cluster.enable_acls()
    await cluster.put_token("own", {"service_prefix": {"": "read"}, "node_prefix": {"": "write"}})
    host = await cluster.start_agent(token="own")
    servers = list(cluster.servers.values())
    committed = dict.fromkeys(("db", "web"), 0)
    seen = dict(committed)

    async def check() -> None:
        for service in committed:
            if (version := await version_of(host, service)) is not None:
                assert seen[service] <= version <= committed[service]
                seen[service] = version

    for _ in range(4):
        await run_only(cluster, *rng.sample(servers, 2))
        service = rng.choice(sorted(committed))
        committed[service] += 1
        await move(cluster, service, committed[service])
        await asyncio.sleep(SETTLE_S)
        await check()
        assert seen == committed, "a view is stuck"
        await asyncio.sleep(MIN_PAUSE_S + 1)
        for _ in range(2):
            await run_only(cluster, *rng.sample(servers, rng.choice((0, 1, 1, 1))))
            await check()
            await rng.choice((host.stop, host.kill))()
            await host.start()
            await check()
