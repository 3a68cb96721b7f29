"""Every endpoint of the HTTP API, with odd paths, parameters and bodies: none meets a fault of the agent."""

import asyncio
import json
import random
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.internal_errors import INTERNAL_ERRORS
from tests.compat.differential.odd import VALUES, odd
from tests.support.odd import STRINGS
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.socket_loop import SocketLoop

ENDLESS = ("/v1/agent/monitor", "/v1/agent/metrics/stream")
"""They answer until the client goes."""
GENERAL = ("filter", "near", "node-meta", "dc", "pretty", "stale", "consistent", "cached", "index", "wait", "token")


def example_of(kind: Any, rng: random.Random, depth: int = 0) -> Any:
    """A JSON document of the form that the endpoint takes, as its OpenAPI schema tells."""
    (schema,), parts = msgspec.json.schema_components([kind], schema_hook=lambda _: {"type": "string"})

    def made(part: dict[str, Any], depth: int) -> Any:
        if "$ref" in part:
            part = parts[part["$ref"].rpartition("/")[2]]
        if "anyOf" in part:
            part = rng.choice(part["anyOf"])
            return made(part, depth)
        match part.get("type"):
            case "object" if depth < 5:
                fields = part.get("properties", {"x": part.get("additionalProperties") or {}})
                return {name: made(one, depth + 1) for name, one in fields.items() if rng.random() < 0.7}
            case "array" if depth < 5:
                return [made(part.get("items") or {}, depth + 1)]
            case "string":
                return rng.choice(["", "a", "n1", "web", "10s", "jwt", "passing", "(a", "{}", "127.0.0.1", "é" * 70])
            case "integer" | "number":
                return rng.choice([0, 1, 80, -1, 1 << 40])
            case "boolean":
                return rng.random() < 0.5
        return rng.choice(VALUES)

    return made(schema, depth)


def body_for(endpoint: Endpoint, rng: random.Random) -> bytes:
    if endpoint.takes is None or rng.random() < 0.2:
        return rng.choice([b"", b"x", b"\xff", b"null", b"[]", b"[" * 5000, b'{"a":' * 5000, b"1e999"])
    document = example_of(endpoint.takes, rng)
    return json.dumps(odd(rng, document) if rng.random() < 0.5 else document).encode()


@seed(7)
@settings(
    max_examples=8, deadline=None, suppress_health_check=list(HealthCheck), database=None, phases=[Phase.generate]
)
@given(rng=st.randoms(use_true_random=False), texts=st.lists(STRINGS, min_size=8, max_size=8))
def test_no_request_fails_an_agent(rng: random.Random, texts: list[str]) -> None:
    async def ask_all(served: Served) -> None:
        for endpoint in rng.sample(ENDPOINTS, len(ENDPOINTS)):
            if endpoint.path in ENDLESS:
                continue
            path = "".join(
                quote(rng.choice([*texts, "a", "web", "here"]), safe="") if number % 2 else part
                for number, part in enumerate(endpoint.path.replace("}", "{").split("{"))
            )
            names = [*(one.name for one in endpoint.parameters), *GENERAL]
            given = {name: rng.choice(texts) for name in rng.sample(names, min(len(names), 2))}
            given["wait"] = "1ms"
            target = f"{path}?{urlencode(given, errors='replace')}"
            before = INTERNAL_ERRORS.count
            async with asyncio.timeout(60):
                got = await served.ask(endpoint.method, target, body_for(endpoint, rng))
            assert INTERNAL_ERRORS.count == before, (endpoint.method, target[:300], got.text[:300])
        assert (await served.get("/v1/agent/self")).status == 200

    async def main() -> None:
        async with UnitCluster() as cluster:
            await ask_all(Served(cluster))

    with asyncio.Runner(loop_factory=SocketLoop) as runner:
        runner.run(main())
