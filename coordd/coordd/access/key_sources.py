"""The URL from which an auth method gets its keys, and the results of fetching them (`jwks.py`)."""

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Self
from urllib.parse import urlsplit

from coordd.errors import CoorddError, InvalidError

JWKS_URL, DISCOVERY_URL = "JWKSURL", "OIDCDiscoveryURL"
_CA_SETTINGS = {JWKS_URL: "JWKSCACert", DISCOVERY_URL: "OIDCDiscoveryCACert"}
SOURCE_SETTINGS = (*_CA_SETTINGS, *_CA_SETTINGS.values())
FETCH_TIMEOUT_S = 5.0
_MAX_NAMED = 8
_URL = re.compile(r"(?i:https?)://[!-~]{1,2048}", re.ASCII)


class FetchError(CoorddError):
    """An identity provider's keys can't be fetched. Unauthenticated clients see the message, so it
    does not contain the URL."""


class KeySource(NamedTuple):
    setting: str
    """`JWKS_URL` or `DISCOVERY_URL`."""
    url: str
    ca_cert: str = ""


class SigningKey(NamedTuple):
    id: object
    """The `kid`, or None."""
    algorithms: tuple[str, ...]
    public_key: Any


class KeySet(tuple[SigningKey, ...]):
    """A provider's usable keys."""

    skipped: tuple[str, ...]
    """The name of each other entry, with the reason."""

    def __new__(cls, keys: Iterable[SigningKey] = (), skipped: Iterable[str] = ()) -> Self:
        key_set = super().__new__(cls, keys)
        key_set.skipped = tuple(skipped)
        return key_set

    def describe_skipped(self) -> str:
        more = len(self.skipped) - _MAX_NAMED
        return "; ".join(self.skipped[:_MAX_NAMED]) + (f"; and {more} more" if more > 0 else "")

    def describe_unusable(self) -> str:
        return f"the key set has no usable key: {self.describe_skipped() or 'it is empty'}"


class Url(NamedTuple):
    is_https: bool
    host: str
    port: int
    authority: str
    target: str
    """The path and query."""

    @property
    def origin(self) -> tuple[bool, str, int]:
        return self.is_https, self.host, self.port


def parse_url(text: str) -> Url | None:
    """Return the parts of an HTTP or HTTPS URL, or None if it is invalid or has credentials."""
    if not _URL.fullmatch(text):
        return None
    try:
        parts = urlsplit(text)
        host, port = parts.hostname or "", parts.port
        host.encode("idna")  # checks the lengths of the labels
    except ValueError:
        return None
    if not host or port == 0 or "@" in parts.netloc:
        return None
    is_https = parts.scheme == "https"
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return Url(is_https, host, port or (443 if is_https else 80), parts.netloc, target)


def source_of(config: Mapping[str, Any]) -> KeySource | None:
    """Return the source in an auth method's parsed configuration, or None if it has static keys.
    Raises: InvalidError."""
    if sum(bool(config.get(name)) for name in ("JWTValidationPubKeys", *_CA_SETTINGS)) != 1:
        raise InvalidError(
            f"Invalid Auth Method: exactly one of 'JWTValidationPubKeys', '{JWKS_URL}', or '{DISCOVERY_URL}' must be set"
        )
    source = None
    for setting, ca_setting in _CA_SETTINGS.items():
        text, ca_cert = config.get(setting), config.get(ca_setting) or ""
        if not text:
            if ca_cert:
                raise InvalidError(f"Invalid Auth Method: '{ca_setting}' should not be set unless '{setting}' is set")
        elif parse_url(text) is None:
            raise InvalidError(f"Invalid Auth Method: '{setting}' must be an http or https URL without credentials")
        else:
            source = KeySource(setting, text, ca_cert)
    return source
