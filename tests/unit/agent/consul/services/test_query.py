"""Consul's prepared query endpoints."""

import asyncio
from typing import Any

import pytest

from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from tests.unit.agent.consul.served import ConsulApi, Response
from tests.unit.agent.support.cases import for_each


@pytest.fixture
def with_instances(consul: ConsulApi) -> ConsulApi:
    """Register a passing, a warning and a critical instance of `web`."""
    statuses: tuple[CheckStatus, ...] = ("passing", "warning", "critical")
    for number, status in enumerate(statuses, start=1):
        service = ServiceDefinition(f"web{number}", "web", ("all", f"t{number}"), port=number)
        check = CheckDefinition(f"c{number}", "check", status, service.id)
        consul.cluster.state.done(Register(f"n{number}", f"10.0.0.{number}", services=(service,), checks=(check,)))
    return consul


async def post(consul: ConsulApi, name: str = "q", **service: object) -> Response:
    return await consul.ask("POST", "/v1/query", {"Name": name, "Service": {"Service": "web", **service}})


async def ports(consul: ConsulApi, name: str, options: str = "") -> list[int]:
    response = await consul.get(f"/v1/query/{name}/execute{options}")
    assert response.status == 200, response
    return sorted(entry["Service"]["Port"] for entry in response.json["Nodes"])


async def test_query_is_returned_as_stored(consul: ConsulApi) -> None:
    given: dict[str, Any] = {
        "Name": "q",
        "Service": {"Service": "web", "Tags": ["a", "!b"], "OnlyPassing": True, "NodeMeta": {"rack": "1"}},
        "DNS": {"TTL": "10s"},
    }
    query_id = (await consul.ask("POST", "/v1/query", given)).json["ID"]
    (shown,) = (await consul.get("/v1/query")).json
    assert shown == (await consul.get(f"/v1/query/{query_id}")).json[0]
    assert (shown["ID"], shown["Name"], shown["DNS"]) == (query_id, "q", {"TTL": "10s"})
    assert shown["Service"] == given["Service"] | {
        "Failover": {"NearestN": 0, "Datacenters": None},
        "IgnoreCheckIDs": None,
        "Near": "",
        "ServiceMeta": None,
        "Connect": False,
    }


async def test_query_token_is_not_validated_without_acls(consul: ConsulApi) -> None:
    response = await consul.ask("POST", "/v1/query", {"Name": "q", "Token": "any", "Service": {"Service": "web"}})
    assert response.status == 200, response


async def test_query_is_replaced_and_deleted(consul: ConsulApi) -> None:
    path = f"/v1/query/{(await post(consul)).json['ID']}"
    replaced = await consul.put(path, {"Name": "q", "Service": {"Service": "db"}})
    assert (replaced.status, replaced.body) == (200, b"")
    assert (await consul.get(path)).json[0]["Service"]["Service"] == "db"
    assert (await consul.ask("DELETE", path)).status == 200
    response = await consul.get(path)
    assert (response.status, response.text) == (404, "Query not found")
    assert "non-existent" in (await consul.ask("DELETE", path)).text


async def test_blocking_query_wakes_on_deletion(consul: ConsulApi) -> None:
    path = f"/v1/query/{(await post(consul)).json['ID']}"
    waiting = asyncio.create_task(consul.get(f"{path}?index={(await consul.get(path)).index}&wait=1m"))
    await asyncio.sleep(0)
    assert (await consul.ask("DELETE", path)).status == 200
    response = await asyncio.wait_for(waiting, 60)
    assert (response.status, response.text) == (404, "Query not found")


async def test_query_is_executed_by_id_and_by_name(with_instances: ConsulApi) -> None:
    query_id = (await post(with_instances)).json["ID"]
    response = await with_instances.get("/v1/query/q/execute")
    assert {name: response.json[name] for name in ("Service", "Datacenter", "Failovers", "DNS")} == {
        "Service": "web",
        "Datacenter": "dc1",
        "Failovers": 0,
        "DNS": {"TTL": ""},
    }
    assert await ports(with_instances, "q") == await ports(with_instances, query_id) == [1, 2]
    assert len(await ports(with_instances, "q", "?limit=1")) == 1
    assert len(await ports(with_instances, "q", "?limit=-1")) == 2, "no limit, as in Consul"
    assert await ports(with_instances, "q", "?connect=true") == []


async def test_instance_on_the_near_node_comes_first_without_coordinates(with_instances: ConsulApi) -> None:
    await post(with_instances, Near="N2")
    for near, port in [("", 2), ("?near=n1", 1)] * 8:
        response = await with_instances.get(f"/v1/query/q/execute{near}")
        assert response.json["Nodes"][0]["Service"]["Port"] == port


async def test_forwarded_address_is_used_for_near(with_instances: ConsulApi) -> None:
    await post(with_instances)
    for _ in range(16):
        response = await with_instances.get("/v1/query/q/execute?near=_ip", **{"X-Forwarded-For": "10.0.0.2, 10.0.0.9"})
        assert response.json["Nodes"][0]["Service"]["Port"] == 2
    assert (await with_instances.get("/v1/query/q/execute?near=_ip", **{"X-Forwarded-For": "10.9.9.9"})).status == 200


@for_each("what", ["execute", "explain"])
async def test_execute_and_explain_do_not_block(with_instances: ConsulApi, what: str) -> None:
    """A blocking query on the instances would miss a change of the prepared query itself."""
    await post(with_instances)
    async with asyncio.timeout(30):
        assert (await with_instances.get(f"/v1/query/q/{what}?index=1000&wait=60s")).index == 1


async def test_query_name_may_contain_slashes(with_instances: ConsulApi) -> None:
    await post(with_instances, "a/b")
    assert await ports(with_instances, "a/b") == await ports(with_instances, "a%2Fb") == [1, 2]


async def test_template_is_rendered(with_instances: ConsulApi) -> None:
    template = {"Type": "name_prefix_match", "Regexp": "^geo-(.*)-(.*)$"}
    service = {"Service": "${match(1)}", "Tags": ["${match(2)}"]}
    given = {"Name": "geo-", "Template": template, "Service": service}
    assert (await with_instances.ask("POST", "/v1/query", given)).status == 200
    assert await ports(with_instances, "geo-web-t2") == [2]
    explained = (await with_instances.get("/v1/query/geo-web-t2/explain")).json["Query"]
    assert (explained["Service"]["Service"], explained["Service"]["Tags"]) == ("web", ["t2"])
    assert explained["Template"] == template | {"RemoveEmptyTags": False}


@for_each(
    ("given", "text"),
    [
        ({}, "Invalid prepared query: Must be bound to a session"),
        ({"Name": "x"}, "Invalid prepared query: Must provide a Service name to query"),
        ({"Name": "q", "Service": {"Service": "web"}}, "name 'q' aliases an existing query name"),
        ({"Session": "gone", "Service": {"Service": "web"}}, 'invalid session "gone"'),
        ({"Name": "x", "Service": {"Service": "web", "Failover": {"Targets": [{"Peer": "p"}]}}}, "there are no peers"),
        (
            {"Name": "x", "Service": {"Service": "web", "Failover": {"Targets": [{"Datacenter": "a"}], "NearestN": 1}}},
            "Targets cannot be populated with NearestN or Datacenters",
        ),
        ({"Name": "x", "Service": {"Service": "web"}, "DNS": {"TTL": "-1s"}}, "DNS TTL '-1000000000', must be >=0"),
        ({"Name": "x", "Service": {"Service": "web"}, "DNS": {"TTL": "x"}}, 'invalid duration "x"'),
        ({"Name": "x", "Service": {"Service": "web", "Failover": {"NearestN": -1}}}, "Bad NearestN '-1'"),
        ({"Name": "x", "Service": {"Service": "web", "NodeMeta": {"": "x"}}}, "Key cannot be blank"),
        ({"Name": "x", "Service": {"Service": "web"}, "Template": {"Type": "x"}}, "Bad Template.Type 'x'"),
        (
            {"Name": "x", "Service": {"Service": "web"}, "Template": {"Type": "name_prefix_match", "Regexp": "["}},
            "failed compiling template: Bad Regexp: error parsing regexp: missing closing ]: `[`",
        ),
        ({"Name": "x", "ID": "x", "Service": {"Service": "web"}}, "ID must be empty"),
        ({"Name": "x", "Token": "<hidden>", "Service": {"Service": "web"}}, "Bad Token '<hidden>'"),
    ],
)
async def test_invalid_query_is_refused(consul: ConsulApi, given: dict[str, Any], text: str) -> None:
    await post(consul)
    response = await consul.ask("POST", "/v1/query", given)
    assert response.status == 500
    assert text in response.text


async def test_template_names_are_unique(consul: ConsulApi) -> None:
    for name, error in (
        ("geo-", "name 'geo-' aliases an existing query name"),
        ("", "a query template with an empty name"),
    ):
        given = {"Name": name, "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "web"}}
        assert (await consul.ask("POST", "/v1/query", given)).status == 200
        response = await consul.ask("POST", "/v1/query", given)
        assert (response.status, error in response.text) == (500, True), response


async def test_template_cannot_be_executed_by_id(consul: ConsulApi) -> None:
    given = {"Name": "geo-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "web"}}
    query_id = (await consul.ask("POST", "/v1/query", given)).json["ID"]
    for what in ("execute", "explain"):
        response = await consul.get(f"/v1/query/{query_id}/{what}")
        assert (response.status, response.headers.get("x-consul-knownleader")) == (500, "false")


async def test_body_is_validated_before_the_id(consul: ConsulApi) -> None:
    assert (await consul.put("/v1/query/x", [])).status == 400


async def test_empty_body_is_not_a_definition(consul: ConsulApi) -> None:
    query_id = (await post(consul)).json["ID"]
    response = await consul.put(f"/v1/query/{query_id}")
    assert (response.status, response.text) == (500, "Invalid prepared query: Must be bound to a session")


@for_each(("path", "methods"), [("q", "GET,PUT,DELETE"), ("q/execute", "GET"), ("q/explain", "GET")])
async def test_allow_header_lists_options_only_for_an_options_request(
    consul: ConsulApi, path: str, methods: str
) -> None:
    refused, options = [await consul.ask(method, f"/v1/query/{path}") for method in ("POST", "OPTIONS")]
    assert (refused.status, refused.headers["allow"]) == (405, methods)
    assert (options.status, options.headers["allow"], options.json) == (200, f"OPTIONS,{methods}", {})


@for_each(
    ("target", "status", "text"),
    [
        ("/v1/query/nope/execute", 404, "Query not found"),
        ("/v1/query/nope", 500, "UUID must be 36 characters"),
        ("/v1/query/nope/execute/more", 500, "UUID must be 36 characters"),
        ("/v1/query/q/execute?limit=x", 500, 'Bad limit: strconv.Atoi: parsing "x": invalid syntax'),
        ("/v1/query/q/explain?limit=1.5", 500, 'Bad limit: strconv.Atoi: parsing "1.5": invalid syntax'),
        (
            "/v1/query/q/execute?connect=maybe",
            500,
            "Error parsing 'connect' value: strconv.ParseBool: parsing \"maybe\": invalid syntax",
        ),
    ],
)
async def test_invalid_query_reads_get_consuls_errors(consul: ConsulApi, target: str, status: int, text: str) -> None:
    await post(consul)
    response = await consul.get(target)
    assert response.status == status
    assert text in response.text


async def test_failover_is_returned_as_written(consul: ConsulApi) -> None:
    def query(failover: object) -> object:
        return {"Name": "geo", "Service": {"Service": "web", "Failover": failover}}

    targets = {"NearestN": 0, "Datacenters": None, "Targets": [{"Datacenter": "dc3"}, {"Datacenter": "dc2"}]}
    path = "/v1/query/" + (await consul.ask("POST", "/v1/query", query(targets))).json["ID"]
    assert (await consul.get(path)).json[0]["Service"]["Failover"] == targets
    for failover in ({"NearestN": 0, "Datacenters": ["dc3", "dc2"]}, targets):
        await consul.put(path, query(failover))
        assert (await consul.get("/v1/query")).json[0]["Service"]["Failover"] == failover
        assert (await consul.get(path + "/explain")).json["Query"]["Service"]["Failover"] == failover
