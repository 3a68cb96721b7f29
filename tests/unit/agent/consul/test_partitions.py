"""coordd has one admin partition and one namespace. A request for another one must not reach their data."""

import math
import re
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec import inspect

from coordd_agent.consul import tenancy
from coordd_agent.consul.routes import ENDPOINTS
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.support.cases import for_each

ENTERPRISE = "Partitions are a Consul Enterprise feature"


@for_each(
    "path", ["/v1/kv/k", "/v1/catalog/nodes", "/v1/coordinate/nodes", "/v1/agent/members", "/v1/health/state/any"]
)
async def test_other_partitions_are_refused(consul: ConsulApi, path: str) -> None:
    await consul.put("/v1/kv/k", "one")
    assert (await consul.get(path)).status == 200  # and cached
    assert (await consul.get(f"{path}?partition=default")).status == 200
    by_parameter = await consul.get(f"{path}?partition=a")
    assert (by_parameter.status, by_parameter.text) == (
        400,
        f'Bad request: Invalid query parameter: "partition" - {ENTERPRISE}',
    )
    by_header = await consul.get(path, **{"X-Consul-Partition": "a"})
    assert (by_header.status, by_header.text) == (
        400,
        f'Bad request: Invalid header: "X-Consul-Partition" - {ENTERPRISE}',
    )


@for_each(
    ("path", "body"),
    [
        ("/v1/kv/k?partition=a", "one"),
        ("/v1/txn?partition=a", [{"KV": {"Verb": "set", "Key": "k"}}]),
        ("/v1/txn", [{"KV": {"Verb": "set", "Key": "k", "Partition": "a"}}]),
        ("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Partition": "a"}),
        ("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "s", "Partition": "a"}}),
    ],
)
async def test_writes_to_other_partitions_change_nothing(consul: ConsulApi, path: str, body: object) -> None:
    refused = await consul.put(path, body)
    assert (refused.status, ENTERPRISE in refused.text) == (400, True)
    assert (await consul.get("/v1/kv/k")).status == 404
    assert (await consul.get("/v1/catalog/node/n")).json is None


def _bodies(shape: inspect.Type, name: str, value: str) -> Iterator[Any]:
    """Yield one document for each field called `name` in this type, at any depth."""
    if isinstance(shape, inspect.StructType | inspect.TypedDictType):
        for field in shape.fields:
            if field.encode_name == name:
                yield {name: value}
            yield from ({field.encode_name: body} for body in _bodies(field.type, name, value))
    elif isinstance(shape, inspect.UnionType):
        for member in shape.types:
            yield from _bodies(member, name, value)
    elif isinstance(shape, inspect.CollectionType):
        yield from ([body] for body in _bodies(shape.item_type, name, value))
    elif isinstance(shape, inspect.DictType):
        yield from ({"a": body} for body in _bodies(shape.value_type, name, value))
    elif isinstance(shape, inspect.Metadata):
        yield from _bodies(shape.type, name, value)


def _requests(name: str, value: str) -> list[tuple[str, str, Any]]:
    """Return a request for each field called `name` in the body of any endpoint."""
    return [
        (endpoint.method, re.sub(r"\{.*?\}", "deadbeef-0000-0000-0000-00000000dead", endpoint.path), body)
        for endpoint in ENDPOINTS
        if endpoint.takes is not None
        for body in _bodies(inspect.type_info(endpoint.takes), name, value)
    ]


@for_each(("method", "path", "body"), _requests("Partition", "team"))
async def test_every_partition_field_is_refused(acl_api: AclApi, method: str, path: str, body: object) -> None:
    response = await acl_api.as_root(method, path, body)
    assert (response.status, ENTERPRISE in response.text) == (400, True)


@for_each(
    ("method", "path", "body"),
    [
        *(request for request in _requests("Namespace", "team") if request[1].startswith(("/v1/acl/", "/v1/agent/"))),
        ("PUT", "/v1/acl/auth-method", {"Namespace": "team"}),
        ("PUT", "/v1/acl/binding-rule", {"Namespace": "team"}),
        ("POST", "/v1/acl/login", {"Namespace": "team"}),
        ("POST", "/v1/query", {"Service": {"Service": "web", "Namespace": "team"}}),
    ],
)
async def test_other_namespace_is_refused(
    acl_api: AclApi, caplog: pytest.LogCaptureFixture, method: str, path: str, body: object
) -> None:
    before = acl_api.state()
    response = await acl_api.as_root(method, path, body)
    assert (response.status, '"Namespace"' in response.text) == (400, True)
    assert acl_api.state() == before
    assert "namespace" not in caplog.text


@for_each(("method", "path", "body"), _requests("Namespace", "default") + _requests("Partition", "default"))
async def test_default_namespace_and_partition_are_accepted(
    acl_api: AclApi, caplog: pytest.LogCaptureFixture, method: str, path: str, body: object
) -> None:
    response = await acl_api.as_root(method, path, body)
    assert not re.search("Namespace|Partition", response.text if response.status != 200 else "")
    assert "namespace" not in caplog.text


@for_each(
    ("method", "path", "body"),
    [
        *(each for each in _requests("Namespace", "team") if not each[1].startswith(("/v1/acl/", "/v1/agent/"))),
        ("PUT", "/v1/session/create", {"Namespace": "team"}),
        ("PUT", "/v1/txn?ns=team", []),
    ],
)
async def test_ignored_namespace_is_logged_once(
    consul: ConsulApi, caplog: pytest.LogCaptureFixture, method: str, path: str, body: object
) -> None:
    caplog.clear()
    tenancy._IGNORED.next_at = -math.inf
    for _ in range(2):
        assert "Namespace" not in (await consul.ask(method, path, body)).text
    assert caplog.text.count("ignored the namespace 'team'") == 1


@for_each("namespace", [None, 5, False, {}, ["team"]])
async def test_session_ignores_a_namespace_of_any_type(consul: ConsulApi, namespace: object) -> None:
    assert (await consul.put("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.2"})).json is True
    body = {"Node": "n", "NodeChecks": [], "Namespace": namespace}
    assert (await consul.put("/v1/session/create", body)).status == 200


async def test_catalog_registers_a_service_of_another_namespace(consul: ConsulApi) -> None:
    body = {"Node": "n", "Address": "10.0.0.2", "Service": {"Service": "s", "Namespace": "team"}}
    assert (await consul.put("/v1/catalog/register", body)).json is True
    assert len((await consul.get("/v1/catalog/service/s")).json) == 1


@for_each("slash", ["%252F", "%2F", "/"])
async def test_builtin_policy_is_found_however_its_slash_is_escaped(acl_api: AclApi, slash: str) -> None:
    """Consul's Go client escapes the slash in a policy's name twice."""
    policy = await acl_api.as_root("GET", f"/v1/acl/policy/name/builtin{slash}global-read-only")
    assert (policy.status, policy.json["Name"]) == (200, "builtin/global-read-only")


async def test_token_with_a_name_is_accepted(acl_api: AclApi) -> None:
    assert (await acl_api.create("/v1/acl/token", Name="ci", Description="builds"))["Description"] == "builds"
