"""Random auth methods, binding rules and JWTs, and the intended differences from Consul's answers.

A case is JSON: `{"config": {…}, "rules": [[selector, bind type, bind name], …], "logins": [[claims, suffix], …]}`.
The suffix is appended to the signed JWT. Rules that are the same in all cases show which claims were mapped.
"""

import json
import random
import re
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.identity_provider import Signer

Ask: TypeAlias = Callable[[str, str, Any], Awaitable[Any]]
"""Sends a request to a path below /v1/acl/. Returns the response, or None unless its status is 200."""
Case: TypeAlias = dict[str, Any]
Answers: TypeAlias = dict[str, Any] | None
"""Whether each rule was accepted, and the grants of each login. None stands for a refused method or login."""

RECORDED = Path(__file__).with_name("logins.jsonl")
UNEXPLAINED = "unexplained differences"

_SIGNER = Signer("key")
_ROLES = ("dev", "Guest", "team-", "team-dev")
_IN_ANOTHER_CASE = {"role dev": '"Dev"', "role team-dev": '"Dev"', "role Guest": '"guest"'}
_NAMES = ("a", "b", "c-d")
_KEYS = ("role", "role", "groups", "org", "a/b", "m~n", "0", "")
_INDEXES = ("0", "0", "0", "1", "1", "7", "-", "-1", "00", "+0")
_WORDS = ("dev", "dev", "guest", "guest", "Dev", "", "1", "true")
_SCALARS = (*_WORDS, *_WORDS, "a b", "é", "-x", "x/y", "dev\n", 0, 1, -1, 1.9, -0.5, 1e15, 2**53, True, False, None)
_PATTERNS = ("^dev$", "e", ".*", "^$", "(?i)^DEV", "^[0-9]+$")
_LOOSE_INDEX = re.compile(r"/(00|\+0|)(/|$)")
_PROBES = [
    ["", "service", "any"],
    *([f'"{name}" in value and value["{name}"] != ""', "service", f"value-{name}"] for name in _NAMES),
    *([f'list["{name}"] is not empty', "service", f"list-{name}"] for name in _NAMES),
]


def draw_case(rng: random.Random) -> Case:
    """Return a method whose mappings mostly fit its first JWT. The other JWTs are mutations of that one."""
    claims = {key: _draw_value(rng, 2) for key in rng.sample(_KEYS, 5)}
    config = {
        setting: {
            _draw_source(rng, claims, fitting): name
            for name in (rng.choices(_NAMES, k=2) if rng.random() < 0.1 else rng.sample(_NAMES, rng.randint(1, 3)))
        }
        for setting, fitting in (("ClaimMappings", ()), ("ListClaimMappings", (list,)))
    }
    rules = [[_draw_selector(rng, 2), "service", f"rule-{number}"] for number in range(6)]
    if rng.random() < 0.5:
        template = rng.choice(("${value.%s}", "team-${value.%s}", "${ value.%s }x")) % rng.choice(_NAMES)
        rules.append(["", rng.choice(("service", "node", "role", "role")), template])
    variants = [claims, *(_mutated(rng, claims) for _ in range(7))]
    logins = [[each, rng.choice(("", "", "\n", " \r\n"))] for each in variants]
    return {"config": config, "rules": rules, "logins": logins}


def _draw_value(rng: random.Random, depth: int) -> Any:
    kind = rng.random() if depth else 0
    if kind < 0.6:
        return rng.choice(_SCALARS)
    if kind < 0.85:
        return [_draw_value(rng, depth - 1 if rng.random() < 0.4 else 0) for _ in range(rng.randint(0, 3))]
    return {key: _draw_value(rng, depth - 1) for key in rng.sample(_KEYS, 2)}


def _mutated(rng: random.Random, value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _mutated(rng, part) for key, part in value.items() if rng.random() > 0.15}
    if rng.random() < 0.15:
        return _draw_value(rng, 1)
    if isinstance(value, list):
        return [_mutated(rng, part) for part in value if rng.random() > 0.15]
    return rng.choice(_SCALARS) if rng.random() < 0.4 else value


def _draw_source(rng: random.Random, claims: dict[str, Any], fitting: tuple[type, ...]) -> str:
    """Return a claim's name or a JSON pointer, which mostly ends at a single value or one of a `fitting` type."""
    value: Any = claims
    parts: list[str] = []
    while not parts or rng.random() < (0.95 if isinstance(value, dict | list) else 0.05):
        if parts and isinstance(value, fitting):
            break
        if isinstance(value, list):
            parts.append(rng.choice(_INDEXES))
            value = value[int(parts[-1])] if parts[-1].isdigit() and int(parts[-1]) < len(value) else None
        else:
            parts.append(rng.choice(list(value) if isinstance(value, dict) and rng.random() < 0.9 else _KEYS))
            value = value.get(parts[-1]) if isinstance(value, dict) else None
    if len(parts) == 1 and rng.random() < 0.6:
        return parts[0]
    return "".join("/" + part.replace("~", "~0").replace("/", "~1") for part in parts)


def _draw_selector(rng: random.Random, depth: int) -> str:
    if depth and (kind := rng.random()) < 0.35:
        left, right = _draw_selector(rng, depth - 1), _draw_selector(rng, depth - 1)
        return f"not ({left})" if kind < 0.15 else f"({left}) {rng.choice(('and', 'or'))} ({right})"
    name, word, no = rng.choice(_NAMES), json.dumps(rng.choice(_WORDS)), rng.choice(("", "not "))
    field = f".{name}" if name.isalpha() else f'["{name}"]'
    return rng.choice(
        (
            f"value{field} == {word}",
            f"value{field} != {word}",
            f"{word} {no}in value{field}",
            f"value{field} {no}matches `{rng.choice(_PATTERNS)}`",
            f"{word} {no}in list{field}",
            f"list{field} {no}contains {word}",
            f"list{field} is {no}empty",
            f'"{name}" {no}in {rng.choice(("value", "list"))}',
            f"{rng.choice(('value', 'list'))} is {no}empty",
        )
    )


async def create_roles(ask: Ask) -> None:
    for name in _ROLES:
        assert await ask("PUT", "role", {"Name": name})


async def answers(ask: Ask, case: Case) -> Answers:
    """Create the case's method and rules, log in with each JWT, and delete the method."""
    key = _SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    config = {"JWTValidationPubKeys": [key], "JWTSupportedAlgs": [_SIGNER.algorithm], **case["config"]}
    if not await ask("PUT", "auth-method", {"Name": "sso", "Type": "jwt", "Config": config}):
        return None
    accepted = []
    for selector, kind, name in (*case["rules"], *_PROBES):
        rule = {"AuthMethod": "sso", "Selector": selector, "BindType": kind, "BindName": name}
        accepted.append(int(bool(await ask("PUT", "binding-rule", rule))))
    logins = []
    for claims, suffix in case["logins"]:
        bearer = _SIGNER.token(None, iat=1, nbf=1, **claims) + suffix
        token = await ask("POST", "login", {"AuthMethod": "sso", "BearerToken": bearer})
        logins.append(token and _grants(token))
    assert await ask("DELETE", "auth-method/sso", None)
    return {"rules": accepted, "logins": logins}


def _grants(token: dict[str, Any]) -> list[str]:
    return sorted(
        [identity["ServiceName"] for identity in token.get("ServiceIdentities") or ()]
        + [f"node {identity['NodeName']}" for identity in token.get("NodeIdentities") or ()]
        + [f"role {link['Name']}" for link in token.get("Roles") or ()]
    )


def compare(case: Case, consul: Answers, coordd: Answers) -> Iterator[tuple[str, str]]:
    """Yield a verdict and the details for each login, or once if the methods or rules already differ."""
    about = f"{case['config']}\n  rules {case['rules']}"
    if consul is None or coordd is None or consul["rules"] != coordd["rules"]:
        yield "methods refused by both" if consul == coordd else UNEXPLAINED, f"{about}\n  {consul}\n  {coordd}"
        return
    for login, theirs, ours in zip(case["logins"], consul["logins"], coordd["logins"], strict=True):
        if theirs == ours:
            verdict = "logins refused by both" if ours is None else "logins with equal grants"
        elif theirs is None and _has_invalid_name(case, ours or []):
            verdict = "accepted: a claim that makes a name invalid does not refuse the login"
        elif theirs is None or not set(ours or ()) <= set(theirs):
            verdict = UNEXPLAINED  # otherwise coordd never grants more
        else:
            verdict = _reason_for_less(case, login[0], theirs, ours) or UNEXPLAINED
        yield verdict, f"{about}\n  login {login}\n  Consul {theirs}\n  coordd {ours}"


def _has_invalid_name(case: Case, ours: list[str]) -> bool:
    """Return whether the rule with a variable, which always matches, has bound no name that Consul accepts."""
    others = ("any", "rule-", "value-", "list-")
    named = [grant.rpartition(" ")[2] for grant in ours if not grant.startswith(others)]
    return "$" in case["rules"][-1][2] and all(name[0] in "-_" or name[-1] in "-_" for name in named)


def _reason_for_less(case: Case, claims: dict[str, Any], theirs: list[str], ours: list[str] | None) -> str:
    """Return why coordd grants less than Consul, or "" if that is not intended."""
    empty = [name for name in _NAMES if f"value-{name}" not in theirs]
    has_empty_variable = any(f"value.{name}" in rule[2] for name in empty for rule in case["rules"])
    if ours is None:
        if any(_LOOSE_INDEX.search(source) for mappings in case["config"].values() for source in mappings):
            return "accepted: an array index that RFC 6901 forbids refuses the login"
        return ""
    selectors = {name: selector for selector, _, name in case["rules"]}
    reason = ""
    for grant in sorted(set(theirs) - set(ours)):
        if grant not in selectors and has_empty_variable and grant in ("x", "node x", "role team-"):
            reason = "accepted: a name with an empty variable grants nothing"
        elif grant in _IN_ANOTHER_CASE and _IN_ANOTHER_CASE[grant] in json.dumps(claims):
            reason = "accepted: a role that exists only in another case grants nothing"
        elif any(_tests_for_content(selectors.get(grant, ""), name) for name in empty):
            reason = 'accepted: an absent claim satisfies neither `!= ""` nor a pattern that needs content'
        else:
            return ""
    return reason


def _tests_for_content(selector: str, name: str) -> bool:
    field = rf'value(\.{name}|\["{name}"\])'
    return re.search(rf'{field} ([!=]= ""|(not )?matches)|"" (not )?in {field}', selector) is not None
