"""Requests that create, read, update and delete policies, roles, tokens, auth methods and binding rules."""

import random
from typing import Any

from tests.compat.differential.areas.permissions import managed
from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

ANONYMOUS = "00000000-0000-0000-0000-000000000002"
MANAGEMENT_POLICY = "00000000-0000-0000-0000-000000000001"
UNKNOWN_ID = "11111111-2222-4333-8444-55555555555f"
TOKENS = tuple(f"aaaaaaaa-2222-4333-8444-55555555555{number}" for number in range(3))
ANY_TOKEN = (*TOKENS, *TOKENS, "{clone}", ANONYMOUS, UNKNOWN_ID, "self", "x", "")
"""All are lowercase: coordd ignores the case of ids and Consul does not, so their states would diverge."""
ANY_POLICY = ("{p1}", "{p1}", "{p2}", MANAGEMENT_POLICY, UNKNOWN_ID, "x", "")
ANY_ROLE = ("{r1}", "{r1}", "{r2}", UNKNOWN_ID, "x", "")
POLICY_NAMES = ("p1", "p1", "p2", "P1", "p-3_x", "global-management", "Global-Management", "a b", "ü", "x" * 129, "")
ROLE_NAMES = ("r1", "r1", "r2", "R1", "a b", "x" * 257, "")
RULES = (
    'key_prefix "a/" { policy = "write" }',
    'operator = "read"\nnode_prefix "" { policy = "read" }',
    '{"key": {"a": {"policy": "list"}}}',
    '{"service": {"web": {"policy": "write", "intentions": "read"}}}',
    'key "a" { policy = "read" }\nkey "a" { policy = "deny" }',
    'key "a" { policy = "all" }',
    'key "a" { }',
    'operator = "list"',
    'strange "a" { policy = "read" }',
    'acl = "write"',
    "key {",
    "x",
    "",
)
METHODS = ("m1", "m1", "M1", "a b", "")


def steps(rng: random.Random, count: int) -> list[Step]:
    first = (
        ("PUT", "acl/policy", {"Name": "p1", "Rules": RULES[0]}, "p1"),
        ("PUT", "acl/policy", {"Name": "p2"}, "p2"),
        ("PUT", "acl/role", {"Name": "r1", "Policies": [{"Name": "p1"}]}, "r1"),
        ("PUT", "acl/role", {"Name": "r2"}, "r2"),
        ("PUT", "acl/token", {"AccessorID": TOKENS[0], "Policies": [{"Name": "p1"}], "Roles": [{"Name": "r1"}]}),
    )
    return [managed(*request) for request in first] + [managed(*_step(rng)) for _ in range(count)]


def _step(rng: random.Random) -> tuple[Any, ...]:
    what, ids, document = rng.choice(
        (
            ("policy", ANY_POLICY, _policy),
            ("role", ANY_ROLE, _role),
            ("token", ANY_TOKEN, _token),
            ("token", ANY_TOKEN, _token),
        )
    )
    path = f"acl/{what}/{rng.choice(ids)}"
    match rng.randrange(8):
        case 0 | 1:
            return "PUT", f"acl/{what}", _sometimes_odd(rng, document(rng))
        case 2 | 3:
            return "PUT", path, _sometimes_odd(rng, document(rng))
        case 4:
            return "GET", rng.choice((path, path, f"{path}?expanded=false")) if what != "token" else path
        case 5:
            return "DELETE", path
        case 6:
            return _other(rng)
        case _:
            return "GET", rng.choice(LISTS)


LISTS = (
    "acl/policies",
    "acl/roles",
    "acl/roles?policy={p1}",
    "acl/tokens",
    "acl/tokens?policy={p1}",
    "acl/tokens?policy=x",
    "acl/tokens?role={r1}",
    "acl/tokens?authmethod=m1",
    *(f"acl/policy/name/{name}" for name in ("p1", "P1", "none", "global-management", "")),
    *(f"acl/role/name/{name}" for name in ("r1", "R1", "none", "")),
    "acl/auth-methods",
    "acl/auth-method/m1",
    "acl/binding-rules",
    f"acl/binding-rule/{UNKNOWN_ID}",
    "acl/replication",
)


def _other(rng: random.Random) -> tuple[Any, ...]:
    match rng.randrange(6):
        case 0 | 1 | 2:
            body = rng.choice(({}, {"Description": "a copy"}, None, {"AccessorID": TOKENS[2]}))
            return "PUT", f"acl/token/{rng.choice(ANY_TOKEN)}/clone", body, "clone"
        case 3:
            return "PUT", "acl/bootstrap"
        case 4:
            rule = {"AuthMethod": rng.choice(METHODS), "BindType": "service", "BindName": "web"}
            return "PUT", "acl/binding-rule", _sometimes_odd(rng, rule)
        case _:
            body = {"AuthMethod": rng.choice(METHODS), "BearerToken": rng.choice(("x", ""))}
            return "POST", rng.choice(("acl/login", "acl/logout")), body


def _sometimes_odd(rng: random.Random, document: Any) -> Any:
    return mutate(rng, document) if rng.random() < 0.25 else document


def _policy(rng: random.Random) -> dict[str, Any]:
    more = {
        "ID": (*ANY_POLICY, "", ""),
        "Description": ("", "about it"),
        "Rules": RULES,
        "Datacenters": (["dc1"], ["dc2"], ["dc1", "dc2"], [], None),
    }
    return {"Name": rng.choice(POLICY_NAMES)} | _some(rng, more)


def _role(rng: random.Random) -> dict[str, Any]:
    more = {"ID": (*ANY_ROLE, "", ""), "Description": ("", "about it")}
    return {"Name": rng.choice(ROLE_NAMES)} | _some(rng, more | _GRANTS)


def _token(rng: random.Random) -> dict[str, Any]:
    more = {
        "AccessorID": (*ANY_TOKEN, "", ""),
        "SecretID": (*TOKENS, UNKNOWN_ID, "x", ""),
        "Description": ("", "about it"),
        "Roles": ([{"Name": "r1"}], [{"ID": "{r1}"}], [{"Name": "R1"}, {"ID": "{r2}"}], [{"Name": "none"}], [{}], None),
        "Local": (True, False),
        "AuthMethod": ("m1", ""),
        "ExpirationTTL": ("1h", "1s", "25h", "-1h", "0s", 3600000000000),
        "ExpirationTime": ("2001-01-01T00:00:00Z", "soon"),
    }
    return _some(rng, more | _GRANTS)


def _some(rng: random.Random, fields: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
    return {name: rng.choice(values) for name, values in fields.items() if rng.random() < 0.25}


_GRANTS: dict[str, tuple[Any, ...]] = {
    "Policies": (
        [{"Name": "p1"}],
        [{"ID": "{p1}"}],
        [{"ID": "{p1}", "Name": "other"}, {"Name": "p2"}],
        [{"Name": "p1"}, {"Name": "p1"}],
        [{"Name": "P1"}],
        [{"Name": "global-management"}],
        [{"ID": MANAGEMENT_POLICY}],
        [{"Name": "none"}],
        [{"ID": UNKNOWN_ID}],
        [{}],
        [],
        None,
    ),
    "ServiceIdentities": (
        [{"ServiceName": "web"}],
        [{"ServiceName": "web", "Datacenters": ["dc1"]}, {"ServiceName": "web", "Datacenters": ["dc2"]}],
        [{"ServiceName": "web", "Datacenters": ["dc2"]}, {"ServiceName": "web"}],
        [{"ServiceName": "Web"}],
        [{"ServiceName": ""}],
        [{}],
    ),
    "NodeIdentities": (
        [{"NodeName": "n1", "Datacenter": "dc1"}],
        [{"NodeName": "n1", "Datacenter": "dc1"}, {"NodeName": "n1", "Datacenter": "dc1"}],
        [{"NodeName": "N1", "Datacenter": "dc1"}],
        [{"NodeName": "n1"}],
        [{"Datacenter": "dc1"}],
    ),
}
