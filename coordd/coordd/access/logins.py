"""Logging in with a JSON Web Token (JWT).

An **auth method** says which tokens are accepted. Its **binding rules** then give policies, roles
and identities to whoever logs in:

    method    {"JWTValidationPubKeys": ["-----BEGIN PUBLIC KEY…"], "ClaimMappings": {"team": "team"}}
    rule      selector `value.team == web`, bind type `service`, bind name `${value.team}-api`
    token     {"team": "web", "exp": 1766400000}
    result    the identity of the service `web-api`

The configuration is that of Consul's type `jwt`, with public keys: servers never fetch anything
from other hosts. A token with an audience (`aud`) is accepted only if `BoundAudiences` names it. A
token must have an end (`exp`), so `ExpirationLeeway` and `NotBeforeLeeway` have no effect.

This needs PyJWT, which is not installed with coordd: `pip install 'coordd[jwt]'`.
"""

import json
import re
from collections.abc import Iterable, Mapping
from math import isfinite
from typing import Any, NamedTuple

from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.errors import DeniedError, InvalidError
from coordd.expressions.filters import compile_expression
from coordd.expressions.schema import Map, Shape, Strings, Text
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity
from coordd.messages.acl_query import AuthMethodInfo, BindingRuleInfo
from coordd.messages.durations import parse_duration

KIND = "jwt"
_ASYMMETRIC = ("RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "EdDSA")
"""Only public-key algorithms are accepted. With a shared secret, any party that can verify a token
could also forge one."""
_LISTS = ("JWTValidationPubKeys", "BoundAudiences", "JWTSupportedAlgs")
_MAPS = ("ClaimMappings", "ListClaimMappings")
_STRINGS = ("BoundIssuer",)
_LEEWAY = "ClockSkewLeeway"
_LEEWAYS = (_LEEWAY, "ExpirationLeeway", "NotBeforeLeeway")
_NAMES = {name.lower(): name for name in (*_LISTS, *_MAPS, *_STRINGS, *_LEEWAYS)}
"""The settings by their names in lower case: Ansible's module writes `JWTValidationPubkeys`."""
_DEFAULT_LEEWAY_S = 60.0
_NANOSECONDS = 10**9
_MAX_S = 10**6
"""A leeway above this number is in nanoseconds, as Consul's own clients write it."""
_MAX_KEYS = 16
_MAX_TOKEN = 16 * 1024

SELECTOR_SHAPE: Shape = {"value": Map(Text), "list": Map(Strings)}
"""For selectors such as `value.team == web and "admins" in list.groups`."""
_VARIABLE = re.compile(r"\$\{\s*value\.([A-Za-z0-9_]+)\s*\}")

_IDENTITY = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,254}[A-Za-z0-9])?")
_LINK = re.compile(r"[A-Za-z0-9_/-]{1,256}")


class Identity(NamedTuple):
    """The claims of whoever has logged in, under the names that the method's mappings give them."""

    value: Mapping[str, str]
    list: Mapping[str, tuple[str, ...]]


class Bound(NamedTuple):
    grants: Grants
    roles: tuple[str, ...]


def check_config(text: str) -> dict[str, Any]:
    """Parse and validate an auth method's JSON configuration, and return it with canonical field names.
    Raises: InvalidError."""
    config: dict[str, Any] = {}
    for key, value in json.loads(text).items():
        name = _NAMES.get(key.lower(), "")
        if name in _LISTS and isinstance(value, str):
            value = [value]
        if name in config or not _is_valid_setting(name, value):
            known = ", ".join(_NAMES.values())
            raise InvalidError(f"Invalid Auth Method: {key[:64]!a} is unknown or of a wrong type; known are {known}")
        config[name] = value
    if not config.get("JWTValidationPubKeys"):
        raise InvalidError("Invalid Auth Method: JWTValidationPubKeys is needed: keys are given, not fetched")
    if len(config["JWTValidationPubKeys"]) > _MAX_KEYS:
        raise InvalidError(f"Invalid Auth Method: more than {_MAX_KEYS} keys")
    if unknown := set(config.get("JWTSupportedAlgs") or ()) - set(_ASYMMETRIC):
        raise InvalidError(f"Invalid Auth Method: unsupported algorithms: {', '.join(sorted(unknown))}")
    return config


def _is_valid_setting(name: str, value: object) -> bool:
    if name in _LISTS:
        return value is None or (isinstance(value, list) and all(isinstance(item, str) for item in value))
    if name in _MAPS:
        return value is None or (isinstance(value, dict) and all(isinstance(item, str) for item in value.values()))
    return isinstance(value, str) if name in _STRINGS else name in _LEEWAYS and _seconds(value) is not None


def _seconds(value: object) -> float | None:
    """Return a leeway such as `30s` or a number in seconds, at least 0, or None for anything else."""
    if isinstance(value, str):
        try:
            return max(0.0, parse_duration(value) / _NANOSECONDS)
        except ValueError:
            return None
    if not isinstance(value, int | float):
        return None
    return max(0.0, value / _NANOSECONDS if value > _MAX_S else value)


def public_key(text: str) -> Any:
    """Read a public key from PEM text, which may also be a certificate. Raises: ValueError."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    data = text.encode()
    return x509.load_pem_x509_certificate(data).public_key() if b"CERTIFICATE" in data else load_pem_public_key(data)


def identity_of(method: AuthMethodInfo, bearer: str) -> Identity:
    """Check the token of a login, and return its mapped claims. Raises: DeniedError if the method
    does not accept the token, InvalidError if it can't be checked."""
    try:
        import jwt
    except ImportError as error:
        raise InvalidError("PyJWT is missing on the servers: pip install 'coordd[jwt]' there") from error
    config = check_config(method.config)
    if len(bearer) > _MAX_TOKEN:
        raise DeniedError("permission denied: the token is too long")
    audiences = config.get("BoundAudiences") or None
    reason = "no key fits"
    for key in config["JWTValidationPubKeys"]:
        try:
            claims = jwt.decode(
                bearer,
                public_key(key),
                algorithms=config.get("JWTSupportedAlgs") or _ASYMMETRIC,
                audience=audiences,
                issuer=config.get("BoundIssuer") or None,
                leeway=_seconds(config[_LEEWAY]) or 0.0 if config.get(_LEEWAY) else _DEFAULT_LEEWAY_S,
                options={"require": ["exp"], "verify_aud": audiences is not None},
            )
        except Exception as error:  # anyone may send a token, so any error is possible
            if not isinstance(error, jwt.InvalidSignatureError):
                reason = str(error)
            continue
        if audiences is None and claims.get("aud"):
            reason = "the token is for an audience (aud), and the auth method names none in BoundAudiences"
            break
        return _mapped(config, claims)
    raise DeniedError(f"permission denied: the login is refused: {reason[:200]}")


def _mapped(config: Mapping[str, Any], claims: Mapping[str, Any]) -> Identity:
    """Map the claims to the names of the configuration. Missing ones are empty."""
    values = {name: _text(_claim(claims, claim)) for claim, name in (config.get("ClaimMappings") or {}).items()}
    lists = {}
    for claim, name in (config.get("ListClaimMappings") or {}).items():
        claimed = _claim(claims, claim)
        strings = map(_text, claimed if isinstance(claimed, list) else [claimed])
        lists[name] = tuple(text for text in strings if text)
    return Identity(values, lists)


def _claim(claims: Mapping[str, Any], name: str) -> object:
    """Return a claim. `/org/team` is the claim `team` inside `org`, as in a JSON pointer."""
    if not name.startswith("/"):
        return claims.get(name)
    value: Any = claims
    for part in name[1:].split("/"):
        key = part.replace("~1", "/").replace("~0", "~")
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _text(value: object) -> str:
    """Return a claim's value as text, or "" if it is not a single value. As in Consul, numbers are
    cut to whole ones."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return str(int(value)) if isfinite(value) else ""
    return str(value) if isinstance(value, str | int) else ""


def bound(rules: Iterable[BindingRuleInfo], who: Identity, datacenter: str) -> Bound:
    """Return what the binding rules give to this identity. A rule gives nothing if its name refers
    to a value that is missing. Raises: InvalidError."""
    document = {"value": dict(who.value), "list": {name: list(values) for name, values in who.list.items()}}
    policies, services, nodes, roles = [], [], [], []
    for rule in rules:
        if rule.selector and not compile_expression(rule.selector, SELECTOR_SHAPE)(document):
            continue
        name = _substitute(rule.bind_name, who.value)
        if not name or name == GLOBAL_MANAGEMENT:
            continue
        if rule.bind_type == "policy":
            policies.append(name)
        elif rule.bind_type == "role":
            roles.append(name)
        elif rule.bind_type == "service":
            services.append(ServiceIdentity(name.lower()))
        else:
            nodes.append(NodeIdentity(name.lower(), datacenter))
    return Bound(Grants(tuple(dict.fromkeys(policies)), tuple(services), tuple(nodes)), tuple(dict.fromkeys(roles)))


def is_satisfiable(bind_type: str, template: str, config: str) -> bool:
    """Return whether a binding rule can ever produce a valid name with this method's configuration."""
    mapped = (check_config(config).get("ClaimMappings") or {}).values()
    if not set(_VARIABLE.findall(template)) <= set(mapped):
        return False
    name = _VARIABLE.sub("x", template)
    return (_IDENTITY if bind_type in ("service", "node") else _LINK).fullmatch(name) is not None


def _substitute(template: str, values: Mapping[str, str]) -> str:
    """Substitute the variables in a name. Return "" if a value is missing or has characters that
    are invalid in a name, so that a claim can't inject a broader binding."""
    for name in _VARIABLE.findall(template):
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,128}", values.get(name, "")):
            return ""
    return _VARIABLE.sub(lambda match: values[match[1]], template)
