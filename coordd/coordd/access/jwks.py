"""Download an identity provider's signing keys: a JSON Web Key Set (JWKS, RFC 7517).

    keys = fetch_keys(KeySource(JWKS_URL, "https://nomad.example:4646/.well-known/jwks.json"))

`fetch_keys` blocks, so servers call it on a thread. It requests only the configured URL, the
`jwks_uri` of that URL's discovery document, and redirects within the origin of either. It uses no
proxy, and sends no credentials. `urllib` and PyJWT's client would follow any redirect, use the
environment's proxy, and limit only the time of each read.
"""

import http.client
import io
import json
import socket
import ssl
import time
from typing import Any, cast
from urllib.parse import urljoin

from coordd import limits
from coordd.access.key_sources import (
    DISCOVERY_URL,
    FETCH_TIMEOUT_S,
    FetchError,
    KeySet,
    KeySource,
    SigningKey,
    Url,
    parse_url,
)
from coordd.access.trusted_cas import load_trusted_cas

MAX_REDIRECTS = 3
_MIN_RSA_BITS = 2048
_PRIVATE_PARAMETERS = frozenset(("d", "p", "q", "dp", "dq", "qi", "oth"))
"""Anybody may be able to sign with a key that is published with one of these (RFC 7518, 6.3.2)."""
_SIGNING_USES = ("sig", "jwt-svid")
"""The second is that of SPIFFE bundles."""
_REDIRECTS = frozenset((301, 302, 303, 307, 308))
_ALGORITHMS = {
    ("RSA", None): ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    ("EC", "P-256"): ("ES256",),
    ("EC", "P-384"): ("ES384",),
    ("EC", "P-521"): ("ES512",),
    ("OKP", "Ed25519"): ("EdDSA",),
    ("OKP", "Ed448"): ("EdDSA",),
}
"""The algorithms for each key type and curve. Shared secrets (`oct`) have none."""


def fetch_keys(source: KeySource, timeout_s: float = FETCH_TIMEOUT_S) -> KeySet:
    """Return the provider's usable keys. The timeout covers all requests together, but can't
    interrupt a name lookup. Raises: FetchError."""
    deadline = time.monotonic() + timeout_s
    try:
        url = source.url
        if source.setting == DISCOVERY_URL:
            discovery_url = f"{url.removesuffix('/')}/.well-known/openid-configuration"
            url = _jwks_uri(_get_json(discovery_url, source.ca_cert, deadline), issuer=url)
        return parse_keys(_get_json(url, source.ca_cert, deadline))
    except TimeoutError as error:
        raise FetchError(f"no complete response within {timeout_s:g} s") from error
    except ssl.SSLCertVerificationError as error:
        cause = error.verify_message.partition(",")[0]  # after a mismatch, the rest names the host
        raise FetchError(f"TLS certificate verification failed: {cause}") from error
    except OSError as error:
        raise FetchError(f"connection failed: {error.strerror or error}") from error
    except (http.client.HTTPException, ValueError) as error:  # the message may quote the response
        raise FetchError("invalid HTTP response") from error


def parse_keys(document: dict[str, Any]) -> KeySet:
    """Return the public signing keys of a JWKS, and skip its other entries. Raises: FetchError."""
    entries = document.get("keys")
    if not isinstance(entries, list):
        raise FetchError('the response is not a JWKS: it has no list "keys"')
    if len(entries) > limits.JWKS_KEYS.size:
        raise FetchError(f"the JWKS has {len(entries)} keys; the limit is {limits.JWKS_KEYS.size}")
    keys, skipped = [], []
    for number, entry in enumerate(entries):
        members = entry.items() if isinstance(entry, dict) else ()
        jwk = {name: value for name, value in members if value not in (None, "", [])}  # serializers add empty ones
        try:
            keys.append(_signing_key(jwk))
        except ValueError as error:
            key_id = jwk.get("kid")
            skipped.append(f"key {ascii(key_id[:64]) if isinstance(key_id, str) else f'#{number + 1}'}: {error}")
    return KeySet(keys, skipped)


def _signing_key(jwk: dict[str, Any]) -> SigningKey:
    """Raises: ValueError with the reason why the key is unusable, which does not quote the key."""
    import jwt

    supported = next((names for kind, names in _ALGORITHMS.items() if kind == (jwk.get("kty"), jwk.get("crv"))), ())
    if not supported:
        raise ValueError("unsupported type (kty) or curve (crv)")
    if not (algorithms := tuple(name for name in supported if jwk.get("alg", name) == name)):
        raise ValueError("unsupported algorithm (alg)")
    operations = jwk.get("key_ops", ["verify"])
    if jwk.get("use", "sig") not in _SIGNING_USES or not isinstance(operations, list) or "verify" not in operations:
        raise ValueError("not for signatures (use, key_ops)")
    if not _PRIVATE_PARAMETERS.isdisjoint(jwk):
        raise ValueError("private parameters are published")
    try:
        key = jwt.PyJWK(jwk, algorithms[0]).key
    except (jwt.PyJWTError, KeyError, TypeError, ValueError) as error:
        raise ValueError("invalid parameters") from error
    if jwk["kty"] == "RSA" and key.key_size < _MIN_RSA_BITS:
        raise ValueError(f"fewer than {_MIN_RSA_BITS} bits")
    return SigningKey(jwk.get("kid"), algorithms, key)


def _jwks_uri(document: dict[str, Any], issuer: str) -> str:
    """Validate a discovery document (OpenID Connect Discovery, 4.3), and return its `jwks_uri`."""
    if (named := document.get("issuer")) != issuer:
        shown = ascii(named[:200]) if isinstance(named, str) else "missing"
        raise FetchError(f"the discovery document's issuer is {shown}; configure exactly that issuer")
    uri = document.get("jwks_uri")
    if not isinstance(uri, str) or (url := parse_url(uri)) is None:
        raise FetchError("the discovery document has no valid jwks_uri")
    if issuer.lower().startswith("https:") and not url.is_https:
        raise FetchError("the discovery document's jwks_uri does not use https")
    return uri


def _get_json(text: str, ca_cert: str, deadline: float) -> dict[str, Any]:
    first = parse_url(text)
    for _ in range(MAX_REDIRECTS + 1):
        url = parse_url(text)
        if url is None or first is None or url.origin != first.origin:
            raise FetchError("redirect to another scheme, host or port; configure the final URL")
        status, location, body = _get(url, ca_cert, deadline)
        if status not in _REDIRECTS or not location:
            break
        text = urljoin(text, location)
    else:
        raise FetchError(f"more than {MAX_REDIRECTS} redirects")
    if status != http.client.OK:
        raise FetchError(f"HTTP status {status}")
    try:
        document = json.loads(body)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise FetchError("the response is not a JSON object")
    return document


def _get(url: Url, ca_cert: str, deadline: float) -> tuple[int, str, bytes]:
    """Send one request, and return the response's status, `Location` and body."""
    headers = f"Host: {url.authority}\r\nAccept: application/jwk-set+json, application/json\r\nUser-Agent: coordd"
    context = _tls_context(ca_cert) if url.is_https else None
    with (
        _connect(url, deadline) as plain,
        context.wrap_socket(plain, server_hostname=url.host) if context else plain as connection,
    ):
        connection.settimeout(_time_left(deadline))
        connection.sendall(f"GET {url.target} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n".encode())
        with http.client.HTTPResponse(cast(socket.socket, _BoundedReader(connection, deadline))) as response:
            response.begin()
            body = response.read(limits.JWKS_RESPONSE.size) if response.status == http.client.OK else b""
            return response.status, response.getheader("Location", ""), body


def _tls_context(ca_cert: str) -> ssl.SSLContext:
    """Return a context that trusts only these certificates, or the system's if there are none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not ca_cert:
        load_trusted_cas(context)
        return context
    try:
        load_trusted_cas(context, pem=ca_cert.encode("ascii", "ignore").decode())  # comments may be UTF-8
    except (ssl.SSLError, ValueError) as error:
        raise FetchError("the CA certificate is not valid PEM") from error
    return context


def _connect(url: Url, deadline: float) -> socket.socket:
    """Connect to the first address that accepts. Each address gets a share of the remaining time."""
    addresses = socket.getaddrinfo(url.host, url.port, type=socket.SOCK_STREAM)
    failure = OSError("the host has no address")
    for tried, (*_, address) in enumerate(addresses):
        try:
            timeout = _time_left(deadline) / (len(addresses) - tried)
            connection = socket.create_connection((str(address[0]), url.port), timeout)
        except OSError as error:
            failure = error
        else:
            connection.settimeout(max(deadline - time.monotonic(), 0.001))  # for the whole TLS handshake
            return connection
    raise failure


def _time_left(deadline: float) -> float:
    if (left := deadline - time.monotonic()) <= 0:
        raise TimeoutError
    return left


class _BoundedReader(io.RawIOBase):
    """A socket for `HTTPResponse`, with one deadline and one size limit for all reads."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self._connection = connection
        self._deadline = deadline
        self._received = 0

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._connection.settimeout(_time_left(self._deadline))
        count = self._connection.recv_into(buffer)
        self._received += count
        if self._received > limits.JWKS_RESPONSE.size:
            raise FetchError(f"the response exceeds {limits.JWKS_RESPONSE.amount}")
        return count
