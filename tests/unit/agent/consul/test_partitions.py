"""coordd has one admin partition and one namespace. A request for another one must not reach their data."""

import re
from collections.abc import Iterator
from typing import Any

from msgspec import inspect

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
        ("/v1/session/create", {"Partition": "a"}),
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
        *_requests("Namespace", "team"),
        ("PUT", "/v1/session/create", {"Namespace": "team"}),
        ("GET", "/v1/coordd/locks?ns=team", b""),
        ("PUT", "/v1/acl/auth-method", {"Namespace": "team"}),
        ("PUT", "/v1/acl/binding-rule", {"Namespace": "team"}),
        ("POST", "/v1/acl/login", {"Namespace": "team"}),
        ("POST", "/v1/query", {"Service": {"Service": "web", "Namespace": "team"}}),
    ],
)
async def test_other_namespace_is_refused(acl_api: AclApi, method: str, path: str, body: object) -> None:
    before = acl_api.state()
    response = await acl_api.as_root(method, path, body)
    assert (response.status, "Namespace" in response.text) == (400, True)
    assert acl_api.state() == before


@for_each(("method", "path", "body"), _requests("Namespace", "default") + _requests("Partition", "default"))
async def test_default_namespace_and_partition_are_accepted(
    acl_api: AclApi, method: str, path: str, body: object
) -> None:
    response = await acl_api.as_root(method, path, body)
    assert not re.search("Namespace|Partition", response.text if response.status != 200 else "")


@for_each(("query", "headers"), [("?ns={}", {}), ("?ns=&ns={}", {}), ("", {"X-Consul-Namespace": "{}"})])
async def test_transaction_accepts_only_the_default_namespace(
    consul: ConsulApi, query: str, headers: dict[str, str]
) -> None:
    for namespace, status in (("team", 400), ("default", 200), ("", 200)):
        body = [{"KV": {"Verb": "set", "Key": f"in/{namespace}"}}]
        fields = {name: value.format(namespace) for name, value in headers.items()}
        assert (await consul.ask("PUT", f"/v1/txn{query.format(namespace)}", body, fields)).status == status
    assert (await consul.get("/v1/kv/in/?keys")).json == ["in/", "in/default"]


async def test_transaction_with_another_namespace_changes_nothing(consul: ConsulApi) -> None:
    body = [{"KV": {"Verb": "set", "Key": "k"}}, {"KV": {"Verb": "set", "Key": "k", "Namespace": "team"}}]
    assert (await consul.put("/v1/txn", body)).status == 400
    assert (await consul.get("/v1/kv/k")).status == 404


@for_each("value", [None, "", "default"])
async def test_session_accepts_the_default_namespace_and_partition(consul: ConsulApi, value: object) -> None:
    assert await consul.session(Namespace=value, Partition=value)


@for_each("slash", ["%252F", "%2F", "/"])
async def test_builtin_policy_is_found_however_its_slash_is_escaped(acl_api: AclApi, slash: str) -> None:
    """Consul's Go client escapes the slash in a policy's name twice."""
    policy = await acl_api.as_root("GET", f"/v1/acl/policy/name/builtin{slash}global-read-only")
    assert (policy.status, policy.json["Name"]) == (200, "builtin/global-read-only")


async def test_token_with_a_name_is_accepted(acl_api: AclApi) -> None:
    assert (await acl_api.create("/v1/acl/token", Name="ci", Description="builds"))["Description"] == "builds"
