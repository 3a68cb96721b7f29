"""Checks responses against their endpoints' schemas, which nothing enforces at run time."""

from functools import cache
from typing import Any

import msgspec

from coordd_agent.consul.openapi import answer_type
from coordd_agent.consul.routes import ENDPOINTS

_BY_ROUTE = {(endpoint.method, endpoint.path): endpoint for endpoint in ENDPOINTS}


@cache
def _decoder(method: str, path: str) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(answer_type(_BY_ROUTE[method, path]) or Any)


def check_schema(method: str, path: str, body: bytes) -> None:
    """Fail if a JSON body has a field of the wrong type, lacks one, or has an undeclared one. `path` is a template."""
    declared = msgspec.json.encode(_decoder(method, path).decode(body))
    assert msgspec.json.decode(declared) == msgspec.json.decode(body), f"{method} {path} differs from its schema"
