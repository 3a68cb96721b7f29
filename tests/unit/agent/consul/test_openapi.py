"""The OpenAPI document matches the real request and response bodies."""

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
from tests.unit.agent.consul.served import ConsulApi, Response

pytestmark = pytest.mark.slow

TRIED = [row for row in ENDPOINTS if (row.method, row.path) not in permission_matrix.NOT_TRIED]


@pytest.fixture
async def agents(real_io: None) -> AsyncIterator[Reused[ConsulApi]]:
    async with Reused(permission_matrix.served, ConsulApi.state) as reused:
        yield reused


async def answer(endpoint: Endpoint, agent: ConsulApi) -> Response:
    body = permission_matrix.BODIES.get((endpoint.method, endpoint.path), b"")
    return await agent.ask(endpoint.method, permission_matrix.target(endpoint), body, {"X-Consul-Token": "root"})


async def test_responses_match_their_declared_schemas(agents: Reused[ConsulApi]) -> None:
    declared = [row for row in TRIED if answer_type(row) is not None]
    assert len(declared) > 30
    for endpoint in declared:
        response = await answer(endpoint, await agents.get())
        assert response.status == 200, (endpoint.path, response)
        known = msgspec.convert(response.json, answer_type(endpoint))
        assert json.loads(msgspec.json.encode(known)) == response.json, f"{endpoint.path} answers more than it declares"


async def test_request_bodies_match_their_schemas(agents: Reused[ConsulApi], monkeypatch: pytest.MonkeyPatch) -> None:
    convert, shapes = consul_json.convert, list[Any]()

    def noted(given: Any, shape: Any, **options: Any) -> Any:
        shapes.append(shape)
        return convert(given, shape, **options)

    monkeypatch.setattr(consul_json, "convert", noted)
    for endpoint in TRIED:
        if endpoint.method != "GET":
            agent = await agents.get()
            shapes.clear()
            await answer(endpoint, agent)
            with_body = (endpoint.method, endpoint.path) in permission_matrix.BODIES
            assert shapes[:1] == [endpoint.takes] * (with_body or bool(shapes)), endpoint.path


async def test_openapi_document_has_unique_operation_ids_and_schemas(consul: ConsulApi) -> None:
    document = (await consul.get("/v1/openapi.json")).json
    assert document["openapi"].startswith("3.1")
    operations = {(method.upper(), path) for path, methods in document["paths"].items() for method in methods}
    assert operations == {(endpoint.method, endpoint.path.replace("*}", "}")) for endpoint in ENDPOINTS}
    key = document["paths"]["/v1/kv/{key}"]["get"]
    parameters = {parameter["name"]: parameter for parameter in key["parameters"]}
    assert {"key", "index", "raw", "dc"} <= parameters.keys()
    assert parameters["raw"]["schema"] == {}, "any value will do"
    assert re.search(parameters["max_stale"]["schema"]["pattern"], ""), "as if it were not given"
    unread = document["paths"]["/v1/coordinate/datacenters"]["get"]["parameters"]
    assert "index" not in {parameter["name"] for parameter in unread}
    assert "content" not in document["components"]["responses"]["Fault"], "an absent key has no text"
    ids = [operation["operationId"] for methods in document["paths"].values() for operation in methods.values()]
    assert len(set(ids)) == len(ids)
    content = {"schema": {"type": "array", "items": {"$ref": "#/components/schemas/HealthEntry"}}}
    health = document["paths"]["/v1/health/service/{service}"]["get"]
    assert health["operationId"] == "getHealthServiceByService"
    assert health["responses"]["200"]["content"] == {"application/json": content}
    assert document["components"]["schemas"]["Place"]["required"] == ["Vec", "Error", "Adjustment", "Height"]
    session = document["paths"]["/v1/session/create"]["put"]["requestBody"]["content"]["application/json"]["schema"]
    assert session["properties"]["LockDelay"]["type"] == ["string", "integer"]
    assert "$ref" not in str(session)
