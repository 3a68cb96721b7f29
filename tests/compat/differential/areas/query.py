"""Prepared queries and templates, and their execution."""

import random
from typing import Any

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

NAMES = ("q", "q", "Q", "q-web", "web", "", None)
PREFIXES = ("q-", "q-w", "", None)
"""Names of templates. coordd allows a template and a query of the same name, so these differ from `NAMES`."""
TEMPLATES = (
    {"Type": "name_prefix_match"},
    {"Type": "name_prefix_match", "Regexp": "^q-(.*?)(?:-(v.))?$"},
    {"Type": "name_prefix_match", "Regexp": "^q-(.*?)(?:-(v.))?$", "RemoveEmptyTags": True},
    {"Type": "name_prefix_match", "Regexp": "("},
    {"Type": "x"},
    {"Type": "", "Regexp": "x"},
)
STRINGS = (
    "${name.full}",
    "${name.prefix}",
    "${name.suffix}",
    "${match(1)}",
    "${match(2)}",
    "${match(9)}",
    "${node.x}",
    "${",
    "$x",
)
SERVICE: dict[str, tuple[Any, ...]] = {
    "Tags": (["v1"], ["!v1"], ["V1"], ["v1", "v2"], ["${match(2)}"], [""], ["!"], [], None),
    "OnlyPassing": (True, False),
    "IgnoreCheckIDs": (["c1"], ["C1"], ["none"], [], None),
    "Near": ("_agent", "_ip", "n1", "none", ""),
    "NodeMeta": ({"a": "1"}, {"a": "2"}, {"a": ""}, {"": "x"}, {}, None),
    "ServiceMeta": ({"b": "1"}, {"b": "2"}, {}, None),
    "Failover": ({"NearestN": 1}, {"NearestN": -1}, {"Datacenters": ["dc1", "dc2"]}, {"Datacenters": []}, {}, None),
    "Connect": (True, False),
}
TTLS = ("10s", "1m", "0s", "-1s", "x", "10", "", None)
ASKED = (
    "q",
    "Q",
    "q-web",
    "q-web-v1",
    "q-db-v2",
    "web",
    "none",
    "{q1}",
    "{q1}",
    "{q2}",
    "00000000-0000-0000-0000-000000000000",
)
PARAMETERS = (
    "",
    "",
    "?near=_agent",
    "?near=n1",
    "?near=none",
    "?limit=9",
    "?limit=0",
    "?limit=-1",
    "?limit=x",
    "?connect=true",
    "?connect=x",
    "?stale",
    "?consistent",
    "?index=1&wait=1ms",
)


def steps(rng: random.Random, count: int) -> list[Step]:
    made = [Step("PUT", "session/create", None, "s"), _register(rng, "n1"), _register(rng, "n2")]
    return made + [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    name = rng.choice(("q1", "q2"))
    match rng.randrange(14):
        case 0 | 1 | 2 | 3:
            return Step("POST", "query", _definition(rng), name)
        case 4:
            return Step("PUT", f"query/{rng.choice(ASKED)}", _definition(rng))
        case 5:
            return Step(rng.choice(("GET", "DELETE")), f"query/{rng.choice(ASKED)}")
        case 6:
            return Step("GET", "query")
        case 7 | 8:
            return Step("GET", f"query/{rng.choice(ASKED)}/explain{rng.choice(PARAMETERS)}")
        case 9:
            return _register(rng, rng.choice(("n1", "n2")))
        case 10 if rng.random() < 0.3:
            return Step("PUT", "session/destroy/{s}")
        case _:
            return Step("GET", f"query/{rng.choice(ASKED)}/execute{rng.choice(PARAMETERS)}")


def _definition(rng: random.Random) -> Any:
    template = rng.random() < 0.4
    service = {
        "Service": rng.choice(STRINGS if template else ("web", "web", "db", "consul", "none", "", "${name.full}"))
    }
    made = {"Name": rng.choice(NAMES), "Service": service | _some(rng, SERVICE)}
    if template:
        made["Name"] = rng.choice(PREFIXES)
        made["Template"] = rng.choice(TEMPLATES[:3] if rng.random() < 0.8 else TEMPLATES)
    made |= _some(rng, {"Session": ("{s}", "none", "", "00000000-0000-0000-0000-000000000000"), "Token": ("x", "")})
    if rng.random() < 0.3:
        made["DNS"] = {"TTL": rng.choice(TTLS)}
    return mutate(rng, made) if rng.random() < 0.1 else made


def _some(rng: random.Random, fields: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
    return {name: rng.choice(values) for name, values in fields.items() if rng.random() < 0.2}


def _register(rng: random.Random, node: str) -> Step:
    web = {
        "Service": "web",
        "Port": 80,
        "Tags": rng.choice((["v1"], ["v1", "v2"], [])),
        "Meta": {"b": rng.choice("12")},
    }
    statuses = [rng.choice(("passing", "passing", "warning", "critical")) for _ in range(2)]
    checks = [{"CheckID": "c1", "Status": statuses[0]}, {"CheckID": "web", "ServiceID": "web", "Status": statuses[1]}]
    meta = {"a": rng.choice("12")}
    return Step(
        "PUT",
        "catalog/register",
        {"Node": node, "Address": "10.0.0.1", "NodeMeta": meta, "Service": web, "Checks": checks},
    )
