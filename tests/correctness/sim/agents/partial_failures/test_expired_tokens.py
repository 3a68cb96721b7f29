"""A token expires at an agent that reaches no server. Times are virtual."""

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.access.sealing import hash_of
from coordd.errors import DeniedError
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.command import AclPutPolicy, KvPut
from coordd.messages.definition import ServiceDefinition
from coordd.messages.local import RegisterService
from coordd.messages.query import KvList
from coordd_agent.settings import DnsSettings
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.faults import ServerFaults
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.switch import CLIENT_PORT

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("fault", ["partition", "freeze"])]

TOKEN, TTL_S = "brief", 60
REGISTER = "/v1/agent/service/register"
RULES = {"service_prefix": {"": "write"}, "node_prefix": {"": "read"}, "key_prefix": {"": "read"}}


async def start_agent(cluster: SimulatedCluster, **settings: Any) -> SimulatedHost:
    """Create `TOKEN`, and start an agent with the service `web`."""
    await cluster.enable_acls()
    client, expires = cluster.client(), int((time.time() + TTL_S) * 1e9)
    await client.write(AclPutPolicy(TOKEN, json.dumps(RULES)))
    await client.write(AclSetToken(TOKEN, hash_of(TOKEN), grants=Grants((TOKEN,)), expires=expires))
    await client.write(KvPut("a", b"1"))
    host = await cluster.start_agent(**settings)
    web = {"Name": "web", "Address": "10.0.0.1", "Check": {"TTL": "1h", "Status": "passing"}}
    assert (await host.http("PUT", REGISTER, web, token=MANAGEMENT_TOKEN)).status == 200
    await asyncio.sleep(5)
    return host


@contextlib.contextmanager
def outage(cluster: SimulatedCluster, host: SimulatedHost, fault: str) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for server in cluster.servers.values():
            if fault == "freeze":
                stack.callback(ServerFaults(cluster, cluster.rng).all[fault](server))
            else:
                stack.callback(cluster.switch.block(server.name, CLIENT_PORT, [host.name]))
        yield


async def test_expired_token_changes_nothing_on_the_host(cluster: SimulatedCluster, fault: str) -> None:
    host = await start_agent(cluster)
    assert (await host.http("GET", "/v1/agent/services", token=TOKEN)).status == 200
    with outage(cluster, host, fault):
        await asyncio.sleep(10)
        assert (await host.http("PUT", REGISTER, {"Name": "early"}, token=TOKEN)).status == 200
        await asyncio.sleep(TTL_S)
        for path, body in (
            (REGISTER, {"Name": "web", "Address": "10.6.6.6"}),
            ("/v1/agent/service/deregister/web", b""),
            ("/v1/agent/check/fail/service:web", b""),
        ):
            response = await host.http("PUT", path, body, token=TOKEN)
            assert (response.status, "ACL not found" in response.text) == (403, True)
        assert (await host.http("GET", "/v1/agent/services", token=TOKEN)).status == 403
        with pytest.raises(DeniedError, match="expired"):
            await host.client(TOKEN).request(RegisterService(ServiceDefinition("late", "late")), timeout=10)
    await asyncio.sleep(90)
    catalog = (await host.http("GET", "/v1/catalog/services", token=MANAGEMENT_TOKEN)).json
    assert catalog.keys() - {"consul"} == {"early", "web"}
    assert await host.resolve("web.service.consul") == ["10.0.0.1"]


async def test_expired_token_gets_no_cached_result(cluster: SimulatedCluster, fault: str) -> None:
    host, path = await start_agent(cluster), "/v1/health/service/web?cached"
    index = (await host.http("GET", path, token=TOKEN)).headers["x-consul-index"]
    await asyncio.sleep(1)
    with outage(cluster, host, fault):
        await asyncio.sleep(10)
        assert (await host.http("GET", path, token=TOKEN)).status == 200
        assert (await host.http("GET", f"{path}&index={index}&wait={TTL_S}s", token=TOKEN)).status == 403
        assert (await host.http("GET", path, token=TOKEN)).status == 403


async def test_expired_token_starts_no_watch_and_gets_no_change(cluster: SimulatedCluster, fault: str) -> None:
    host = await start_agent(cluster)
    async with contextlib.aclosing(host.client(TOKEN).subscribe(KvList(""))) as running:
        await anext(running)
        await asyncio.sleep(1)
        with outage(cluster, host, fault):
            await asyncio.sleep(TTL_S)
            with pytest.raises(DeniedError, match="expired"):
                async with asyncio.timeout(30):
                    await anext(host.client(TOKEN).subscribe(KvList("")))
        await cluster.client().write(KvPut("a", b"2"), timeout=30)
        with pytest.raises(DeniedError):
            await anext(running)


async def test_expired_token_reads_nothing_through_etcd(cluster: SimulatedCluster, fault: str) -> None:
    host = await start_agent(cluster)
    for _ in range(100):  # the agent then has a replica
        assert (await host.etcd("etcdserverpb.KV/Range", TOKEN, key=b"a", serializable=True)).count == 1
    with outage(cluster, host, fault):
        await asyncio.sleep(TTL_S)
        with pytest.raises((GrpcError, TimeoutError)):
            async with asyncio.timeout(30):
                await host.etcd("etcdserverpb.KV/Range", TOKEN, key=b"a", serializable=True)


async def test_dns_keeps_its_answers_after_its_token_has_expired(
    cluster: SimulatedCluster, fault: str, tmp_path: Path
) -> None:
    (token_file := tmp_path / "dns.token").touch(mode=0o600)
    token_file.write_text(TOKEN)
    host = await start_agent(cluster, dns=DnsSettings(token_file=token_file))
    assert await host.resolve("web.service.consul") == ["10.0.0.1"]
    await asyncio.sleep(15)
    with outage(cluster, host, fault):
        await asyncio.sleep(2 * TTL_S)
        assert await host.resolve("web.service.consul") == ["10.0.0.1"]
        await host.stop()
        await host.start()
        await asyncio.sleep(15)
        assert await host.resolve("web.service.consul") == ["10.0.0.1"]
    await asyncio.sleep(90)
    assert await host.resolve("web.service.consul") == ["10.0.0.1"]
    assert "DNS answers are frozen" in str((await host.client(MANAGEMENT_TOKEN).info()).figures["problem"])
