"""Parses the query string of a URL."""

from urllib.parse import unquote_plus

from coordd import limits
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.httpserver.paths import KEEP_BYTES, has_broken_escape

MAX_PARAMETERS = limits.HTTP_PARAMETERS.size
_OF_KEYS = frozenset(("key", "prefix"))
"""Parameters that name keys, which may contain any bytes."""


def parse_query(raw: bytes) -> dict[str, list[str]]:
    """Return the values of each parameter. `?name` has the values `[""]`. Raises: HttpError."""
    if not raw:
        return {}
    if has_broken_escape(raw):
        raise HttpError(500, "")
    parts = raw.decode("latin-1").split("&")
    if len(parts) > MAX_PARAMETERS:
        raise HttpError(400, f"more than {MAX_PARAMETERS} parameters")
    parameters: dict[str, list[str]] = {}
    for part in parts:
        if part:
            name, _, value = part.partition("=")
            parameters.setdefault(_decoded(name), []).append(
                _decoded(value, KEEP_BYTES if name in _OF_KEYS else "replace")
            )
    return parameters


def _decoded(text: str, errors: str = "replace") -> str:
    if text.isascii() and "%" not in text and "+" not in text:
        return text
    return unquote_plus(text.encode("latin-1").decode(errors=errors), errors=errors)
