"""Requests with tokens that have random rules."""

import random
from typing import Any

from tests.compat.differential.programs import MANAGEMENT
from tests.compat.differential.steps import Step

__all__ = ["managed", "steps"]

NAMES = {
    "key": ("", "a", "a/", "a/b", "b", "A"),
    "node": ("", "n", "n1", "n2", "{node}"),
    "service": ("", "w", "web", "db", "consul"),
    "session": ("", "n1", "n2", "{node}"),
    "agent": ("", "{node}", "n1"),
    "event": ("", "e", "deploy", "other"),
    "query": ("", "q", "q1", "q2"),
}
WHOLES = ("acl", "keyring", "operator")
LEVELS = ("read", "read", "write", "write", "deny")
TOKENS = tuple(f"00000000-0000-4000-8000-00000000000{number}" for number in range(1, 4))
SHOWN = (*TOKENS, *TOKENS, *TOKENS, "", "anonymous", "00000000-0000-4000-8000-00000000dead")
KEYS = ("a", "a/b", "a/b/c", "b", "A")
NODES = ("n1", "n2", "{node}", "n3")
SERVICES = ("web", "db", "api", "consul")
QUERIES = ("{q1}", "{q2}", "q1", "q2")
SESSIONS = ("{s1}", "{s2}", "{s3}")
READS = (
    *(f"kv/{key}{how}" for key in (*KEYS, "") for how in ("", "?recurse", "?keys", "?keys&separator=/", "?raw")),
    "catalog/datacenters",
    "catalog/nodes",
    "catalog/services",
    *(f"catalog/{what}/{node}" for what in ("node", "node-services") for node in NODES),
    *(f"catalog/service/{service}" for service in SERVICES),
    *(f"health/{what}/{service}" for what in ("service", "checks") for service in SERVICES),
    *(f"health/node/{node}" for node in NODES),
    "health/state/any",
    "health/state/passing",
    "agent/members",
    "agent/services",
    "agent/checks",
    "agent/service/web1",
    "agent/service/none",
    *(f"agent/health/service/{what}" for what in ("id/web1", "id/none", "name/web", "name/db")),
    "session/list",
    *(f"session/info/{session}" for session in SESSIONS),
    *(f"session/node/{node}" for node in NODES),
    "query",
    *(f"query/{query}{how}" for query in QUERIES for how in ("", "/execute", "/explain")),
    "event/list",
    "event/list?name=deploy",
    "operator/raft/configuration",
    "operator/autopilot/configuration",
    "operator/autopilot/health",
    "coordinate/nodes",
    "coordinate/datacenters",
    *(f"coordinate/node/{node}" for node in NODES),
    "status/leader",
    "acl/tokens",
    "acl/policies",
    "acl/roles",
    "acl/token/self",
    f"acl/token/{TOKENS[0]}",
)
BARE = (
    "agent/self",
    "agent/host",
    "agent/metrics",
    "operator/keyring",
    "snapshot",
)
"""For these paths only the permission is compared, not the content."""


def steps(rng: random.Random, count: int) -> list[Step]:
    made = [managed(*step)._replace(only_names=True) for step in SETUP]
    for number, token in enumerate(TOKENS):
        policies = [{"Name": _policy(rng, f"p{number}{part}", made)} for part in "ab"[: rng.choice((1, 1, 2))]]
        body = {"AccessorID": token, "SecretID": token, "Policies": policies, **_identities(rng)}
        made.append(managed("PUT", "acl/token", body)._replace(only_names=True))
    return made + [_step(rng)._replace(headers=_shown(rng), only_names=True) for _ in range(count)]


def managed(method: str, path: str, body: Any = None, keep: str = "") -> Step:
    """Return a step with the management token."""
    return Step(method, path, body, keep, (("X-Consul-Token", MANAGEMENT),))


def _shown(rng: random.Random) -> tuple[tuple[str, str], ...]:
    return (("X-Consul-Token", rng.choice(SHOWN)),)


def _policy(rng: random.Random, name: str, made: list[Step]) -> str:
    rules: dict[str, Any] = {whole: rng.choice(LEVELS) for whole in WHOLES if rng.random() < 0.2}
    if rules.get("acl") == "write":  # in Consul this shows all prepared queries, too
        rules["acl"] = "read"
    for resource, names in NAMES.items():
        for part in (resource, f"{resource}_prefix"):
            if rng.random() < 0.5:
                of_part = rng.sample(names, rng.choice((1, 2, 3)))
                rules[part] = {name_in_rule: {"policy": _level(rng, resource)} for name_in_rule in of_part}
    made.append(managed("PUT", "acl/policy", {"Name": name, "Rules": rules})._replace(only_names=True))
    return name


def _level(rng: random.Random, resource: str) -> str:
    return rng.choice((*LEVELS, "list") if resource == "key" else LEVELS)


def _identities(rng: random.Random) -> dict[str, Any]:
    match rng.randrange(8):
        case 0:
            return {"ServiceIdentities": [{"ServiceName": rng.choice(("web", "db"))}]}
        case 1:
            return {"NodeIdentities": [{"NodeName": rng.choice(("n1", "n2")), "Datacenter": "dc1"}]}
        case _:
            return {}


def _step(rng: random.Random) -> Step:
    match rng.randrange(12):
        case 0 | 1 | 2 | 3 | 4 | 5:
            return Step("GET", rng.choice((*READS, *BARE)))
        case 6:
            return _change_of_key(rng)
        case 7:
            return _change_of_catalog(rng)
        case 8:
            return _change_of_agent(rng)
        case 9:
            if rng.random() < 0.2:
                return Step("PUT", "txn", [_removal(rng)])
            return Step("PUT", "txn", [_operation(rng) for _ in range(rng.choice((1, 1, 2, 3)))])
        case 10:
            return _change_of_session_or_query(rng)
        case _:
            return Step("PUT", f"event/fire/{rng.choice(('deploy', 'other'))}")


def _change_of_key(rng: random.Random) -> Step:
    key = rng.choice(KEYS)
    match rng.randrange(5):
        case 0 | 1:
            return Step("PUT", f"kv/{key}", b"new")
        case 2:
            return Step("PUT", f"kv/{key}?{rng.choice(('acquire', 'release'))}={rng.choice(SESSIONS)}", b"held")
        case 3:
            return Step("DELETE", f"kv/{key}")
        case _:
            return Step("DELETE", f"kv/{rng.choice((key, 'a/', ''))}?recurse")


def _change_of_catalog(rng: random.Random) -> Step:
    node, service = rng.choice(("n1", "n2", "n3")), rng.choice(SERVICES[:3])
    registered = {"Node": node, "Address": rng.choice(("192.0.2.1", "192.0.2.2"))}
    match rng.randrange(7):
        case 0:
            return Step("PUT", "catalog/register", registered)
        case 1 | 2:
            instance = {"ID": rng.choice(("web1", "db1", service)), "Service": service}
            return Step(
                "PUT", "catalog/register", registered | {"Service": instance, "SkipNodeUpdate": rng.random() < 0.5}
            )
        case 3:
            check = {"CheckID": rng.choice(("c1", "c2")), "Name": "c", "Status": "passing"}
            check |= rng.choice(({}, {"ServiceID": "web1"}, {"ServiceID": "db1"}))
            return Step("PUT", "catalog/register", registered | {"Check": check})
        case 4:
            return Step("PUT", "catalog/deregister", {"Node": node})
        case 5:
            return Step("PUT", "catalog/deregister", {"Node": node, "ServiceID": rng.choice(("web1", "db1"))})
        case _:
            return Step("PUT", "catalog/deregister", {"Node": node, "CheckID": rng.choice(("c1", "c2"))})


def _change_of_agent(rng: random.Random) -> Step:
    service, check = rng.choice(("web1", "db1", "none")), rng.choice(("ttl1", "ttl2", "none"))
    match rng.randrange(8):
        case 0 | 1:
            return Step("PUT", "agent/service/register", {"ID": service, "Name": rng.choice(SERVICES[:3])})
        case 2:
            return Step("PUT", f"agent/service/deregister/{service}")
        case 3:
            return Step("PUT", f"agent/service/maintenance/{service}?enable={rng.choice(('true', 'false'))}")
        case 4:
            body = {"CheckID": check, "Name": "c", "TTL": "1h", **rng.choice(({}, {"ServiceID": "web1"}))}
            body["ID"] = body.pop("CheckID")
            return Step("PUT", "agent/check/register", body)
        case 5:
            return Step("PUT", f"agent/check/deregister/{check}")
        case 6:
            return Step("PUT", f"agent/maintenance?enable={rng.choice(('true', 'false'))}")
        case _:
            return Step("PUT", f"agent/check/{rng.choice(('pass', 'warn', 'fail'))}/{check}")


def _change_of_session_or_query(rng: random.Random) -> Step:
    match rng.randrange(6):
        case 0:
            return Step("PUT", "session/create", {"Node": rng.choice(("n1", "n2")), "NodeChecks": []})
        case 1:
            return Step("PUT", "session/create", {})
        case 2:
            return Step("PUT", f"session/{rng.choice(('destroy', 'renew'))}/{rng.choice(SESSIONS)}")
        case 3:
            query = {"Name": rng.choice(("q1", "q2", "q3", "other")), "Service": {"Service": "web"}}
            return Step("POST", "query", query)
        case 4:
            query = {"Name": rng.choice(("q1", "q2", "other")), "Service": {"Service": "db"}}
            return Step("PUT", f"query/{rng.choice(QUERIES[:2])}", query)
        case _:
            return Step("DELETE", f"query/{rng.choice(QUERIES[:2])}")


def _operation(rng: random.Random) -> dict[str, Any]:
    node, service = rng.choice((("n1", "web"), ("n2", "db"), ("n3", "api")))
    verb = rng.choice(("set", "get"))
    match rng.randrange(6):
        case 0 | 1 | 2:
            verbs = ("set", "get", "get-tree", "delete", "delete-tree", "check-index", "lock")
            key = {"Verb": rng.choice(verbs), "Key": rng.choice(KEYS), "Value": "bmV3", "Index": 1}
            return {"KV": key | ({"Session": "{s1}"} if key["Verb"] == "lock" else {})}
        case 3:
            return {"Node": {"Verb": verb, "Node": {"Node": node, "Address": "192.0.2.3"}}}
        case 4:
            return {"Service": {"Verb": verb, "Node": node, "Service": {"ID": f"txn-{service}", "Service": service}}}
        case _:
            of_service = {"CheckID": "txn-s", "ServiceID": f"txn-{service}", "ServiceName": service}
            check = {"Node": node, "Name": "c", "Status": "passing"}
            return {"Check": {"Verb": verb, "Check": check | rng.choice(({"CheckID": "txn-n"}, of_service))}}


def _removal(rng: random.Random) -> dict[str, Any]:
    """Return a deletion, to be sent alone in its transaction."""
    (kind, operation), *_ = _operation(rng).items()
    return {kind: operation | {"Verb": "delete"}}


_CHECK = {"CheckID": "c1", "Name": "c", "Status": "passing"}
SETUP: tuple[tuple[Any, ...], ...] = (
    *(("PUT", f"kv/{key}", key.encode()) for key in KEYS),
    ("PUT", "catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Check": _CHECK}),
    ("PUT", "catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": {"ID": "web1", "Service": "web"}}),
    (
        "PUT",
        "catalog/register",
        {
            "Node": "n2",
            "Address": "192.0.2.2",
            "Service": {"ID": "db1", "Service": "db"},
            "Check": {"CheckID": "c2", "Name": "c", "Status": "passing", "ServiceID": "db1"},
        },
    ),
    ("PUT", "agent/service/register", {"ID": "web1", "Name": "web", "Check": {"CheckID": "ttl1", "TTL": "1h"}}),
    ("PUT", "agent/check/register", {"ID": "ttl2", "Name": "ttl2", "TTL": "1h"}),
    ("PUT", "session/create", {"Node": "n1", "NodeChecks": []}, "s1"),
    ("PUT", "session/create", {"Node": "n2", "NodeChecks": []}, "s2"),
    ("PUT", "session/create", {"NodeChecks": []}, "s3"),
    ("POST", "query", {"Name": "q1", "Service": {"Service": "web"}}, "q1"),
    ("POST", "query", {"Name": "q2", "Service": {"Service": "db"}}, "q2"),
)
