"""Maps `coordd.errors` to HTTP errors whose messages begin like Consul's. Where Consul returns 500
for an error that a client can act on, the status is more specific."""

import re
from collections.abc import Callable

from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    NoLeaderError,
    NoPathError,
    NotFoundError,
    NotLeaderError,
    RequestError,
)
from coordd.messages import reasons
from coordd.messages.refusals import Conflict, Invalid
from coordd.quotas import OverShareError
from coordd_agent.httpserver.errors import UNKNOWN_TOKEN, HttpError

_STATUS: tuple[tuple[type[CoorddError], int], ...] = (
    (OverShareError, 429),
    (DeniedError, 403),
    (NotFoundError, 404),
    (InvalidError, 400),
    (ConflictError, 409),
    (BusyError, 503),
)
_BY_REASON: dict[str, tuple[int, Callable[[str, str], str]]] = {
    reasons.UNKNOWN_TOKEN: (403, lambda text, subject: UNKNOWN_TOKEN),
    reasons.UNKNOWN_LOGIN_METHOD: (403, lambda text, subject: UNKNOWN_TOKEN),
    # Patroni looks for this text in a 500.
    Invalid.UNKNOWN_SESSION.name: (
        500,
        lambda text, subject: malformed_session(subject) or f'invalid session "{subject}"',
    ),
    # These may be transient, and clients retry after a 500.
    Invalid.MISSING_NODE.name: (500, lambda text, subject: "Missing node registration"),
    Invalid.MISSING_CHECK.name: (500, lambda text, subject: _capitalized(text)),
    Invalid.CRITICAL_CHECK.name: (500, lambda text, subject: _capitalized(text)),
    Conflict.TEMPLATE_EXISTS.name: (500, lambda text, subject: _template_exists(subject)),
}
"""Consul's status for a reason, and a function that returns Consul's text."""
NOT_BOOTSTRAPPED = (
    f"ACL system must be bootstrapped before making any requests that require authorization: {UNKNOWN_TOKEN}"
)
_UUID_LENGTH, _UUID_HYPHENS = 36, 4


def from_request_error(error: CoorddError, subject: str = "") -> HttpError:
    """Return Consul's error. `subject` is the session or query name in the request, which some texts
    quote. Errors that are in no table become a 500: no leader, no answer in time, an unknown outcome."""
    text, reason = (error.text, error.reason) if isinstance(error, RequestError) else (str(error), "")
    if isinstance(error, DeniedError) and error.hint == reasons.BEFORE_BOOTSTRAP:
        return HttpError(403, NOT_BOOTSTRAPPED, reason=reason)
    if reason in _BY_REASON:
        status, wording = _BY_REASON[reason]
        return HttpError(status, wording(text, subject), reason=reason)
    if isinstance(error, DeniedError):
        text = _capitalized(text)
    elif isinstance(error, NoLeaderError | NotLeaderError):
        text = "No cluster leader"
    elif isinstance(error, NoPathError):
        text = "No path to datacenter"
    return HttpError(next((status for kind, status in _STATUS if isinstance(error, kind)), 500), text, reason=reason)


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]


def _template_exists(name: str) -> str:
    return (
        f"name '{name}' aliases an existing query name"
        if name
        else "a query template with an empty name already exists"
    )


def malformed_session(session: str) -> str:
    """Return Consul's text for a session id that is not a UUID, or "" if it is one."""
    return f"failed session lookup: index error: {problem}" if (problem := _uuid_error(session)) else ""


def _uuid_error(identity: str) -> str:
    """Return why a UUID is invalid, or "". As in Consul, hyphens may appear anywhere."""
    digits = identity.replace("-", "")
    if len(identity) != _UUID_LENGTH:
        return f"UUID must be {_UUID_LENGTH} characters"
    if (hyphens := len(identity) - len(digits)) > _UUID_HYPHENS:
        return f'UUID should have maximum of {_UUID_HYPHENS} "-"; got {hyphens}'
    if len(digits) % 2:
        return "Input (without hyphens) must be even length"
    if wrong := re.search("[^0-9a-fA-F]", digits):
        return f"Invalid UUID: encoding/hex: invalid byte: U+{ord(wrong[0]):04X} {wrong[0]!r}"
    return ""
