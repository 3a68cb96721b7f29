"""The OpenAPI document tells what endpoints really take and answer."""

import json
import re
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.openapi import answer_type
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.services import consul_json
from tests.unit.access import permission_matrix
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import Got, Served

TRIED = [one for one in ENDPOINTS if (one.method, one.path) not in permission_matrix.NOT_TRIED]


@pytest.fixture
async def agents(real_io: None) -> AsyncIterator[Reused[Served]]:
    async with Reused(permission_matrix.served, Served.state) as reused:
        yield reused


async def answer(endpoint: Endpoint, made: Served) -> Got:
    body = permission_matrix.BODIES.get((endpoint.method, endpoint.path), b"")
    return await made.ask(endpoint.method, permission_matrix.target(endpoint), body, {"X-Consul-Token": "root"})


async def test_answers_have_the_form_that_is_declared(agents: Reused[Served]) -> None:
    declared = [one for one in TRIED if answer_type(one) is not None]
    assert len(declared) > 30
    for endpoint in declared:
        got = await answer(endpoint, await agents.get())
        assert got.status == 200, (endpoint.path, got)
        known = msgspec.convert(got.json, answer_type(endpoint))
        assert json.loads(msgspec.json.encode(known)) == got.json, f"{endpoint.path} answers more than it declares"


async def test_bodies_have_the_form_that_is_declared(agents: Reused[Served], monkeypatch: pytest.MonkeyPatch) -> None:
    convert, shapes = consul_json.convert, list[Any]()

    def noted(given: Any, shape: Any, **options: Any) -> Any:
        shapes.append(shape)
        return convert(given, shape, **options)

    monkeypatch.setattr(consul_json, "convert", noted)
    for endpoint in TRIED:
        if endpoint.method != "GET":
            made = await agents.get()
            shapes.clear()
            await answer(endpoint, made)
            with_body = (endpoint.method, endpoint.path) in permission_matrix.BODIES
            assert shapes[:1] == [endpoint.takes] * (with_body or bool(shapes)), endpoint.path


async def test_generators_find_names_and_schemas(served: Served) -> None:
    told = (await served.get("/v1/openapi.json")).json
    assert told["openapi"].startswith("3.1")
    operations = {(method.upper(), path) for path, methods in told["paths"].items() for method in methods}
    assert operations == {(endpoint.method, endpoint.path.replace("*}", "}")) for endpoint in ENDPOINTS}
    key = told["paths"]["/v1/kv/{key}"]["get"]
    parameters = {one["name"]: one for one in key["parameters"]}
    assert {"key", "index", "raw", "dc"} <= parameters.keys()
    assert parameters["raw"]["schema"] == {}, "any value will do"
    assert re.search(parameters["max_stale"]["schema"]["pattern"], ""), "as if it were not given"
    unread = told["paths"]["/v1/coordinate/datacenters"]["get"]["parameters"]
    assert "index" not in {one["name"] for one in unread}
    assert "content" not in told["components"]["responses"]["Fault"], "an absent key has no text"
    ids = [operation["operationId"] for methods in told["paths"].values() for operation in methods.values()]
    assert len(set(ids)) == len(ids)
    content = {"schema": {"type": "array", "items": {"$ref": "#/components/schemas/HealthEntry"}}}
    health = told["paths"]["/v1/health/service/{service}"]["get"]
    assert health["operationId"] == "getHealthServiceByService"
    assert health["responses"]["200"]["content"] == {"application/json": content}
    assert told["components"]["schemas"]["Place"]["required"] == ["Vec", "Error", "Adjustment", "Height"]
    session = told["paths"]["/v1/session/create"]["put"]["requestBody"]["content"]["application/json"]["schema"]
    assert session["properties"]["LockDelay"]["type"] == ["string", "integer"]
    assert "$ref" not in str(session)
