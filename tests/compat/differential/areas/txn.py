"""Transactions over keys, nodes, services and checks, with sessions that hold some of the keys."""

import random
from typing import Any

from tests.compat.differential.odd import odd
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
"""With `cas` Consul says that it has set a check whose node or service is missing, and sets nothing: here both are there."""
_MORE_OF_CHECK = {
    "Status": ("passing", "warning", "critical", ""),
    "Notes": ("n",),
    "Output": ("o",),
    "Definition": ({"TCP": "127.0.0.1:1", "Interval": "10s"}, {}),
    "ModifyIndex": INDEXES,
}


def steps(chance: random.Random, count: int) -> list[Step]:
    made = [Step("PUT", "session/create", {"Behavior": chance.choice(("release", "delete")), "LockDelay": "0s"}, "s1")]
    made.append(Step("PUT", "session/create", {"Name": "second", "LockDelay": "0s"}, "s2"))
    return made + [_step(chance) for _ in range(count)]


def _step(chance: random.Random) -> Step:
    match chance.randrange(12):
        case 0:
            return Step("GET", chance.choice(("kv/?recurse", "catalog/nodes", "catalog/node/n1", "health/node/n1")))
        case 1:
            return Step("PUT", f"session/{chance.choice(('destroy', 'renew'))}/{{{chance.choice(('s1', 's2'))}}}")
        case 2:
            return Step(
                "PUT", "txn", [_NODE, {"Check": {"Verb": "cas", "Check": _CHECK | _some(chance, _MORE_OF_CHECK)}}]
            )
        case _:
            kinds = chance.choice(((_kv,), (_kv,), (_node, _service, _check), (_kv, _node, _service, _check)))
            body = [chance.choice(kinds)(chance) for _ in range(chance.choice((0, 1, 1, 1, 2, 2, 3, 5)))]
            path = f"txn{chance.choice(('', '', '', '?stale', '?consistent', '?index=1&wait=1ms'))}"
            return Step("PUT", path, odd(chance, body) if chance.random() < 0.2 else body)


def _kv(chance: random.Random) -> Any:
    made = {"Verb": chance.choice(KV_VERBS), "Key": chance.choice(KEYS)}
    more = {"Value": VALUES, "Flags": (0, 7), "Index": INDEXES, "Session": SESSIONS}
    return {"KV": made | _some(chance, more)}


def _node(chance: random.Random) -> Any:
    more = {
        "ID": NODE_IDS,
        "Meta": ({"a": "b"}, {}),
        "TaggedAddresses": ({"lan": "10.0.0.3"},),
        "ModifyIndex": INDEXES,
    }
    node = {"Node": chance.choice(NODES), "Address": chance.choice(("10.0.0.1", "10.0.0.2"))}
    return {"Node": {"Verb": chance.choice(VERBS), "Node": node | _some(chance, more)}}


def _service(chance: random.Random) -> Any:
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
    service = {"Service": chance.choice(SERVICES)} | _some(chance, more)
    return {"Service": {"Verb": chance.choice(VERBS), "Node": chance.choice(NODES), "Service": service}}


def _check(chance: random.Random) -> Any:
    more = _MORE_OF_CHECK | {"Name": ("first", ""), "ServiceID": SERVICES, "ServiceName": SERVICES}
    check = {"Node": chance.choice(NODES), "CheckID": chance.choice(CHECKS)} | _some(chance, more)
    return {"Check": {"Verb": chance.choice([verb for verb in VERBS if verb != "cas"]), "Check": check}}


def _some(chance: random.Random, fields: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
    return {name: chance.choice(values) for name, values in fields.items() if chance.random() < 0.4}
