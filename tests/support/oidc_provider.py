"""A minimal OpenID Connect provider on loopback, and the cases that `coordctl login` and the web UI both run.

It has one public client, requires PKCE, and approves each authorization request at once. Tests change the public
attributes of `OidcProvider` to make it misbehave.
"""

import base64
import hashlib
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

from tests.support.identity_provider import DISCOVERY_PATH, Provider, Signer, jwks, sign

CLIENT_ID, NAME, SUBJECT, GROUP = "coordd", "alice@example.com", "248289761001", "developers"
OMIT: Any = object()
"""As a value in `discovery`, `callback` or `claims`, this removes the member."""
MANY_GROUPS = [f"/departments/engineering/platform/projects/project-{number:04}" for number in range(800)]
"""An ID token with these groups has almost 64 KiB."""
_SCOPE_OF = {"email": "email", "email_verified": "email", "groups": "groups"}


def merged(usual: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in (usual | changes).items() if value is not OMIT}


def id_claims(issuer: str, nonce: str) -> dict[str, Any]:
    """Return the claims of a valid ID token."""
    now = int(time.time())
    registered = {"iss": issuer, "sub": SUBJECT, "aud": CLIENT_ID, "iat": now, "exp": now + 3600, "nonce": nonce}
    return registered | {"email": NAME, "email_verified": True, "groups": [GROUP]}


class OidcProvider(Provider):
    def __init__(self) -> None:
        super().__init__()
        self.RequestHandlerClass = _Handler
        self.signer = Signer("only")
        self.authorizations: list[dict[str, str]] = []
        """The parameters of each authorization request."""
        self.issued: list[str] = []
        """Each code and ID token, which no log may contain."""
        self.grants: dict[str, dict[str, str]] = {}
        self.reset()

    def reset(self) -> None:
        self.discovery: dict[str, Any] = {}
        self.callback: dict[str, Any] = {}
        """Changes to the parameters of the redirect to the client."""
        self.claims: dict[str, Any] = {}
        self.token_signer = self.signer
        self.redirected_path = ""
        """A path that answers with a redirect to the same resource."""
        self.has_cors = True

    def document(self) -> dict[str, Any]:
        endpoints = {"authorization_endpoint": "authorize", "token_endpoint": "token", "jwks_uri": "keys"}
        usual = {name: f"{self.url}/{path}" for name, path in endpoints.items()} | {
            "issuer": self.url,
            "scopes_supported": ["openid", "profile", "email", "groups", "offline_access"],
            "code_challenge_methods_supported": ["plain", "S256"],
            "authorization_response_iss_parameter_supported": True,
        }
        return merged(usual, self.discovery)

    def authorize(self, request: dict[str, str]) -> str:
        """Return the address to which the browser is redirected."""
        self.authorizations.append(request)
        code = secrets.token_urlsafe(16)
        self.grants[code] = request
        self.issued.append(code)
        answer = merged({"code": code, "state": request["state"], "iss": self.url}, self.callback)
        return f"{request['redirect_uri']}?{urlencode(answer)}"

    def redeem(self, form: dict[str, str]) -> str | None:
        """Return the ID token for a code, or None if the request is invalid. A code works once."""
        request = self.grants.pop(form.get("code", ""), {})
        challenge = base64.urlsafe_b64encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        expected = {
            "response_type": "code",
            "client_id": CLIENT_ID,
            "redirect_uri": form.get("redirect_uri"),
            "code_challenge": challenge.rstrip(b"=").decode(),
            "code_challenge_method": "S256",
        }
        is_valid = (form.get("grant_type"), form.get("client_id")) == ("authorization_code", CLIENT_ID)
        if not (is_valid and expected.items() <= request.items() and "openid" in request["scope"].split()):
            return None
        dropped = {claim: OMIT for claim, scope in _SCOPE_OF.items() if scope not in request["scope"].split()}
        claims, signer = merged(id_claims(self.url, request["nonce"]), dropped | self.claims), self.token_signer
        self.issued.append(sign(claims, signer.key, signer.algorithm, {"kid": signer.key_id}))
        return self.issued[-1]


class _Handler(BaseHTTPRequestHandler):
    server: OidcProvider

    def do_GET(self) -> None:
        provider, url = self.server, urlsplit(self.path)
        provider.requests.append(url.path)
        if self.path == provider.redirected_path:
            self._send(307, {}, f"{self.path}?moved")
        elif url.path == "/authorize":
            self._send(303, {}, provider.authorize(dict(parse_qsl(url.query))))
        else:
            document = {DISCOVERY_PATH: provider.document(), "/keys": jwks(provider.signer)}.get(url.path)
            self._send(200 if document else 404, document or {})

    def do_POST(self) -> None:
        self.server.requests.append(self.path)
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if self.path == self.server.redirected_path:
            self._send(307, {}, f"{self.path}?moved")
        elif (token := self.server.redeem(form)) is None:
            self._send(400, {"error": "invalid_grant"})
        else:
            self._send(200, {"id_token": token, "access_token": "unused", "token_type": "Bearer"})

    def _send(self, status: int, document: dict[str, Any], location: str = "") -> None:
        body = json.dumps(document).encode()
        headers = {"Content-Type": "application/json", "Content-Length": str(len(body))}
        headers |= {"Location": location} if location else {}
        headers |= {"Access-Control-Allow-Origin": "*"} if self.server.has_cors else {}
        with suppress(OSError):  # the client has given up
            self.send_response(status)
            for header in headers.items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def oidc_provider(tls_directory: Path | None = None) -> Iterator[OidcProvider]:
    """Run a provider. With a directory for its files, it serves HTTPS with the certificate `ca_cert`."""
    with OidcProvider() as provider:
        if tls_directory is not None:
            provider.use_tls(tls_directory, "localhost")
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()


class Case(NamedTuple):
    """A provider's behaviour, once the cluster is set up and `GROUP` is allowed."""

    arrange: Callable[[OidcProvider], None]
    exit_code: int
    """Of `coordctl login`. The web UI logs in exactly if this is 0."""
    message: str = ""
    """A part of the error message of both clients."""
    name: str = NAME
    """The person's name after a successful login."""


def _with(**attributes: Any) -> Callable[[OidcProvider], None]:
    return lambda provider: vars(provider).update(attributes)


_NO_ISS = {"authorization_response_iss_parameter_supported": OMIT}
CASES = {
    "usual": Case(_with(), 0),
    "audience in a list": Case(_with(claims={"aud": [CLIENT_ID]}), 0),
    "sibling audiences": Case(_with(claims={"aud": ["other", CLIENT_ID], "azp": CLIENT_ID}), 0),
    "PKCE not advertised": Case(_with(discovery={"code_challenge_methods_supported": OMIT}), 0),
    "iss neither sent nor advertised": Case(_with(discovery=_NO_ISS, callback={"iss": OMIT}), 0),
    "no email_verified": Case(_with(claims={"email_verified": OMIT}), 0),
    "unverified email": Case(_with(claims={"email_verified": False}), 0, name=f"{NAME} (unverified, sub {SUBJECT})"),
    "roles as an object": Case(_with(claims={"groups": {GROUP: {"2232": "example.com"}}}), 0),
    "many groups": Case(_with(claims={"groups": [*MANY_GROUPS, GROUP]}), 0),
    "wrong issuer in discovery": Case(_with(discovery={"issuer": "https://other.example.com"}), 1, "issuer"),
    "wrong iss": Case(_with(discovery=_NO_ISS, callback={"iss": "https://other.example.com"}), 1, "issuer"),
    "advertised iss missing": Case(_with(callback={"iss": OMIT}), 1, "issuer"),
    "PKCE without S256": Case(_with(discovery={"code_challenge_methods_supported": ["plain"]}), 1, "S256"),
    "PKCE methods as a string": Case(_with(discovery={"code_challenge_methods_supported": "not S256"}), 1, "S256"),
    "plain token endpoint": Case(_with(discovery={"token_endpoint": "http://id.invalid/token"}), 1, "https"),
    "script as endpoint": Case(_with(discovery={"authorization_endpoint": "javascript:alert(1)"}), 1, "https"),
    "redirected discovery": Case(_with(redirected_path=DISCOVERY_PATH), 1),
    "redirected token endpoint": Case(_with(redirected_path="/token"), 1),
    "wrong code": Case(_with(callback={"code": "wrong"}), 1, "invalid_grant"),
    "cancelled": Case(_with(callback={"code": OMIT, "error": "access_denied"}), 4, "access_denied"),
    "forged signature": Case(_with(token_signer=Signer("only")), 4, "signature"),
    "another audience": Case(_with(claims={"aud": "other"}), 4, "udience"),
    "another client's azp": Case(_with(claims={"aud": ["other", CLIENT_ID], "azp": "other"}), 4, "azp"),
    "audiences without azp": Case(_with(claims={"aud": ["other", CLIENT_ID]}), 4, "azp"),
    "replayed nonce": Case(_with(claims={"nonce": "0" * 64}), 4, "nonce"),
    "old iat": Case(_with(claims={"iat": 1_700_000_000}), 4, "iat"),
    "null groups": Case(_with(claims={"groups": None}), 4, "groups"),
    "dropped scope": Case(_with(discovery={"scopes_supported": OMIT}), 4, "groups"),
    "empty groups": Case(_with(claims={"groups": []}), 4, "no binding rule"),
    "another claim for groups": Case(_with(claims={"groups": OMIT, "groups_direct": []}), 4, "it has 'groups_direct'"),
    "groups left out": Case(_with(claims={"groups": OMIT, "_claim_names": {"groups": "src1"}}), 4, "too many groups"),
    "groups as paths": Case(_with(claims={"groups": ["/developers", "/Büro"]}), 4, "groups '/developers', '/Büro'"),
    "many other groups": Case(_with(claims={"groups": MANY_GROUPS}), 4, "and 796 more"),
    "too many groups": Case(_with(claims={"groups": [*MANY_GROUPS, *MANY_GROUPS, GROUP]}), 4, "fewer groups"),
}
