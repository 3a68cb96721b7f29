"""Requests for the agent's local services and checks, and for their entries in the catalog."""

import random
from typing import Any
from urllib.parse import quote

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

IDS = ("web", "web2", "a b", "a/b", "Web", "service:web", "service:web:2", "service:web2", "none")
SERVICE = {
    "Address": ("10.1.1.1", "host.example", "::1", "2001:DB8::1", " "),
    "Check": ({"TTL": "10m"}, {"TTL": "10m", "Status": "passing"}, {}),
    "Checks": (
        [{"TTL": "10m"}, {"TTL": "1h", "Status": "warning", "Notes": "n"}],
        [{"TTL": "10m", "CheckID": "c1", "Name": "c"}],
        [{"TTL": "10m", "CheckID": "c1"}, {"TTL": "1h", "CheckID": "c1"}],
    ),
    "EnableTagOverride": (True, False),
    "Meta": ({"env": "prod"}, {"env": "", "b-c_D": "1"}, {}),
    "Port": (80, 0, 65535, -1, 70000),
    "TaggedAddresses": ({"lan": {"Address": "10.2.2.2", "Port": 81}}, {"wan_ipv4": {"Address": "1.2.3.4"}}, {}),
    "Tags": (["a", "b"], ["b", "a"], ["A"], [], ["a", "a", ""], ["ü"]),
    "Weights": ({"Passing": 5, "Warning": 2}, {"Passing": 1}, {"Passing": 3, "Warning": 0}),
    "Token": ("t",),
    "enable_tag_override": (True,),
    "tagged_addresses": ({"lan": {"Address": "10.3.3.3", "Port": 0}},),
}
WRONG_SERVICE = {
    "Address": ("0.0.0.0", "::", "[::]"),
    "Check": (
        {"TTL": "0s"},
        {"TTL": "x"},
        {"TTL": "10m", "Status": "odd"},
        {"Name": "n"},
        {"TTL": "10m", "Interval": "1h"},
        {"TCP": "x"},
        {"TTL": "10m", "AliasService": "web"},
    ),
    "Checks": ([{}], [{"TTL": "10m"}, {"Notes": "x"}], [{"TTL": "10m", "ID": "c1"}]),
    "Meta": ({"": "x"}, {"a b": "x"}, {"consul-x": "y"}, {"a": "v" * 513}, {"k" * 129: ""}),
    "TaggedAddresses": (
        {"lan_ipv4": {"Address": "::1"}},
        {"lan_ipv6": {"Address": "1.1.1.1"}},
        {"wan": {"Address": "0.0.0.0", "Port": -5}},
    ),
    "Weights": ({"Passing": 0}, {"Passing": 70000}, {"Passing": 1, "Warning": -1}, {}),
    "Namespace": ("x",),
}
CHECK = {
    "Notes": ("n", ""),
    "ServiceID": ("web", "web2", ""),
    "service_id": ("web",),
    "Status": ("passing", "warning", "critical", ""),
    "Interval": ("", "0s"),
    "Timeout": ("1s",),
    "SuccessBeforePassing": (2,),
    "FailuresBeforeCritical": (3,),
    "DeregisterCriticalServiceAfter": ("2h",),
}
WRONG_CHECK = {
    "Name": ("",),
    "ID": ("",),
    "TTL": ("", "0s", "-5s", "x", "10", 1.5e11),
    "Status": ("odd", "Passing"),
    "ServiceID": ("none", "Web"),
    "Interval": ("1h", "x"),
    "AliasService": ("web",),
    "HTTP": ("x",),
    "CheckID": ("x",),
    "Header": ({"a": ["b"]}, {"a": "b"}),
    "OutputMaxSize": (-1, 10),
}
BODIES = (
    None,
    b"",
    b"null",
    b"{}",
    b"[]",
    b"{",
    b'{"Name": "web"} x',
    b'"x"',
    b"[1]",
    b'{"name": "web", "NAME": "db"}',
)
FILTERS = (
    "",
    'Service == "web"',
    'ID != "web"',
    'Tags contains "a"',
    '"a" in Tags',
    "Tags is empty",
    "Meta.env == prod",
    "Meta is not empty",
    "Port == 80",
    "Weights.Passing == 1",
    "EnableTagOverride == true",
    'Status == "passing"',
    "ServiceID == web and Status != critical",
    'CheckID matches "^service:"',
    "TaggedAddresses.lan.Port == 81",
    "odd",
    "Odd == 1",
    "Port == x",
)
REPORTS = (
    {"Status": "passing", "Output": "fine"},
    {"Status": "warning"},
    {"status": "critical", "output": "x" * 5000},
    {"Status": "odd"},
    {"Status": "Passing"},
    {"Output": "x"},
    {"Status": "passing", "Other": 1},
    {"Status": 1},
)
MAINTENANCE = (
    "?enable=true",
    "?enable=true&reason=why",
    "?enable=false",
    "?enable=1",
    "?enable=x",
    "?enable",
    "",
    "?enable=&reason=x",
)


def steps(rng: random.Random, count: int) -> list[Step]:
    return [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    name = quote(rng.choice(IDS), safe="/")
    match rng.randrange(20):
        case 0 | 1 | 2 | 3:
            replace = rng.choice(
                ("", "", "?replace-existing-checks", "?replace-existing-checks=true", "?replace-existing-checks=x")
            )
            given = {"Name": rng.choice(("web", "web", "db", "a b"))} | _maybe(rng, {"ID": IDS[:4]})
            return Step("PUT", f"agent/service/register{replace}", _document(rng, given, SERVICE, WRONG_SERVICE))
        case 4 | 5:
            given = {"Name": rng.choice(("c1", "c2")), "TTL": "10m"} | _maybe(rng, {"ID": ("c1", "service:web", "a/b")})
            return Step("PUT", "agent/check/register", _document(rng, given, CHECK, WRONG_CHECK))
        case 6:
            return Step("PUT", f"agent/{rng.choice(('service', 'check'))}/register", rng.choice(BODIES))
        case 7 | 8:
            check = rng.choice(("c1", "service:web", "service:web:1", "service:web:2", name))
            verb = rng.choice(("pass", "warn", "fail"))
            return Step("PUT", f"agent/check/{verb}/{check}{rng.choice(('', '?note=hello', '?note='))}")
        case 9:
            return Step(
                "PUT",
                f"agent/check/update/{rng.choice(('c1', 'service:web', name))}",
                rng.choice((*REPORTS, *BODIES)),
            )
        case 10:
            return Step("PUT", f"agent/{rng.choice(('service', 'check'))}/deregister/{rng.choice((name, 'c1', ''))}")
        case 11:
            return Step(
                "PUT",
                f"agent/{rng.choice((f'service/maintenance/{name}', 'maintenance'))}{rng.choice(MAINTENANCE)}",
            )
        case 12 | 13 | 14:
            wanted = quote(rng.choice(FILTERS))
            return Step("GET", f"agent/{rng.choice(('services', 'checks'))}{f'?filter={wanted}' if wanted else ''}")
        case 15:
            return Step("GET", rng.choice((f"agent/service/{name}", f"agent/service/{name}", "agent/self")))
        case 16 | 17:
            by = rng.choice((f"id/{name}", f"name/{name}", "name/web", "name/", "id/"))
            headers = (("Accept", "text/plain"),) if rng.random() < 0.1 else ()
            return Step(
                "GET",
                f"agent/health/service/{by}{rng.choice(('', '', '?format=text', '?format=x'))}",
                headers=headers,
                unordered=True,
            )
        case _:
            path = rng.choice(("catalog/node/{node}", "health/node/{node}", f"catalog/service/{name}"))
            return Step("GET", path, settles=True)


def _document(rng: random.Random, given: dict[str, Any], good: dict[str, Any], wrong: dict[str, Any]) -> Any:
    """Return a registration with at most one error, since a response reports only the first."""
    made = given | _maybe(rng, good)
    match rng.randrange(8):
        case 0 | 1:
            field = rng.choice(sorted(wrong))
            return made | {field: rng.choice(wrong[field])}
        case 2:
            return mutate(rng, made)
        case 3:
            return {name.lower(): value for name, value in made.items()}
    return made


def _maybe(rng: random.Random, fields: dict[str, Any]) -> dict[str, Any]:
    return {name: rng.choice(values) for name, values in fields.items() if rng.random() < 0.25}
