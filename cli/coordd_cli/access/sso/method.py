"""Builds the auth method of `coordctl acl sso setup`, from its options and the stored method. No I/O."""

import json
import re
from typing import Any, NamedTuple

from coordd.access import sso
from coordd.access.claims import LIST_MAPPINGS
from coordd.access.key_sources import DISCOVERY_URL, JWKS_URL
from coordd.access.logins import KIND, check_config
from coordd.access.sso import GROUPS
from coordd.errors import ConfigError
from coordd.messages.acl import AclSetMethod
from coordd.messages.acl_query import AuthMethodInfo

_MINUTE_MS, _HOUR_MS = 60_000, 3_600_000
_DEFAULT_TTL_MS, _MAX_TTL_MS = 8 * _HOUR_MS, 24 * _HOUR_MS
_DISCOVERY_CA, _JWKS_CA = "OIDCDiscoveryCACert", "JWKSCACert"
_OTHER_KEY_SOURCES = (JWKS_URL, _JWKS_CA, "JWTValidationPubKeys", "BoundIssuer")
_SCOPE = re.compile(r"[!#-\[\]-~]+")
"""RFC 6749, 3.3."""


class MethodChange(NamedTuple):
    """The options of `setup`. None keeps a setting, and an empty value restores its default."""

    issuer: str | None = None
    client_id: str | None = None
    ttl_ms: int | None = None
    name_claim: str | None = None
    groups_claim: str | None = None
    scopes: list[str] | None = None
    ca_cert: str | None = None


def is_browser_login(method: AuthMethodInfo) -> bool:
    return any(name.lower() == sso.CLIENT_ID.lower() and value for name, value in json.loads(method.config).items())


def issuer_of(config: dict[str, Any]) -> str:
    return str(config.get(DISCOVERY_URL) or config.get("BoundIssuer") or "")


def has_ca(config: dict[str, Any]) -> bool:
    return bool(config.get(_DISCOVERY_CA) or config.get(_JWKS_CA))


def groups_claim_of(config: dict[str, Any]) -> str:
    return next((claim for claim, name in (config.get(LIST_MAPPINGS) or {}).items() if name == GROUPS), "")


def validate(change: MethodChange) -> None:
    """Raise ConfigError for an option that is invalid whatever the cluster has stored."""
    if change.issuer is not None and (not sso.is_secure(change.issuer) or {"?", "#"} & set(change.issuer)):
        raise ConfigError("invalid issuer: expected an https URL without a query, such as https://id.example.com")
    if change.client_id is not None and not (change.client_id.strip() and change.client_id.isprintable()):
        raise ConfigError(f"invalid --client-id {change.client_id!r}: expected the client's id at the provider")
    if change.ttl_ms is not None and not _MINUTE_MS <= change.ttl_ms <= _MAX_TTL_MS:
        raise ConfigError(f"--ttl of {change.ttl_ms / 1000:g}s is out of range: expected 1m to 24h")
    for scope in change.scopes or ():
        if not _SCOPE.fullmatch(scope):
            raise ConfigError(f"invalid --scope {scope!r}: expected ASCII without quotes and backslashes")


def changed_method(old: AuthMethodInfo | None, change: MethodChange) -> AclSetMethod:
    """Return the method with everything that `change` does not name kept. Raises: ConfigError, InvalidError."""
    if old is None and not (change.issuer and change.client_id):
        raise ConfigError("the first setup needs the provider: coordctl acl sso setup ISSUER --client-id ID")
    config = _with_issuer(check_config(old.config) if old else {}, change)
    named = {
        sso.CLIENT_ID: change.client_id,
        sso.NAME_CLAIM: change.name_claim,
        sso.SCOPES: change.scopes,
        _JWKS_CA if config.get(JWKS_URL) else _DISCOVERY_CA: change.ca_cert,
    }
    for setting, value in named.items():
        if value:
            config[setting] = value
        elif value is not None:
            config.pop(setting, None)
    if old is None or change.groups_claim is not None:
        config[LIST_MAPPINGS] = _with_groups_claim(config.get(LIST_MAPPINGS) or {}, change.groups_claim or GROUPS)
    text = json.dumps(config, ensure_ascii=False, sort_keys=True)
    ttl_ms = change.ttl_ms or (old.max_ttl_ms if old else _DEFAULT_TTL_MS)
    sso.options_of(sso.METHOD, ttl_ms, check_config(text))
    if old is None:
        return AclSetMethod(sso.METHOD, KIND, max_ttl_ms=ttl_ms, config=text)
    return AclSetMethod(sso.METHOD, old.kind, old.description, old.display_name, ttl_ms, old.locality, text)


def _with_issuer(config: dict[str, Any], change: MethodChange) -> dict[str, Any]:
    """Return the configuration for the named issuer. Neither the keys nor the CA of a former one may vouch for it."""
    if change.issuer in (None, issuer_of(config)):
        return config
    if has_ca(config) and change.ca_cert is None:
        raise ConfigError(
            f"the stored CA is for {issuer_of(config)}: name the CA of {change.issuer} with --ca-file FILE, "
            "or trust the system's CAs with --ca-file ''"
        )
    kept = {setting: value for setting, value in config.items() if setting not in _OTHER_KEY_SOURCES}
    return kept | {DISCOVERY_URL: change.issuer}


def _with_groups_claim(mappings: dict[str, str], claim: str) -> dict[str, str]:
    if mappings.get(claim, GROUPS) != GROUPS:
        raise ConfigError(f"{LIST_MAPPINGS} already maps the claim {claim!r} to {mappings[claim]!r}, for other rules")
    return {other: name for other, name in mappings.items() if name != GROUPS} | {claim: GROUPS}
