"""A whole agent on a drained host: anti-entropy, answers in an outage, and the health of its instances."""

import asyncio
import itertools
import time

import pytest

from coordd.messages import drain
from coordd.messages.command import Register, SetDrain
from coordd.messages.query import NodeCatalog
from coordd_agent.settings import DnsSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.support.whole_agent import OWNER, in_catalog, put, register, start_agent

pytestmark = pytest.mark.slow

TARGETS = pytest.mark.parametrize("service_id", ["", "a"])


async def set_drain(cluster: SimulatedCluster, service_id: str, reason: str | None) -> None:
    await cluster.client().write(SetDrain("h1", service_id, reason))
    await asyncio.sleep(0.1)


async def set_maintenance(cluster: SimulatedCluster, service_id: str, *, enable: bool) -> None:
    path = f"service/maintenance/{service_id}" if service_id else "maintenance"
    response = await cluster.hosts["h1"].http("PUT", f"/v1/agent/{path}?enable={enable}", token=cluster.token)
    assert response.status == 200


async def writes_of_full_sync(host: SimulatedHost) -> bool:
    anti_entropy = host.agent._anti_entropy
    before = anti_entropy._index
    anti_entropy.request_full_sync()
    await asyncio.sleep(1)
    assert not anti_entropy.problem
    return anti_entropy._index != before


async def health(host: SimulatedHost, *, max_s: float = 0.25, token: str = OWNER) -> int:
    """Return the status of the instance `a`, within this virtual time."""
    began = time.monotonic()
    paths = (f"/v1/agent/health/service/{by}/a" for by in ("id", "name"))
    (status,) = {(await host.http("GET", path, token=token)).status for path in paths}
    assert time.monotonic() - began <= max_s
    return status


@TARGETS
@pytest.mark.parametrize("reads", ["all services", "no service"])
@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_every_order_of_drain_and_maintenance_reaches_the_catalog(
    cluster: SimulatedCluster, service_id: str, reads: str, is_cut_off: bool
) -> None:
    await register(host := await start_agent(cluster, reads), "a")
    await set_maintenance(cluster, service_id, enable=False)  # the agent looks up the token
    is_on = {"drain": False, "local": False}
    for order in sorted(set(itertools.permutations(["drain", "drain", "local", "local"]))):
        for kind in order:
            is_on[kind] = not is_on[kind]
            if kind == "drain":
                await set_drain(cluster, service_id, "repair" if is_on[kind] else None)
            else:
                cluster.partition(["h1"] if is_cut_off else [], cluster.servers)
                await set_maintenance(cluster, service_id, enable=is_on[kind])
                cluster.network.heal()
                await asyncio.sleep(3 if is_cut_off else 0.1)
            expected: dict[str, object] = {"a": ()}
            expected |= {drain.RECORD + service_id: "passing"} if is_on["drain"] else {}
            expected |= {drain.maintenance_id(service_id): "critical"} if any(is_on.values()) else {}
            assert in_catalog(cluster) == expected, (order, is_on)
            # A service that the agent can't read is written in each full sync.
            assert await writes_of_full_sync(host) == (reads == "no service"), (order, is_on)


@TARGETS
async def test_effect_without_a_record_is_removed(cluster: SimulatedCluster, service_id: str) -> None:
    await register(host := await start_agent(cluster, "all services"), "a")
    await cluster.client().write(Register("h1", "", checks=(drain.effect(service_id, ""),), skip_node_update=True))
    assert await health(host) == 200
    assert await writes_of_full_sync(host)
    assert in_catalog(cluster) == {"a": ()}


@pytest.mark.parametrize("check_id", ["_drain:a", "_service_maintenance:a"])
async def test_local_check_with_an_id_of_a_drain_does_not_end_it(
    cluster: SimulatedCluster, check_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    await register(host := await start_agent(cluster, "all services"), "a")
    await set_drain(cluster, "a", "repair")
    drained = in_catalog(cluster)
    for checks in ((check_id,), ()):
        await register(host, "a", *checks)
        await writes_of_full_sync(host)
        assert (in_catalog(cluster), await health(host), await writes_of_full_sync(host)) == (drained, 503, False)
    assert ("give the check another id" in caplog.text) == (check_id == "_drain:a")


@TARGETS
async def test_own_answers_keep_a_drain_in_an_outage(cluster: SimulatedCluster, service_id: str) -> None:
    await register(host := await start_agent(cluster, "all services"), "a")
    assert (await host.resolve("a.service.coord"), await health(host)) == (["198.51.100.1"], 200)
    await set_maintenance(cluster, service_id, enable=True)
    await set_drain(cluster, service_id, "repair")
    cluster.partition(["h1"], cluster.servers)
    await set_maintenance(cluster, service_id, enable=False)
    for _ in range(2):
        await asyncio.sleep(30)
        assert (await host.resolve("a.service.coord"), await health(host, max_s=0.01, token="agent")) == ([], 503)
        await host.stop()
        await host.start()


async def test_outage_keeps_the_drains_of_the_last_full_sync(cluster: SimulatedCluster) -> None:
    await register(host := await start_agent(cluster, "all services"), "a")
    await set_drain(cluster, "", "repair")
    await writes_of_full_sync(host)
    cluster.partition(["h1"], cluster.servers)
    await register(host, "new")
    assert (await health(host, max_s=0.01), await host.resolve("new.service.coord")) == (503, [])


@TARGETS
async def test_health_of_an_instance_follows_its_drain(cluster: SimulatedCluster, service_id: str) -> None:
    host = await start_agent(cluster, "no service")
    for name in "ab":
        await register(host, name)
    await set_drain(cluster, service_id, "repair")
    assert NodeCatalog("h1") not in host.agent._dns_pins, "nobody has asked yet"
    assert await health(host) == 503
    other = await host.http("GET", "/v1/agent/health/service/id/b?format=text", token=OWNER)
    assert other.text == ("passing" if service_id else "maintenance")
    await put(host, "service/deregister/a")
    await register(host, "a")
    assert await health(host) == 503
    await set_drain(cluster, service_id, None)
    assert await health(host) == 200


@pytest.mark.parametrize("token", [OWNER, "unknown"])
async def test_health_follows_full_syncs_if_dns_may_not_read_the_node(cluster: SimulatedCluster, token: str) -> None:
    await cluster.enable_acls()
    await cluster.put_token(OWNER, {"service_prefix": {"": "write"}})
    (token_file := cluster.directory / "dns-token").touch(mode=0o600)
    token_file.write_text(token)
    await register(host := await cluster.start_agent(dns=DnsSettings(token_file=token_file)), "a")
    assert await health(host) == 200
    await set_drain(cluster, "", "repair")
    await writes_of_full_sync(host)
    assert await health(host, max_s=0.01) == 503
    assert (await host.http("GET", "/v1/coordd/ready")).status == 200


@TARGETS
@pytest.mark.parametrize("reads", ["all services", "no service"])
async def test_leave_removes_the_services_and_keeps_a_drain(
    cluster: SimulatedCluster, service_id: str, reads: str
) -> None:
    host = await start_agent(cluster, reads)
    for name in "ab":
        await register(host, name)
    await set_drain(cluster, service_id, "bad RAM")
    assert (await host.http("PUT", "/v1/agent/leave", token=cluster.token)).status == 200
    effect = {} if service_id else {drain.maintenance_id(""): "critical"}
    assert in_catalog(cluster) == {drain.RECORD + service_id: "passing"} | effect
