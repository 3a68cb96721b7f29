"""Random request bodies for the endpoints of the HTTP API."""

import json
import random
from typing import Any

import msgspec

from coordd_agent.consul.endpoint import Endpoint
from tests.compat.differential.json_mutations import VALUES, mutate

ENDLESS = ("/v1/agent/monitor", "/v1/agent/metrics/stream")
"""These endpoints stream until the client disconnects."""


def example_of(kind: Any, rng: random.Random, depth: int = 0) -> Any:
    """Return a random JSON document that matches the OpenAPI schema of `kind`."""
    (schema,), parts = msgspec.json.schema_components([kind], schema_hook=lambda _: {"type": "string"})

    def generate(part: dict[str, Any], depth: int) -> Any:
        if "$ref" in part:
            part = parts[part["$ref"].rpartition("/")[2]]
        if "anyOf" in part:
            part = rng.choice(part["anyOf"])
            return generate(part, depth)
        match part.get("type"):
            case "object" if depth < 5:
                fields = part.get("properties", {"x": part.get("additionalProperties") or {}})
                return {name: generate(field, depth + 1) for name, field in fields.items() if rng.random() < 0.7}
            case "array" if depth < 5:
                return [generate(part.get("items") or {}, depth + 1)]
            case "string":
                return rng.choice(["", "a", "n1", "web", "10s", "jwt", "passing", "(a", "{}", "127.0.0.1", "é" * 70])
            case "integer" | "number":
                return rng.choice([0, 1, 80, -1, 1 << 40])
            case "boolean":
                return rng.random() < 0.5
        return rng.choice(VALUES)

    return generate(schema, depth)


def body_for(endpoint: Endpoint, rng: random.Random) -> bytes:
    if endpoint.takes is None or rng.random() < 0.2:
        return rng.choice([b"", b"x", b"\xff", b"null", b"[]", b"[" * 5000, b'{"a":' * 5000, b"1e999"])
    document = example_of(endpoint.takes, rng)
    return json.dumps(mutate(rng, document) if rng.random() < 0.5 else document).encode()
