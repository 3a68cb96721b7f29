"""A whole agent answers /v1/coordd/status, and publishes its own problem."""

import asyncio
import time

import pytest

from coordd.messages.command import AclDeleteToken, CheckDefinition, KvPut, Register, ServiceDefinition
from coordd.messages.node_check import PROBLEM_CHECK
from coordd_agent.info import Metrics
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.waiting import eventually
from tests.unit.agent.support.whole_agent import in_catalog, register, start_agent

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

PATH = "/v1/coordd/status"


async def rows(host: SimulatedHost, token: str) -> list[tuple[str, str, str]]:
    response = await host.http("GET", PATH, token=token)
    assert response.status == 200
    return [(item["Level"], item["Kind"], item["Name"]) for item in response.json["Items"]]


async def test_team_sees_no_foreign_name_and_loses_its_shared_answer_with_its_token() -> None:
    async with SimulatedCluster(3) as cluster:
        host = await start_agent(cluster, "all services")
        await cluster.put_token("shop", {"node": {"shop-host": "read"}, "service": {"shop": "read"}})
        for name in ("shop", "pay"):
            checks = (
                CheckDefinition("a", "", "critical", name),
                CheckDefinition(PROBLEM_CHECK, "", "passing", type="agent"),
            )
            command = Register(f"{name}-host", "10.0.0.1", services=(ServiceDefinition(name, name),), checks=checks)
            await cluster.client().write(command)
        await asyncio.sleep(1)
        assert {name for _, _, name in await rows(host, cluster.token)} == {"", "shop", "shop-host", "pay", "pay-host"}
        assert await rows(host, "shop") == [
            ("problem", "service", "shop"),
            ("problem", "agent", "shop-host"),
            *(("unknown", kind, "") for kind in ("server", "service", "backup")),
            ("note", "service", ""),
        ]
        await cluster.client().write(AclDeleteToken(accessor_of("shop")))
        await asyncio.sleep(2)
        assert (await host.http("GET", PATH, token="shop")).status == 403


async def test_problem_is_published_only_if_it_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    async with SimulatedCluster(3) as cluster:
        host = await start_agent(cluster, "all services")
        await register(host, "web", "alive")
        await asyncio.sleep(5)
        before, answer = in_catalog(cluster), await host.resolve("web.service.coord")
        for problem in ("secret", "") * 3:
            monkeypatch.setattr(Metrics, "_detour", problem)
            for _ in range(20):
                await asyncio.sleep(1)
                assert in_catalog(cluster) == before
        monkeypatch.setattr(Metrics, "_detour", "secret")
        await asyncio.sleep(40)
        assert in_catalog(cluster) == before | {PROBLEM_CHECK: "passing"}
        assert await host.resolve("web.service.coord") == answer != []
        assert b"secret" not in (await host.http("GET", "/v1/health/node/h1", token=cluster.token)).body
        monkeypatch.setattr(Metrics, "_detour", "")
        await eventually(lambda: in_catalog(cluster) == before)


async def test_outage_is_reported_in_time_and_is_not_published_afterwards() -> None:
    async with SimulatedCluster(3) as cluster:
        host = await start_agent(cluster, "all services")
        await asyncio.sleep(2)
        assert await rows(host, cluster.token) == [("note", "backup", "")]
        cluster.partition([host.name])
        await asyncio.sleep(120)
        began = time.monotonic()
        assert (await rows(host, cluster.token))[0] == ("problem", "cluster", "")
        assert time.monotonic() - began < 3  # virtual time
        cluster.network.heal()
        for _ in range(300):
            await asyncio.sleep(0.1)
            assert PROBLEM_CHECK not in in_catalog(cluster)
        assert await rows(host, cluster.token) == [("note", "backup", "")]


async def test_jobs_after_huge_values_are_reported_with_a_subkind() -> None:
    async with SimulatedCluster(3) as cluster:
        host = await start_agent(cluster, "all services")
        for number in range(14):
            await cluster.client().write(KvPut(f".jobs/pay/{number}", bytes(512 * 1024)))
        await cluster.client().write(KvPut(".jobs/shop/export", b'{"due": 1}'))
        await asyncio.sleep(1)
        items = (await host.http("GET", PATH, token=cluster.token)).json["Items"]
        assert [(item["Level"], item["Kind"], item["Subkind"], item["Name"]) for item in items[:2]] == [
            ("problem", "service", "job", "shop/export"),
            ("unknown", "service", "job", "pay/"),
        ]
