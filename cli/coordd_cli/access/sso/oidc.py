"""The authorization code flow of a public client with PKCE (RFC 8252, RFC 9700). No I/O.

The client does not validate the ID token, because it relies on none of its claims. The leader does.
"""

import base64
import hashlib
import hmac
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode

from coordd.access.sso import is_secure
from coordd.errors import CoorddError, DeniedError
from coordd.messages.acl_query import Sso

CALLBACK_PATH = "/coordctl/callback"
_USEFUL_SCOPES, _STANDARD_SCOPES = ("profile", "email", "groups"), ("profile", "email")
_DENIALS = ("access_denied", "login_required", "consent_required", "interaction_required")
_MAX_QUOTED = 300


class Provider(NamedTuple):
    """The validated contents of a discovery document."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    scopes: tuple[str, ...]
    """The scopes to ask for."""
    sends_issuer: bool
    """Whether each authorization response must have `iss` (RFC 9207)."""


class Attempt(NamedTuple):
    """The values of one authorization request. `state` and `verifier` are random, and used once."""

    client_id: str
    redirect_uri: str
    nonce: str
    state: str
    verifier: str


def redirect_uri(port: int) -> str:
    return f"http://127.0.0.1:{port}{CALLBACK_PATH}"


def discovery_url(issuer: str) -> str:
    return f"{_secure_url('issuer', issuer).removesuffix('/')}/.well-known/openid-configuration"


def provider_of(options: Sso, document: Mapping[str, Any]) -> Provider:
    """Validate a discovery document. Raises: CoorddError."""
    if (issuer := document.get("issuer")) != options.issuer:
        raise CoorddError(f"the provider's issuer is {_quoted(issuer)}, but the cluster expects {options.issuer}")
    methods = document.get("code_challenge_methods_supported")
    if methods is not None and not (isinstance(methods, list) and "S256" in methods):
        raise CoorddError("the provider does not support PKCE with S256")
    supported = document.get("scopes_supported")
    usual = [scope for scope in _USEFUL_SCOPES if scope in supported] if isinstance(supported, list) else None
    scopes = options.scopes or (_STANDARD_SCOPES if usual is None else usual)
    return Provider(
        options.issuer,
        _secure_url("authorization_endpoint", document.get("authorization_endpoint")),
        _secure_url("token_endpoint", document.get("token_endpoint")),
        tuple(dict.fromkeys(["openid", *scopes])),
        sends_issuer=bool(document.get("authorization_response_iss_parameter_supported")),
    )


def authorization_url(provider: Provider, attempt: Attempt) -> str:
    digest = hashlib.sha256(attempt.verifier.encode()).digest()
    query = {
        "response_type": "code",
        "client_id": attempt.client_id,
        "redirect_uri": attempt.redirect_uri,
        "scope": " ".join(provider.scopes),
        "state": attempt.state,
        "nonce": attempt.nonce,
        "code_challenge": base64.urlsafe_b64encode(digest).rstrip(b"=").decode(),
        "code_challenge_method": "S256",
    }
    endpoint = provider.authorization_endpoint
    return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"


def response_in(url: str, state: str) -> dict[str, str] | None:
    """Return the parameters of a redirect, or None unless it answers the request with this state.
    The authorization URL has the state too, and is easily pasted by mistake."""
    pairs = parse_qsl(url.partition("#")[0].partition("?")[2])
    response = dict(pairs)
    has_state = hmac.compare_digest(response.get("state", "").encode(), state.encode())
    return response if has_state and len(response) == len(pairs) and response.keys() & {"code", "error"} else None


def token_request(provider: Provider, attempt: Attempt, response: Mapping[str, str]) -> dict[str, str]:
    """Return the form that redeems the code of an authorization response. Raises: DeniedError if the
    user has cancelled or was refused, or else CoorddError."""
    if (provider.sends_issuer or "iss" in response) and (issuer := response.get("iss")) != provider.issuer:
        raise CoorddError(f"the response's issuer (iss) is {_quoted(issuer)}, but must be {provider.issuer}")
    if "error" in response:
        kind = DeniedError if response["error"] in _DENIALS else CoorddError
        raise kind(f"the provider has refused the login: {describe_error(response)}")
    return {
        "grant_type": "authorization_code",
        "client_id": attempt.client_id,
        "redirect_uri": attempt.redirect_uri,
        "code": response["code"],
        "code_verifier": attempt.verifier,
    }


def id_token_in(document: Mapping[str, Any]) -> str:
    """Return the ID token of a token response. Raises: CoorddError."""
    token = document.get("id_token")
    if not (isinstance(token, str) and token and token.isascii()):
        raise CoorddError("the provider has sent no ID token: allow the scope openid for this client")
    return token


def describe_error(response: Mapping[str, Any]) -> str:
    """Return the code and description of an OAuth error response, or "" if it has neither."""
    return ": ".join(_quoted(response[name]) for name in ("error", "error_description") if response.get(name))


def _secure_url(name: str, url: object) -> str:
    if not (isinstance(url, str) and is_secure(url) and "#" not in url):
        raise CoorddError(f"the provider's {name} is {_quoted(url)}, but must be an https URL")
    return url


def _quoted(value: object) -> str:
    """Return a provider's value for a message: short, and without control characters."""
    return "missing" if value is None else ascii(value)[:_MAX_QUOTED]
