"""Catalog registrations, and the lists of /v1/catalog and /v1/health."""

import random
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

LEFT_OUT = object()
NODES = ("n1", "n1", "N1", "n2", "n2", "n 3")
IDS = {"n1": "11111111-0000-0000-0000-000000000001", "n2": "11111111-0000-0000-0000-000000000002"}
SERVICES = ("web", "web", "Up", "db", "a.b")
TAGS = ("v1", "V1", "v2", "")
STATUSES = ("passing", "passing", "warning", "critical", "")
WORDS = {"a": "1", "b": "2"}, {"a": "1"}, {"a": "2"}, {"A": "1"}, {"a": ""}
SERVICE: Mapping[str, tuple[Any, ...]] = {
    "ID": (LEFT_OUT, LEFT_OUT, "web", "web-1", "db", ""),
    "Service": SERVICES,
    "Tags": (LEFT_OUT, ["v1"], ["v1", "v2"], ["V1"], ["v2", "v1", "v1"], [], None, [""]),
    "Address": (LEFT_OUT, "10.1.0.1", "::1", "web.example.com", "", "0.0.0.0", "::"),
    "Port": (LEFT_OUT, 80, 0),
    "Meta": (LEFT_OUT, *WORDS, None),
    "Weights": (
        LEFT_OUT,
        {"Passing": 5, "Warning": 2},
        {"Passing": 0},
        {"Passing": 3},
        {"Warning": 3},
        {},
        None,
        {"Passing": -1, "Warning": -1},
    ),
    "TaggedAddresses": (LEFT_OUT, {"lan": {"Address": "10.1.0.2", "Port": 81}}, {"wan": {"Address": "w"}}, {}, None),
    "EnableTagOverride": (LEFT_OUT, True, False),
}
CHECK: Mapping[str, tuple[Any, ...]] = {
    "Node": (*(LEFT_OUT,) * 9, "n2", ""),
    "CheckID": (LEFT_OUT, "c1", "c2", ""),
    "Name": (LEFT_OUT, "first", "c1", ""),
    "Status": (*STATUSES, LEFT_OUT),
    "ServiceID": (LEFT_OUT, LEFT_OUT, "web", "web-1", "WEB-1", "db", ""),
    "Output": (LEFT_OUT, "fine", ""),
    "Notes": (LEFT_OUT, "read this"),
    "Definition": (LEFT_OUT, {"TCP": "x:1", "Interval": "10s", "Timeout": "1s"}, {"HTTP": "http://x"}, {}),
}
NODE: Mapping[str, tuple[Any, ...]] = {
    "Node": (*NODES, *NODES, "", LEFT_OUT),
    "ID": (LEFT_OUT, LEFT_OUT, "", "no-uuid"),
    "Address": ("10.0.0.1", "10.0.0.1", "10.0.0.2", "host", LEFT_OUT, ""),
    "TaggedAddresses": (LEFT_OUT, LEFT_OUT, {"wan": "192.0.2.1"}, None),
    "NodeMeta": (LEFT_OUT, *WORDS, None),
    "SkipNodeUpdate": (LEFT_OUT, LEFT_OUT, LEFT_OUT, True, False),
    "Datacenter": (*(LEFT_OUT,) * 9, "dc1", "", "dc9"),
}
GONE: Mapping[str, tuple[Any, ...]] = {
    "Node": (*NODES, *NODES, "", LEFT_OUT),
    "ServiceID": (LEFT_OUT, LEFT_OUT, "web", "web-1", "WEB-1", "db", ""),
    "CheckID": (LEFT_OUT, LEFT_OUT, "c1", "C1", "c2", ""),
    "Datacenter": (*(LEFT_OUT,) * 9, "dc1", "", "dc9"),
}

NODE_FILTERS = ('Node == "n2"', 'Meta.a == "1"', '"a" in Meta', "Meta is empty", 'Address matches "^10"')
LISTS: Mapping[str, tuple[str, ...]] = {
    "catalog/nodes": NODE_FILTERS,
    "catalog/services": (),
    "catalog/service/{service}": (
        'ServiceMeta.a == "1"',
        '"v1" in ServiceTags',
        "ServicePort == 80",
        "ServiceTags is empty",
    ),
    "catalog/node/{node}": ('Service == "web"', '"v1" in Tags', "Port != 80", 'Meta.a == "1"'),
    "catalog/node-services/{node}": ('Service == "web"', '"v1" in Tags'),
    "health/node/{node}": ('Status == "passing"', 'ServiceID != ""', 'CheckID contains "c"'),
    "health/checks/{service}": ('Status == "passing"', 'Name == "first"'),
    "health/service/{service}": (
        'Checks.Status == "passing"',
        'Node.Meta.a == "1"',
        "Checks is empty",
        "Service.Port == 80",
    ),
    "health/state/{state}": ('Node == "n2"', "ServiceTags is empty"),
}
PARAMETERS = (
    "node-meta=a:1",
    "node-meta=a:2",
    "node-meta=b:2",
    "node-meta=a",
    "node-meta=",
    "tag=v1",
    "tag=V2",
    "tag=",
    "near=n1",
    "near=nowhere",
    "near=_agent",
    "passing",
    "passing=true",
    "passing=false",
    "passing=x",
    "stale",
    "consistent",
    "dc=dc1",
    "dc=dc9",
    "pretty",
)


def steps(rng: random.Random, count: int) -> list[Step]:
    return [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    match rng.randrange(10):
        case 0 | 1 | 2 | 3:
            return Step("PUT", "catalog/register", _registration(rng))
        case 4:
            return Step("PUT", "catalog/deregister", _deregistration(rng))
        case _:
            return Step("GET", _list(rng))


def _deregistration(rng: random.Random) -> Any:
    given = _document(rng, GONE)
    return mutate(rng, given) if given and rng.random() < 0.1 else given


def _registration(rng: random.Random) -> Any:
    given = _document(rng, NODE)
    if rng.random() < 0.3:
        given["ID"] = IDS.get(given.get("Node"), "")
    if rng.random() < 0.6:
        given["Service"] = _document(rng, SERVICE)
    if rng.random() < 0.3:
        given["Check"] = _document(rng, CHECK)
    if rng.random() < 0.3:
        given["Checks"] = [_document(rng, CHECK) for _ in range(rng.randrange(3))]
    changed = mutate(rng, given) if rng.random() < 0.15 else given
    return changed if "'Definition': None" not in str(changed) else given  # Consul 1.8 aborts the connection on that


def _document(rng: random.Random, fields: Mapping[str, tuple[Any, ...]]) -> dict[str, Any]:
    given = {name: rng.choice(values) for name, values in fields.items()}
    return {name: value for name, value in given.items() if value is not LEFT_OUT}


def _list(rng: random.Random) -> str:
    path = rng.choice(tuple(LISTS))
    parameters = rng.sample(PARAMETERS, rng.choice((0, 0, 1, 2, 3)))
    if LISTS[path] and rng.random() < 0.3:
        parameters.append(f"filter={quote(rng.choice(LISTS[path]))}")
    named = path.format(
        node=quote(rng.choice((*NODES, *IDS.values()))),
        service=rng.choice((*SERVICES, "WEB", "up", "none")),
        state=rng.choice((*STATUSES, "any", "any", "none")),
    )
    return f"{named}?{'&'.join(parameters)}".removesuffix("?")
