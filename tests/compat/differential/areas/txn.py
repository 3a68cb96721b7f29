"""Transactions over keys, nodes, services and checks, with sessions that hold some of the keys."""

import random
from typing import Any

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

KV_VERBS = (
    *("set", "cas", "lock", "unlock", "get", "get-tree", "check-index", "check-session", "check-not-exists"),
    *("delete", "delete-tree", "delete-cas", "Set", ""),
)
VERBS = ("set", "set", "cas", "get", "get", "delete", "delete-cas", "GET", "")
KEYS = ("a", "a/b", "a/b/c", "b", "B", "a//b", "ü", "")
VALUES = ("", "MQ==", "dHdv", "/w==", "MQ", "no!", None)
INDEXES = ("{index}", "{index}", 0, 1)
SESSIONS = ("{s1}", "{s2}", "", "none", "00000000-0000-0000-0000-000000000000")
NODES = ("n1", "N1", "n2", "")
NODE_IDS = ("", "", "11111111-2222-3333-4444-555555555555", "x")
SERVICES = ("web", "Web", "db", "")
CHECKS = ("c1", "c2", "")
_NODE = {"Node": {"Verb": "set", "Node": {"Node": "n1", "Address": "10.0.0.1"}}}
_CHECK = {"Node": "n1", "CheckID": "c1"}
"""With `cas`, Consul reports success for a check whose node is missing, but writes nothing. This check's node exists."""
_MORE_OF_CHECK = {
    "Status": ("passing", "warning", "critical", ""),
    "Notes": ("n",),
    "Output": ("o",),
    "Definition": ({"TCP": "127.0.0.1:1", "Interval": "10s"}, {}),
    "ModifyIndex": INDEXES,
}


def steps(rng: random.Random, count: int) -> list[Step]:
    made = [Step("PUT", "session/create", {"Behavior": rng.choice(("release", "delete")), "LockDelay": "0s"}, "s1")]
    made.append(Step("PUT", "session/create", {"Name": "second", "LockDelay": "0s"}, "s2"))
    return made + [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    match rng.randrange(12):
        case 0:
            return Step("GET", rng.choice(("kv/?recurse", "catalog/nodes", "catalog/node/n1", "health/node/n1")))
        case 1:
            return Step("PUT", f"session/{rng.choice(('destroy', 'renew'))}/{{{rng.choice(('s1', 's2'))}}}")
        case 2:
            return Step("PUT", "txn", [_NODE, {"Check": {"Verb": "cas", "Check": _CHECK | _some(rng, _MORE_OF_CHECK)}}])
        case _:
            kinds = rng.choice(((_kv,), (_kv,), (_node, _service, _check), (_kv, _node, _service, _check)))
            body = [rng.choice(kinds)(rng) for _ in range(rng.choice((0, 1, 1, 1, 2, 2, 3, 5)))]
            path = f"txn{rng.choice(('', '', '', '?stale', '?consistent', '?index=1&wait=1ms'))}"
            return Step("PUT", path, mutate(rng, body) if rng.random() < 0.2 else body)


def _kv(rng: random.Random) -> Any:
    made = {"Verb": rng.choice(KV_VERBS), "Key": rng.choice(KEYS)}
    more = {"Value": VALUES, "Flags": (0, 7), "Index": INDEXES, "Session": SESSIONS}
    return {"KV": made | _some(rng, more)}


def _node(rng: random.Random) -> Any:
    more = {
        "ID": NODE_IDS,
        "Meta": ({"a": "b"}, {}),
        "TaggedAddresses": ({"lan": "10.0.0.3"},),
        "ModifyIndex": INDEXES,
    }
    node = {"Node": rng.choice(NODES), "Address": rng.choice(("10.0.0.1", "10.0.0.2"))}
    return {"Node": {"Verb": rng.choice(VERBS), "Node": node | _some(rng, more)}}


def _service(rng: random.Random) -> Any:
    more = {
        "ID": SERVICES,
        "Tags": (["x", "y"], [], None),
        "Port": (80, 0),
        "Address": ("10.0.0.4", "host", "0.0.0.0"),
        "Meta": ({"a": "b"},),
        "Weights": ({"Passing": 2, "Warning": 0}, {"Passing": 0}),
        "EnableTagOverride": (True,),
        "ModifyIndex": INDEXES,
    }
    service = {"Service": rng.choice(SERVICES)} | _some(rng, more)
    return {"Service": {"Verb": rng.choice(VERBS), "Node": rng.choice(NODES), "Service": service}}


def _check(rng: random.Random) -> Any:
    more = _MORE_OF_CHECK | {"Name": ("first", ""), "ServiceID": SERVICES, "ServiceName": SERVICES}
    check = {"Node": rng.choice(NODES), "CheckID": rng.choice(CHECKS)} | _some(rng, more)
    return {"Check": {"Verb": rng.choice([verb for verb in VERBS if verb != "cas"]), "Check": check}}


def _some(rng: random.Random, fields: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
    return {name: rng.choice(values) for name, values in fields.items() if rng.random() < 0.4}
