"""Rows that an earlier version or an archive has let in: each list stays valid JSON of the declared form, and nothing is forged."""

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
from tests.unit.agent.consul.served import Served

LISTS = [
    one
    for one in ENDPOINTS
    if one.method == "GET"
    and one.path.startswith(("/v1/catalog", "/v1/health", "/v1/session"))
    and answer_type(one) is not None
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


def odd() -> Iterator[Command]:
    for text in STRINGS:
        yield registered(CheckDetails("c", text), ServiceDetails("web", "", "web", text))
    for text in ("ms", "xms", "9" * 100 + "ms"):
        yield Register("n1", "10.0.0.1", checks=(CheckDefinition("c", "c", interval=text, timeout=text),))
    for delay in (1 << 53, -(1 << 53)):
        yield CreateSession("s1", "here", lock_delay_ms=delay, node_checks=())
    values: dict[str, Any] = {"region": 5, "zone": {"a": "b"}, "agent_version": ("x",), "unknown": True}
    yield Register(
        "n1",
        "10.0.0.1",
        services=(ServiceDefinition("web", "web"),),
        later_fields=(LaterFields("service", "web", values), LaterFields("node", "", values)),
    )


def number(text: str) -> int:
    """As programs in Go read it."""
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


@pytest.mark.parametrize("command", list(odd()), ids=lambda one: str(msgspec.json.encode(one)[40:100]))
async def test_one_odd_row_breaks_no_list(served: Served, command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "require_readable", lambda command: None)  # older leaders accepted these rows
    world = served.cluster.world
    world.done(command)
    for endpoint in LISTS:
        got = await served.get(permission_matrix.target(endpoint))
        assert got.status in (200, 404), (endpoint.path, got)
        if got.status == 200:
            known = msgspec.convert(got.json, answer_type(endpoint))
            assert msgspec.to_builtins(known) == json.loads(got.body, parse_int=number), endpoint.path
            assert "forged" not in got.text


async def test_what_is_known_of_an_odd_definition_is_shown(served: Served) -> None:
    text = '{"http": "http://x", "Interval": 10000000000, "Mine": {"a": 5}}'
    served.cluster.world.done(registered(CheckDetails("c", text), ServiceDetails("web")))
    (check,) = (await served.get("/v1/health/checks/web")).json
    assert check["Definition"] == {"HTTP": "http://x", "Interval": "10s"}
