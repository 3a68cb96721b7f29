"""Logging in with a JSON Web Token (JWT).

An **auth method** says which tokens are accepted. Its **binding rules** then give policies, roles
and identities to whoever logs in:

    method    {"JWTValidationPubKeys": ["-----BEGIN PUBLIC KEY…"], "ClaimMappings": {"team": "team"}}
    rule      selector `value.team == web`, bind type `service`, bind name `${value.team}-api`
    token     {"team": "web", "exp": 1766400000}
    result    the identity of the service `web-api`

The configuration is that of Consul's type `jwt`, with static public keys or a URL from which the
leader fetches them (`key_sources.py`). A token with an audience (`aud`) is accepted only if
`BoundAudiences` names it. A token must expire (`exp`), so `ExpirationLeeway` and `NotBeforeLeeway`
have no effect.

This needs PyJWT, which is not installed with coordd: `pip install 'coordd[jwt]'`.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from math import isfinite
from typing import Any, NamedTuple

from coordd import limits
from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.access.key_sources import DISCOVERY_URL, SOURCE_SETTINGS, SigningKey, source_of
from coordd.errors import DeniedError, InvalidError
from coordd.expressions.filters import selects
from coordd.expressions.schema import Map, Shape, Strings, Text
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity
from coordd.messages.acl_query import BindingRuleInfo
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
_NAMES = {name.lower(): name for name in (*_LISTS, *_MAPS, *_STRINGS, *SOURCE_SETTINGS, *_LEEWAYS)}
"""The settings by their names in lower case: Ansible's module writes `JWTValidationPubkeys`."""
_DEFAULT_LEEWAY_S = 60.0
_NANOSECONDS = 10**9
_MAX_S = 10**6
"""A leeway above this number is in nanoseconds, as Consul's own clients write it."""

SELECTOR_SHAPE: Shape = {"value": Map(Text), "list": Map(Strings)}
"""For selectors such as `value.team == web and "admins" in list.groups`."""
_VARIABLE = re.compile(r"\$\{\s*value\.([A-Za-z0-9_]+)\s*\}")

_IDENTITY = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,254}[A-Za-z0-9])?")
_LINK = re.compile(r"[A-Za-z0-9_/-]{1,256}")


class Identity(NamedTuple):
    """The claims of whoever has logged in, under the names that the method's mappings give them."""

    value: Mapping[str, str]
    list: Mapping[str, tuple[str, ...]]
    absent_values: frozenset[str] = frozenset()
    """The names in `value` whose claims the token lacks."""
    absent_lists: frozenset[str] = frozenset()


class _Claims(dict[str, Any]):
    """Mapped claims for a selector. An absent claim is not `in` the map, as in Consul. It still
    compares as empty, so that `value.team != ""` does not match a token without a team."""

    def __init__(self, values: Mapping[str, Any], absent: frozenset[str]) -> None:
        super().__init__(values)
        self._absent = absent

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) and name not in self._absent


class UnknownKeyError(DeniedError):
    """No fetched key verifies a token's signature. Newer keys might."""


class Bound(NamedTuple):
    grants: Grants
    roles: tuple[str, ...]
    skipped: tuple[tuple[str, str], ...] = ()
    """The id and the error of each rule whose selector exceeds a limit."""


def preload_libraries() -> None:
    """Import PyJWT and the selector parser, if PyJWT is installed. On a leader's loop, the imports
    could outlast an election timeout, and the retried login would then stall the next leader too."""
    with suppress(Exception):  # a missing or broken library must fail only logins
        import_module("jwt")
        import_module("coordd.expressions.parser")


def check_config(text: str) -> dict[str, Any]:
    """Parse and validate an auth method's JSON configuration, and return it with canonical field names.
    Raises: InvalidError."""
    if len(text) > limits.AUTH_METHOD_CONFIG.size:
        raise InvalidError(f"Invalid Auth Method: {limits.AUTH_METHOD_CONFIG.too_large}")
    config: dict[str, Any] = {}
    for key, value in json.loads(text).items():
        name = _NAMES.get(key.lower(), "")
        if name in _LISTS and isinstance(value, str):
            value = [value]
        if name in config or not _is_valid_setting(name, value):
            known = ", ".join(_NAMES.values())
            raise InvalidError(f"Invalid Auth Method: {key[:64]!a} is unknown or of a wrong type; known are {known}")
        config[name] = value
    if source_of(config) is None and len(config["JWTValidationPubKeys"]) > limits.AUTH_METHOD_KEYS.size:
        raise InvalidError(f"Invalid Auth Method: more than {limits.AUTH_METHOD_KEYS.size} keys")
    if unknown := set(config.get("JWTSupportedAlgs") or ()) - set(_ASYMMETRIC):
        raise InvalidError(f"Invalid Auth Method: unsupported algorithms: {', '.join(sorted(unknown))}")
    return config


def has_source_settings(text: str) -> bool:
    """Return whether a JSON configuration has a setting for fetched keys, even an empty one.
    Servers below feature level 14 refuse all logins with such a method."""
    try:
        config = json.loads(text) if len(text) <= limits.AUTH_METHOD_CONFIG.size else None
    except (ValueError, RecursionError):  # the state machine refuses it
        return False
    return isinstance(config, dict) and any(_NAMES.get(key.lower()) in SOURCE_SETTINGS for key in config)


def _is_valid_setting(name: str, value: object) -> bool:
    if name in SOURCE_SETTINGS:
        return value is None or isinstance(value, str)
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


def check_length(bearer: str | bytes) -> None:
    """Raises: DeniedError if a login's token is too long."""
    if len(bearer) > limits.LOGIN_JWT.size:
        raise DeniedError(f"permission denied: the token is too long: {limits.LOGIN_JWT.too_large}")


def identity_of(config: Mapping[str, Any], bearer: str, fetched: Sequence[SigningKey] = ()) -> Identity:
    """Verify a login's token with the method's static keys, or else with the `fetched` ones, and
    return its mapped claims. Raises: DeniedError if the method does not accept the token, which may
    be an UnknownKeyError, or InvalidError if the token can't be checked."""
    try:
        import jwt
    except ImportError as error:
        raise InvalidError("PyJWT is missing on the servers: pip install 'coordd[jwt]' there") from error
    check_length(bearer)
    static = config.get("JWTValidationPubKeys")
    reason = ""
    for key in static or _candidates(config, bearer, fetched):
        try:
            claims = _decode(config, bearer, public_key(key) if static else key)
        except Exception as error:  # anyone may send a token, so any error is possible
            if not isinstance(error, jwt.InvalidSignatureError):
                reason = str(error) or type(error).__name__
            continue
        if not config.get("BoundAudiences") and claims.get("aud"):
            raise _refusal("the token is for an audience (aud), and the auth method names none in BoundAudiences")
        if config.get(DISCOVERY_URL) and claims.get("iss") != config[DISCOVERY_URL]:
            raise _refusal(f"the token's issuer (iss) is not the {DISCOVERY_URL}")
        return _mapped(config, claims)
    if reason or static:
        raise _refusal(reason or "no key fits")
    raise _refusal("no key of the identity provider verifies the signature", UnknownKeyError)


def _refusal(reason: str, kind: type[DeniedError] = DeniedError) -> DeniedError:
    return kind(f"permission denied: the login is refused: {reason[:200]}")


def _candidates(config: Mapping[str, Any], bearer: str, keys: Sequence[SigningKey]) -> list[Any]:
    """Return the public keys that match the token's algorithm, and its key id if it has one. Keys
    and URLs in the token's header (`jwk`, `jku`, `x5u`) are ignored. Raises: DeniedError."""
    import jwt

    try:
        header = jwt.get_unverified_header(bearer)
    except Exception as error:
        raise _refusal(str(error)) from error
    algorithm, key_id = header.get("alg"), header.get("kid")
    if algorithm not in (config.get("JWTSupportedAlgs") or _ASYMMETRIC):
        raise _refusal("the token's algorithm (alg) is not allowed")
    return [key.public_key for key in keys if algorithm in key.algorithms and (not key_id or key.id == key_id)]


def _decode(config: Mapping[str, Any], bearer: str, key: Any) -> dict[str, Any]:
    import jwt

    audiences = config.get("BoundAudiences") or None
    return jwt.decode(
        bearer,
        key,
        algorithms=config.get("JWTSupportedAlgs") or _ASYMMETRIC,
        audience=audiences,
        issuer=config.get("BoundIssuer") or None,
        leeway=_seconds(config[_LEEWAY]) or 0.0 if config.get(_LEEWAY) else _DEFAULT_LEEWAY_S,
        options={"require": ["exp"], "verify_aud": audiences is not None},
    )


def _mapped(config: Mapping[str, Any], claims: Mapping[str, Any]) -> Identity:
    """Map the claims to the names of the configuration. Missing ones are empty."""
    values = {name: _text(_claim(claims, claim)) for claim, name in (config.get("ClaimMappings") or {}).items()}
    lists = {}
    for claim, name in (config.get("ListClaimMappings") or {}).items():
        claimed = _claim(claims, claim)
        strings = map(_text, claimed if isinstance(claimed, list) else [claimed])
        lists[name] = tuple(text for text in strings if text)
    absent_values, absent_lists = (_absent_names(config.get(setting) or {}, claims) for setting in _MAPS)
    return Identity(values, lists, absent_values, absent_lists)


def _absent_names(mappings: Mapping[str, str], claims: Mapping[str, Any]) -> frozenset[str]:
    """Return the names for which the token has no claim. Several claims may map to one name."""
    present = {name for claim, name in mappings.items() if _claim(claims, claim) is not None}
    return frozenset(mappings.values()) - present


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
    to a value that is missing, or if its selector exceeds a limit."""
    lists = {name: list(values) for name, values in who.list.items()}
    document = {"value": _Claims(who.value, who.absent_values), "list": _Claims(lists, who.absent_lists)}
    policies, services, nodes, roles, skipped = [], [], [], [], []
    for rule in rules:
        try:
            if rule.selector and not selects(rule.selector, SELECTOR_SHAPE, document):
                continue
        except InvalidError as error:  # rules only grant, so this fails closed
            skipped.append((rule.id, error.text))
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
    grants = Grants(tuple(dict.fromkeys(policies)), tuple(services), tuple(nodes))
    return Bound(grants, tuple(dict.fromkeys(roles)), tuple(skipped))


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
