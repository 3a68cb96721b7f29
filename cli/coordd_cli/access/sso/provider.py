"""Requests to an identity provider. They follow no redirects, and only those over HTTPS use a proxy."""

import json
import ssl
import threading
import urllib.request
from collections.abc import Mapping
from concurrent.futures import Future
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from coordd import limits
from coordd.access.trusted_cas import load_trusted_cas
from coordd.errors import CoorddError
from coordd.limits.nesting import LimitError, check_json
from coordd.limits.reader import read_stream
from coordd_cli.access.sso.oidc import describe_error

_HEADERS = {"Accept": "application/json", "User-Agent": "coordctl"}


def fetch_json(url: str, ca_cert: str, timeout_s: float, form: Mapping[str, str] | None = None) -> dict[str, Any]:
    """GET a JSON object, or POST a form for one. The timeout covers the whole request. Raises: CoorddError."""
    result: Future[tuple[int, bytes]] = Future()

    def run() -> None:
        try:
            result.set_result(_exchange(url, ca_cert, timeout_s, form))
        except Exception as error:
            result.set_exception(error)

    # A socket's timeout covers neither the name lookup nor a response that arrives byte by byte.
    threading.Thread(target=run, daemon=True).start()
    try:
        status, body = result.result(timeout_s)
        document = _object_in(body)
    except (OSError, ValueError, HTTPException) as error:
        reason = str(getattr(error, "reason", error))[:300] or f"no response within {timeout_s:g}s"
        raise CoorddError(f"the request to the provider at {url} has failed: {reason}") from error
    if status != 200:
        detail = "redirects are not followed" if 300 <= status < 400 else describe_error(document or {})
        raise CoorddError(f"the provider at {url} has answered with status {status}{detail and ': '}{detail}")
    if document is None:
        raise CoorddError(f"the provider at {url} has not answered with a JSON object")
    return document


def tls_context(ca_cert: str) -> ssl.SSLContext:
    """Return a context that trusts only these certificates, or the system's if there are none.
    Raises: OSError, ValueError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_trusted_cas(context, pem=ca_cert.encode("ascii", "ignore").decode() if ca_cert else None)
    return context


def _exchange(url: str, ca_cert: str, timeout_s: float, form: Mapping[str, str] | None) -> tuple[int, bytes]:
    body = None if form is None else urlencode(form).encode()
    request = urllib.request.Request(url, body, _HEADERS)  # noqa: S310 - the opener knows only HTTP and HTTPS
    opener = urllib.request.OpenerDirector()  # unlike `build_opener`, it has no handler for redirects
    if request.type == "https":
        opener.add_handler(urllib.request.ProxyHandler())
        opener.add_handler(urllib.request.HTTPSHandler(context=tls_context(ca_cert)))
    else:
        opener.add_handler(urllib.request.HTTPHandler())
    with opener.open(request, timeout=timeout_s) as response:
        return response.status, read_stream(response, limits.OIDC_RESPONSE, url)


def _object_in(body: bytes) -> dict[str, Any] | None:
    """Return the JSON object in a body, or None if there is none. Raises: LimitError."""
    try:
        text = body.decode()
        check_json(text, limits.OIDC_RESPONSE)
        document = json.loads(text)
    except LimitError:
        raise
    except ValueError:
        return None
    return document if isinstance(document, dict) else None
