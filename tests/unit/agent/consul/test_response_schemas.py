"""Every response of Consul's API has a schema: in Go, one value of a wrong type fails the whole document.

`ConsulApi.ask` checks the responses of all tests against the schemas, and `test_openapi.py` calls each endpoint.
"""

from collections.abc import Iterator

import msgspec
import pytest
from msgspec import inspect

from coordd_agent.consul.openapi import answer_type, body_type
from coordd_agent.consul.routes import ENDPOINTS
from tests.unit.agent.consul.response_schemas import check_schema

OF_CONSUL = [
    row for row in ENDPOINTS if row.path.startswith("/v1/") and not row.path.startswith(("/v1/coordd/", "/v1/openapi"))
]
FREE_FORM = {"AclAuthMethod.Config", "EnvoyExtension.Arguments", "Proxy.Config", "Upstream.Config"}
"""Maps whose values have any type in Consul's Go client too."""


def untyped(kind: object, where: str) -> Iterator[str]:
    """Yield the places in a type that accept any value."""
    if isinstance(kind, inspect.AnyType | inspect.RawType | inspect.CustomType):
        yield where
    elif isinstance(kind, inspect.StructType | inspect.TypedDictType):
        for field in kind.fields:
            yield from untyped(field.type, f"{kind.cls.__name__}.{field.encode_name}")
    elif isinstance(kind, inspect.Type | tuple):
        for part in kind if isinstance(kind, tuple) else msgspec.structs.astuple(kind):
            yield from untyped(part, where)


def test_every_endpoint_declares_its_body() -> None:
    assert [f"{row.method} {row.path}" for row in OF_CONSUL if body_type(row) is None] == []


def test_schemas_have_no_untyped_parts() -> None:
    assert {place for row in OF_CONSUL for place in untyped(inspect.type_info(answer_type(row)), row.path)} == FREE_FORM


@pytest.mark.parametrize("fields", [{"Count": 1.283}, {"Count": 1.0}, {"Count": True}, {}, {"Count": 1, "Other": 1}])
def test_response_that_differs_from_its_schema_is_detected(fields: dict[str, object]) -> None:
    def check(fields: dict[str, object]) -> None:
        counters = [{"Name": "a", "Sum": 1.283, "Labels": {}, **fields}]
        body = {"Timestamp": "", "Gauges": [], "Points": [], "Counters": counters, "Samples": []}
        check_schema("GET", "/v1/agent/metrics", msgspec.json.encode(body))

    check({"Count": 1})
    with pytest.raises((msgspec.ValidationError, AssertionError)):
        check(fields)
