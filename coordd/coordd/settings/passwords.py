"""Masks passwords and secret query parameters in URLs: `http://ann:secret@host/?token=abc` is shown
as `http://ann:xxxxx@host/?token=xxxxx`."""

import re

MASK = "xxxxx"
_PORT_AND_EMAIL = r"(?<!/:)\d{1,5}(?:;[A-Za-z][\w.-]*=[\w.+-]*)+@[\w-]+(?:\.[\w-]+)+(?![\w:/?@-]|\.[\w-])"
"""What follows the host in `db:5432;owner=ops@example.com`."""
_DIGEST = r"sha(?:256|384|512):"
"""What follows the `@` in `nginx:1.25@sha256:…`."""
_IN_TEXT = re.compile(rf'(://[^\s:/?#"<>]*:)(?!{_PORT_AND_EMAIL}(?![^\s/?#"<>]*@))[^\s/?#"<>]+(?=@(?!{_DIGEST}))')
_PARTIAL_PASSWORD = re.compile(r'(://[^\s:/?#"<>]*:)[^\s/?#"<>]+\Z')
_IN_URL = re.compile(r"\A([^:/]*://[^:/?#]*:)[^/?#]+(?=@)")
_IN_INVALID_URL = re.compile(r"\A((?:\w+:/|(?!\w+:/))[^:]*:).+(?=@)", re.DOTALL)
_PASSWORD = "password|passwd|pwd"  # noqa: S105  the names of parameters
_SECRET_NAME = (
    rf"[\w.-]*(?:{_PASSWORD}|passphrase|token|secret|signature|credentials?|(?:api|access|auth|private|secret)[_-]?key)"
    "|auth|authorization|jwt|key|pass|sig"
)
_ASSIGNMENT = rf"(?=[\w.-]*+=)(?:{_SECRET_NAME})="
_SECRET_PARAMETER = rf"(\?{_ASSIGNMENT}|&(?:amp;)?{_ASSIGNMENT}|;(?:{_PASSWORD})=)"
"""Each alternative starts with a literal, which lets `re` skip ordinary text quickly."""
_IN_QUERY = re.compile(rf'{_SECRET_PARAMETER}[^\s&#"<>]+(?<!:)', re.IGNORECASE)
_IN_URL_QUERY = re.compile(rf"{_SECRET_PARAMETER}([^&#]+)", re.IGNORECASE)
_MASKED = rf"\g<1>{MASK}"


def mask_text(text: str) -> str:
    """Mask the secrets of all URLs in free text, where a space or a double quote ends a URL."""
    return _IN_QUERY.sub(_MASKED, _IN_TEXT.sub(_MASKED, text))


def without_partial_password(text: str) -> str:
    """Drop the end of a truncated text if it may be a password, which `mask_text` recognizes only by
    the `@` after it."""
    return _PARTIAL_PASSWORD.sub(r"\g<1>", text)


def mask_url(url: str) -> str:
    return _IN_URL_QUERY.sub(_MASKED, mask_text(_IN_URL.sub(_MASKED, url)))


def mask_invalid_url(url: str) -> str:
    """Mask everything that may be a password, even without a scheme or with an unencoded slash."""
    return mask_url(_IN_INVALID_URL.sub(_MASKED, url))


def query_secrets(query: str) -> list[str]:
    """Return the values of the secret parameters in a URL's query, without decoding them."""
    return [value for _, value in _IN_URL_QUERY.findall(f"?{query}")]
