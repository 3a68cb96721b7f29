"""A mock identity provider on loopback, and keys that sign tokens for it."""

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeAlias

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.utils import base64url_encode

from tests.support.certificates import self_sign

DISCOVERY_PATH = "/.well-known/openid-configuration"
_YEAR_2100 = 4_102_444_800

Route: TypeAlias = dict[str, Any] | bytes | Callable[[], Iterator[bytes]]
"""A JSON document, a raw HTTP response, or a generator of a raw response's parts."""


def sign(claims: dict[str, Any], key: Any, algorithm: str, headers: dict[str, Any] | None = None) -> str:
    """Return a JWT. `jwt.encode` deprecates plain keys from PyJWT 2.16 on, and 2.15 lacks `jwt.Key`."""
    header = {"typ": "JWT", "alg": algorithm, **(headers or {})}
    signed = b".".join(base64url_encode(json.dumps(part, separators=(",", ":")).encode()) for part in (header, claims))
    scheme = jwt.get_algorithm_by_name(algorithm)
    return (signed + b"." + base64url_encode(scheme.sign(signed, scheme.prepare_key(key)))).decode()


class Signer:
    def __init__(self, key_id: str, key: Any = None, algorithm: str = "ES256") -> None:
        self.key_id, self.algorithm = key_id, algorithm
        self.key = key or ec.generate_private_key(ec.SECP256R1())

    @property
    def jwk(self) -> dict[str, Any]:
        public = jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.key.public_key(), as_dict=True)
        return {**public, "kid": self.key_id}

    def token(self, headers: dict[str, Any] | None = None, **claims: Any) -> str:
        headers = {"kid": self.key_id} if headers is None else headers
        return sign({"exp": _YEAR_2100, **claims}, self.key, self.algorithm, headers)


def jwks(*signers: Signer) -> dict[str, Any]:
    return {"keys": [signer.jwk for signer in signers]}


def response(status: int, body: bytes = b"", location: str = "") -> bytes:
    header = f"Location: {location}\r\n" if location else ""
    return f"HTTP/1.1 {status} -\r\n{header}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Provider(ThreadingHTTPServer):
    """Serves `routes` by path, and records the paths in `requests`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.routes: dict[str, Route] = {}
        self.requests: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.ca_cert = ""
        self.closed = threading.Event()

    def use_tls(self, directory: Path, host: str) -> None:
        certificate, key = directory / f"{self.server_port}.crt", directory / f"{self.server_port}.key"
        self_sign(certificate, key, "provider", host)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url, self.ca_cert = f"https://localhost:{self.server_port}", certificate.read_text()


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        self.server.requests.append(self.path)
        route = self.server.routes.get(self.path, response(404))
        if isinstance(route, dict):
            route = response(200, json.dumps(route).encode())
        with suppress(OSError):  # the client has given up
            for part in [route] if isinstance(route, bytes) else route():
                self.wfile.write(part)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def identity_provider(tls_directory: Path | None = None, host: str = "localhost") -> Iterator[Provider]:
    """Run a provider. With a directory for its files, it serves HTTPS with a certificate for `host`."""
    with Provider() as provider:
        if tls_directory is not None:
            provider.use_tls(tls_directory, host)
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.closed.set()
            provider.shutdown()
