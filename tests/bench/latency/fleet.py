"""Generates a random catalog and a random tree of keys, as operations of Consul's `/v1/txn`.

The catalog has the proportions of `docs/sizing.md`: each node has five services and six checks. `web` runs on
every node, and the sizes of the other services follow Zipf's law.
"""

import base64
import random
import string
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, NamedTuple

WEB, KEY_PREFIX = "web", "config/"
CHECKS_PER_NODE = 6
_OTHER_SERVICES, _NODES_PER_RACK, _DIRECTORIES = 4, 30, 10
_CRITICAL_SHARE = 0.01

type Operation = dict[str, Any]


class Instance(NamedTuple):
    service: str
    tags: tuple[str, ...]
    status: str


class Node(NamedTuple):
    name: str
    address: str
    rack: str
    instances: tuple[Instance, ...]
    """The first one belongs to `web`."""


def _word(rng: random.Random) -> str:
    return "".join(rng.choices(string.ascii_lowercase, k=rng.randint(6, 14)))


def random_nodes(rng: random.Random, count: int) -> list[Node]:
    tags = [_word(rng) for _ in range(40)]
    tags_of = {_word(rng): tuple(rng.sample(tags, rng.randint(1, 3))) for _ in range(max(_OTHER_SERVICES, count // 2))}
    names, racks = list(tags_of), [_word(rng) for _ in range(1 + count // _NODES_PER_RACK)]
    weights = list(accumulate(1 / (rank + 10) for rank in range(len(names))))
    tags_of[WEB] = (_word(rng),)

    def node(number: int) -> Node:
        services = {WEB: None}
        while len(services) <= _OTHER_SERVICES:
            services[rng.choices(names, cum_weights=weights)[0]] = None
        instances = tuple(
            Instance(name, tags_of[name], "critical" if rng.random() < _CRITICAL_SHARE else "passing")
            for name in services
        )
        return Node(f"{_word(rng)}-{number}", f"10.{number >> 8}.{number & 255}.1", rng.choice(racks), instances)

    return list(map(node, range(count)))


def registration(node: Node, version: int = 0) -> Iterator[Operation]:
    """Yield the operations that register a node. Another `version` changes the node and all that is on it."""
    meta = {"version": str(version)}
    body = {"Node": node.name, "Address": node.address, "Meta": meta | {"rack": node.rack}}
    yield {"Node": {"Verb": "set", "Node": body}}

    def check(check_id: str, service_id: str, status: str) -> Operation:
        output = f"HTTP GET http://{node.address}/health: 200 OK, version {version}"
        fields = {"CheckID": check_id, "Name": check_id, "ServiceID": service_id, "Status": status, "Output": output}
        return {"Check": {"Verb": "set", "Check": {"Node": node.name, **fields}}}

    yield check("disk", "", "passing")
    for port, (name, tags, status) in enumerate(node.instances, 8000):
        service = {"ID": name, "Service": name, "Tags": tags, "Port": port, "Meta": meta}
        yield {"Service": {"Verb": "set", "Node": node.name, "Service": service}}
        yield check(f"service:{name}", name, status)


def random_pairs(rng: random.Random, count: int) -> list[dict[str, Any]]:
    """Return keys in the format of `kv export`, in ten directories that have about 100 keys per subdirectory."""
    directories = [_word(rng) for _ in range(_DIRECTORIES)]
    parents = [f"{KEY_PREFIX}{rng.choice(directories)}/{_word(rng)}/" for _ in range(1 + count // 100)]
    keys = sorted(f"{rng.choice(parents)}{_word(rng)}{number}" for number in range(count))
    return [
        {"key": key, "flags": 0, "value": base64.b64encode(rng.randbytes(rng.randint(8, 200))).decode()} for key in keys
    ]


def put(pair: dict[str, Any]) -> Operation:
    return {"KV": {"Verb": "set", "Key": pair["key"], "Value": pair["value"]}}
