"""Features of Consul 1.21 (session checks, `peer=`, named ports), and blocking queries that Fabio relies on."""

import asyncio
import time
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each


async def register(consul: ConsulApi, node: str = "e", address: str = "10.0.0.8", **fields: object) -> None:
    response = await consul.put("/v1/catalog/register", {"Node": node, "Address": address, **fields})
    assert response.status == 200, response


async def test_session_check_follows_its_session(consul: ConsulApi) -> None:
    async def state() -> tuple[str, str]:
        (check,) = (await consul.get("/v1/health/node/e")).json
        assert check["Definition"] == {"SessionName": "s"}
        return check["Status"], check["Output"]

    await register(consul, Check={"CheckID": "c", "Name": "c", "Type": "session", "Definition": {"SessionName": "s"}})
    session = await consul.session(Node="e", Name="s", NodeChecks=["c"])
    assert await state() == ("passing", f"Session '{session}' in force")
    await consul.put(f"/v1/session/destroy/{session}")
    assert await state() == ("critical", f"Session '{session}' is invalid")


@for_each(
    ("target", "empty"),
    [
        ("catalog/nodes?", []),
        ("catalog/services?", {}),
        ("catalog/services?filter=ServicePort!=1&", {}),
        ("catalog/service/web?", []),
        ("catalog/service/consul?", []),
        ("catalog/node/e?", None),
        ("catalog/node-services/e?", {"Node": None, "Services": None}),
        ("health/service/web?", []),
        ("health/node/e?", []),
        ("health/checks/web?", []),
        ("health/state/any?", []),
    ],
)
async def test_peer_has_none_of_the_local_catalog(consul: ConsulApi, target: str, empty: object) -> None:
    await register(consul, Service={"Service": "web"}, Check={"Name": "c", "ServiceID": "web"})
    assert (await consul.get(f"/v1/{target}peer=")).json != empty
    assert (await consul.get(f"/v1/{target}peer=other")).json == empty


async def test_service_read_from_the_agent_can_be_written_in_a_transaction(consul: ConsulApi) -> None:
    await consul.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
    service = (await consul.get("/v1/agent/service/web")).json
    assert service["ContentHash"]
    response = await consul.put("/v1/txn", [{"Service": {"Verb": "set", "Node": "here", "Service": service}}])
    assert response.status == 200, response
    assert (await consul.get("/v1/catalog/service/web")).json[0]["ServicePort"] == 80


@pytest.mark.parametrize(
    ("fields", "port"),
    [
        ({"Ports": [{"Name": "metrics", "Port": 90}, {"Name": "http", "Port": 80, "Default": True}]}, 80),
        ({"Ports": [{"Name": "metrics", "Port": 90}]}, 90),
        ({"Ports": [{"Name": "metrics", "Port": 90}], "Port": 70}, 70),
        ({"Ports": [{"Name": "a", "Port": 90}, {"Name": "", "Port": 80, "Default": True}]}, 80),
        ({"Ports": [{"Name": f"p{number}", "Port": number} for number in range(1, 2000)]}, 1),
        ({"Ports": None, "Port": 70}, 70),
    ],
)
async def test_default_named_port_becomes_the_port(consul: ConsulApi, fields: dict[str, object], port: int) -> None:
    await register(consul, Service={"Service": "web", **fields})
    assert (await consul.get("/v1/catalog/service/web")).json[0]["ServicePort"] == port
    assert (await consul.put("/v1/agent/service/register", {"Name": "web", **fields})).status == 200
    assert (await consul.get("/v1/agent/service/web")).json["Port"] == port


async def test_named_ports_are_returned_as_objects(consul: ConsulApi, caplog: pytest.LogCaptureFixture) -> None:
    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "metrics", "Port": 90, "Default": False}]
    given = [ports[0], {**ports[1], "Default": True}, {"Name": "HTTP", "Port": 1}, {"Name": "a=b", "Port": 1}]
    await register(consul, Service={"Service": "web", "Ports": given})
    assert "only one port can be the default" in caplog.text
    await register(consul, "plain", Service={"Service": "web", "Port": 70})
    assert [row.get("ServicePorts") for row in (await consul.get("/v1/catalog/service/web")).json] == [ports, None]
    for path, name in (("catalog", "ServicePorts"), ("health", "Service.Ports")):
        for expression in (f'{name}.Name == "metrics"', f"{name}.Port == 90", f"{name} is empty"):
            assert len((await consul.get(f"/v1/{path}/service/web?filter={quote(expression)}")).json) == 1, expression

    assert (await consul.ask("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})).status == 200
    entries = (await consul.get("/v1/query/q/execute")).json["Nodes"]
    assert {entry["Node"]["Node"]: entry["Service"].get("Ports") for entry in entries} == {"e": ports, "plain": None}

    assert (await consul.put("/v1/agent/service/register", {"Name": "web", "Ports": given})).status == 200
    service = (await consul.get("/v1/agent/service/web")).json
    assert service["Ports"] == ports
    caplog.clear()
    response = await consul.put("/v1/txn", [{"Service": {"Verb": "set", "Node": "plain", "Service": service}}])
    assert (response.json["Results"][0]["Service"]["Ports"], "Ports" in caplog.text) == (ports, False)


@pytest.mark.parametrize(
    "move",
    [
        {"Service": {"Service": "web", "Port": 82}},
        {"Service": {"Service": "web", "Port": 81, "Address": "10.0.0.9"}},
        {"Address": "10.0.0.9"},
    ],
)
async def test_moved_instance_wakes_the_list_of_checks(consul: ConsulApi, move: dict[str, object]) -> None:
    await register(consul, Service={"Service": "web", "Port": 81}, Check={"Name": "c", "ServiceID": "web"})
    index = (await consul.get("/v1/health/state/any")).index
    await register(consul, **move)
    assert (await consul.get(f"/v1/health/state/any?index={index}&wait=5s")).index > index


async def test_filtered_services_include_consul_and_respect_node_meta(consul: ConsulApi) -> None:
    await register(consul, "a", NodeMeta={"rack": "1"}, Service={"Service": "web", "Tags": ["a"]})
    await register(consul, "b", Service={"Service": "web", "Tags": ["b"]})
    everything = "/v1/catalog/services?filter=" + quote("ServicePort != 1")
    assert (await consul.get(everything)).json == {"consul": [], "web": ["a", "b"]}
    assert (await consul.get(f"{everything}&node-meta=rack:1")).json == {"web": ["a"]}


@pytest.mark.parametrize(
    "target", ["catalog/nodes?near=_agent", "health/state/any?node-meta=a:b", "catalog/services?filter=ServicePort==1"]
)
async def test_deadline_restarts_after_a_wait(consul: ConsulApi, target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await register(consul, Service={"Service": "web"})
    index = consul.cluster.state.index
    waiter = asyncio.create_task(consul.get(f"/v1/{target}&index={index}"))
    await eventually(lambda: consul.requests.waiting > 0)
    later = SimpleNamespace(monotonic=lambda: time.monotonic() + 60)
    for module in ("consul.caller", "requests.dispatch"):
        monkeypatch.setattr(f"coordd_agent.{module}.time", later)
    await register(consul, "new", Service={"Service": "api"}, Check={"Name": "c"})
    assert (await waiter).status == 200
