"""Operations for `/v1/txn`."""

import base64
from typing import Any

from tests.unit.agent.consul.served import ConsulApi, Response

NODE = {"Node": "n1", "Address": "10.5.0.1", "Meta": {"a": "b"}}


def kv(verb: str, key: str, value: str = "", **given: object) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value.encode()).decode(), **given}}


def node(verb: str, **given: object) -> dict[str, Any]:
    return {"Node": {"Verb": verb, "Node": {**NODE, **given}}}


def service(verb: str, **given: object) -> dict[str, Any]:
    return {"Service": {"Verb": verb, "Node": "n1", "Service": {"ID": "s1", "Service": "web", **given}}}


async def txn(consul: ConsulApi, *operations: object) -> Response:
    return await consul.put("/v1/txn", operations)
