"""/v1/coordd/drain: draining any host over HTTP."""

from coordd.messages.command import Register, ServiceDefinition, SetDrain
from tests.unit.agent.consul.served import AclApi, ConsulApi

PATH = "/v1/coordd/drain"
H2 = Register("h2", "10.0.0.2", services=(ServiceDefinition("web1", "web"), ServiceDefinition("web2", "web")))


async def passing(consul: ConsulApi) -> list[str]:
    return [entry["Service"]["ID"] for entry in (await consul.get("/v1/health/service/web?passing")).json]


async def test_host_and_instance_are_drained_independently(consul: ConsulApi) -> None:
    await consul.cluster.apply(H2)
    for _ in range(2):
        assert (await consul.put(f"{PATH}/h2?service=web1&reason=new%20disk")).json is True
    assert await passing(consul) == ["web2"]
    assert [check["Notes"] for check in (await consul.get("/v1/health/checks/web")).json] == ["new disk"]
    assert (await consul.put(f"{PATH}/h2")).json is True
    assert await passing(consul) == []
    assert [(await consul.ask("DELETE", f"{PATH}/h2")).json for _ in range(2)] == [True, False]
    assert await passing(consul) == ["web2"]
    assert (await consul.ask("DELETE", f"{PATH}/h2?service=web1")).json is True
    assert await passing(consul) == ["web1", "web2"]


async def test_invalid_request_drains_nothing(consul: ConsulApi) -> None:
    await consul.cluster.apply(H2)
    for method in ("PUT", "DELETE"):
        for target, status in (("", 400), ("h2?service=", 400), ("h2?service=web1&service=web2", 400), ("h3", 404)):
            assert (await consul.ask(method, f"{PATH}/{target}")).status == status, (method, target)
    assert (await consul.put(f"{PATH}/h2?service=web")).status == 404
    assert (await consul.put(f"{PATH}/h2", {"service": "web1"})).status == 400
    assert await passing(consul) == ["web1", "web2"]


async def test_drain_requires_node_write_on_its_target(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(H2)
    token = await acl_api.create("/v1/acl/token", NodeIdentities=[{"NodeName": "h2", "Datacenter": "dc1"}])
    headers = {"X-Consul-Token": token["SecretID"]}
    for method in ("PUT", "DELETE"):
        for node, status in (("h2", 200), ("here", 403), ("unknown", 403)):
            assert (await acl_api.ask(method, f"{PATH}/{node}", headers=headers)).status == status


async def test_drain_with_another_reason_is_neither_replaced_nor_ended(consul: ConsulApi) -> None:
    await consul.cluster.apply(H2)
    await consul.put(f"{PATH}/h2?reason=bad+RAM")
    for method, target, status in (
        *(("PUT", f"{PATH}/h2{query}", 409) for query in ("", "?reason=patching", "?reason=patching&force=false")),
        *(("DELETE", f"{PATH}/h2?reason={reason}", 409) for reason in ("patching", "")),
        ("DELETE", f"{PATH}/h2?reason=bad+RAM&reason=patching", 400),
        *(("PUT", f"{PATH}/h2?{query}", 400) for query in ("force=", "force=x", "force=true&force=false")),
    ):
        response = await consul.ask(method, target)
        assert (response.status, "bad RAM" in response.text) == (status, status == 409), (method, target)
    assert await passing(consul) == []
    assert (await consul.put(f"{PATH}/h2?reason=patching&force=true")).json is True
    assert [(await consul.ask("DELETE", f"{PATH}/h2?reason=patching")).json for _ in range(2)] == [True, False]


async def test_reason_is_not_revealed_without_permission(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(H2)
    acl_api.cluster.state.done(SetDrain("h2", reason="bad RAM"))
    token = await acl_api.create("/v1/acl/token", NodeIdentities=[{"NodeName": "h3", "Datacenter": "dc1"}])
    for method in ("PUT", "DELETE"):
        response = await acl_api.ask(method, f"{PATH}/h2?reason=x", headers={"X-Consul-Token": token["SecretID"]})
        assert (response.status, "bad RAM" in response.text) == (403, False)
