"""/v1/coordd/troubles lists unhealthy nodes and services, with their numbers of serving instances."""

import asyncio
import time

import pytest

from coordd.messages.client import Read
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.query import ListServices
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster


def on(node: str, service: str = "", *checks: CheckDefinition) -> Register:
    services = (ServiceDefinition(service, service),) if service else ()
    return Register(node, "10.0.0.1", services=services, checks=checks)


def check(status: str, service: str = "", id: str = "alive", notes: str = "") -> CheckDefinition:
    return CheckDefinition(f"{id}:{service}", "", status, service, notes=notes)


async def services(consul: ConsulApi) -> dict[str, tuple[str, int, int]]:
    rows = (await consul.get("/v1/coordd/troubles")).json["Services"]
    return {row["Name"]: (row["Status"], row["Serving"], row["Instances"]) for row in rows}


async def test_service_is_down_only_if_none_of_its_instances_serves(consul: ConsulApi) -> None:
    await consul.cluster.apply(on("n1", "web", check("critical", "web")))
    await consul.cluster.apply(on("n1", "well", check("passing", "well")))
    assert await services(consul) == {"web": ("critical", 0, 1)}
    await consul.cluster.apply(on("n2", "web", check("passing", "web")))
    assert await services(consul) == {"web": ("warning", 1, 2)}
    await consul.cluster.apply(on("n1", "web", check("warning", "web")))
    assert await services(consul) == {"web": ("warning", 2, 2)}


async def test_only_a_critical_node_fails_its_instances(consul: ConsulApi) -> None:
    await consul.cluster.apply(on("n1", "web", check("passing", "web")))
    await consul.cluster.apply(on("n1", "", check("warning")))
    unhealthy = (await consul.get("/v1/coordd/troubles")).json
    since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    assert unhealthy.pop("SeesAllNodes")
    assert unhealthy == {"Nodes": [{"Name": "n1", "Status": "warning", "Reason": "", "Since": since}], "Services": []}
    await consul.cluster.apply(on("n1", "", check("critical")))
    assert await services(consul) == {"web": ("critical", 0, 1)}


async def test_maintenance_is_reported_with_its_reason(consul: ConsulApi) -> None:
    begun = CheckDefinition("_service_maintenance:web", "", "critical", "web", notes="new disks")
    await consul.cluster.apply(on("n1", "web", begun, check("critical", "web")))
    (service,) = (await consul.get("/v1/coordd/troubles")).json["Services"]
    assert (service["Status"], service["Reason"]) == ("maintenance", "new disks")
    await consul.cluster.apply(on("n2", "web", check("passing", "web")))
    assert await services(consul) == {"web": ("maintenance", 1, 2)}
    await consul.cluster.apply(on("n3", "web", check("warning", "web")))
    assert await services(consul) == {"web": ("warning", 2, 3)}


async def test_all_services_of_a_failed_node_are_reported(cluster: UnitCluster) -> None:
    consul = ConsulApi(cluster)
    many = tuple(ServiceDefinition(f"s{number}", f"s{number}") for number in range(250))
    await consul.cluster.apply(Register("n1", "10.0.0.1", services=many, checks=(check("critical"),)))
    assert await services(consul) == {service.name: ("critical", 0, 1) for service in many}


async def test_waiters_share_one_read_after_a_long_wait(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.consul.caller.REQUEST_S", 0.1)
    consul = ConsulApi(cluster)
    await consul.cluster.apply(on("n1", "web", check("critical", "web")))
    index = (await consul.get("/v1/coordd/troubles")).index
    path = f"/v1/coordd/troubles?index={index}&wait=10m"
    waiting = [asyncio.create_task(consul.get(path)) for _ in range(20)]
    await asyncio.sleep(0.2)
    consul.cluster.proxy.requests.clear()
    await consul.cluster.apply(on("n1", "web", check("warning", "web")))
    responses = await asyncio.wait_for(asyncio.gather(*waiting), 60)
    assert {item.json["Services"][0]["Status"] for item in responses} == {"warning"}
    reads = [
        item
        for item in consul.cluster.proxy.bodies
        if isinstance(item, Read) and item.query == ListServices(troubles=True)
    ]
    assert len(reads) <= 2  # waiters that arrive during the first read share a second one


@pytest.mark.parametrize(
    ("change", "expected"),
    [(on("n1", "web", check("warning", "web")), ("warning", 1, 1)), (on("n2", "web"), ("warning", 1, 2))],
    ids=["of a check", "an instance without checks"],
)
async def test_blocking_query_wakes_on_a_health_change(
    cluster: UnitCluster, change: Register, expected: tuple[str, int, int]
) -> None:
    consul = ConsulApi(cluster)
    await consul.cluster.apply(on("n1", "web", check("critical", "web")))
    index = (await consul.get("/v1/coordd/troubles")).index
    waiting = asyncio.create_task(consul.get(f"/v1/coordd/troubles?index={index}&wait=10m"))
    await asyncio.sleep(0.01)
    assert not waiting.done()
    await consul.cluster.apply(change)
    response = await asyncio.wait_for(waiting, 60)
    (service,) = response.json["Services"]
    assert (service["Status"], service["Serving"], service["Instances"]) == expected
    assert response.index > index
