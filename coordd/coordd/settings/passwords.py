"""Masks passwords in URLs: `http://ann:secret@host/` is shown as `http://ann:xxxxx@host/`."""

import re

MASK = "xxxxx"
_IN_TEXT = re.compile(r'(://[^\s:/?#"<>]*:)[^\s/?#"<>]+(?=@)')
_IN_URL = re.compile(r"\A([^:/]*://[^:/?#]*:)[^/?#]+(?=@)")
_IN_INVALID_URL = re.compile(r"\A((?:\w+:/|(?!\w+:/))[^:]*:).+(?=@)", re.DOTALL)
_IN_QUERY = re.compile(r"""([?&](?:password|passwd|pwd)=)[^\s&#"<>]+(?<!:)""", re.IGNORECASE)
_MASKED = rf"\g<1>{MASK}"


def mask_text(text: str) -> str:
    """Mask the passwords of all URLs in free text, where a space or a double quote ends a URL."""
    return _IN_QUERY.sub(_MASKED, _IN_TEXT.sub(_MASKED, text))


def mask_url(url: str) -> str:
    return mask_text(_IN_URL.sub(_MASKED, url))


def mask_invalid_url(url: str) -> str:
    """Mask everything that may be a password, even without a scheme or with an unencoded slash."""
    return mask_text(_IN_INVALID_URL.sub(_MASKED, url))
