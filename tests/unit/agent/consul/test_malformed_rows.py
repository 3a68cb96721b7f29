"""Malformed rows from an older version or an archive neither break a list's JSON schema nor inject fields."""

import json
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from coordd.messages.command import (
    CheckDefinition,
    CheckDetails,
    Command,
    CreateSession,
    LaterFields,
    Register,
    ServiceDefinition,
    ServiceDetails,
)
from coordd.server.rpc import validation
from coordd_agent.consul.openapi import answer_type
from coordd_agent.consul.routes import ENDPOINTS
from tests.unit.access import permission_matrix
from tests.unit.agent.consul.served import ConsulApi

LISTS = [
    endpoint
    for endpoint in ENDPOINTS
    if endpoint.method == "GET"
    and endpoint.path.startswith(("/v1/catalog", "/v1/health", "/v1/session"))
    and answer_type(endpoint) is not None
]
STRINGS = (
    "x",
    "5",
    "null",
    "[]",
    '{"a":1',
    '{},{"CheckID":"forged"}',
    '{"HTTP":5,"Header":{"a":"b"}}',
    '{"http":5}',
    '{"HTTP":"\\ud800"}',
    '{"Proxy":5}',
    '{"Proxy":{"Upstreams":[{"LocalBindPort":9223372036854775808}]}}',
    '{"proxy":{"Upstreams":5},"Connect":null}',
    '{"SocketPath":[],"Node":"forged","Weights":5}',
    '{"a":' + "[" * 3000 + "]" * 3000 + "}",
)


def malformed_commands() -> Iterator[Command]:
    for text in STRINGS:
        yield registered(CheckDetails("c", text), ServiceDetails("web", "", "web", text))
    for text in ("ms", "xms", "9" * 100 + "ms"):
        yield Register("n1", "10.0.0.1", checks=(CheckDefinition("c", "c", interval=text, timeout=text),))
    for delay in (1 << 53, -(1 << 53)):
        yield CreateSession("s1", "here", lock_delay_ms=delay, node_checks=())
    values: dict[str, Any] = {"region": 5, "zone": {"a": "b"}, "agent_version": ("x",), "unknown": True}
    for ports in (5, "a=1", {"a": "1"}, ("forged", "forged=0", "forged=99999", "=1"), ("a=1", "A=2", "b=" + "9" * 99)):
        yield Register(
            "n1",
            "10.0.0.1",
            services=(ServiceDefinition("web", "web"),),
            later_fields=(LaterFields("service", "web", values | {"ports": ports}), LaterFields("node", "", values)),
        )


def parse_int64(text: str) -> int:
    """Parse an integer, which must fit Go's int64."""
    assert -(1 << 63) <= int(text) < 1 << 63
    return int(text)


def registered(check: CheckDetails, service: ServiceDetails) -> Register:
    return Register(
        "n1",
        "10.0.0.1",
        services=(ServiceDefinition("web", "web"),),
        checks=(CheckDefinition("c", "c", service_id="web"),),
        service_details=(service,),
        check_details=(check,),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", list(malformed_commands()), ids=lambda command: str(msgspec.json.encode(command)[40:100])
)
async def test_malformed_row_breaks_no_list(
    consul: ConsulApi, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "require_readable", lambda command: None)  # older leaders accepted these rows
    state = consul.cluster.state
    state.done(command)
    for endpoint in LISTS:
        response = await consul.get(permission_matrix.target(endpoint))
        assert response.status in (200, 404), (endpoint.path, response)
        if response.status == 200:
            known = msgspec.convert(response.json, answer_type(endpoint))
            assert msgspec.to_builtins(known) == json.loads(response.body, parse_int=parse_int64), endpoint.path
            assert "forged" not in response.text


async def test_known_fields_of_a_malformed_definition_are_returned(consul: ConsulApi) -> None:
    text = '{"http": "http://x", "Interval": 10000000000, "Mine": {"a": 5}}'
    consul.cluster.state.done(registered(CheckDetails("c", text), ServiceDetails("web")))
    (check,) = (await consul.get("/v1/health/checks/web")).json
    assert check["Definition"] == {"HTTP": "http://x", "Interval": "10s"}
