"""Finds the secrets that a client has put into a URL, and shortens them for the audit log.

    PUT /v1/acl/clone/6a1253d2-1785-24fd-91c2-f8e78c745511  ->  PUT /v1/acl/clone/6a1253d2…

Secrets look like ids, and the log must keep ids and keys in full. So a string counts as a secret only
if it is a token that the agent knows, or if it is in an ACL request and is not known to be an id.
"""

import re
from collections.abc import Collection
from typing import Any

from coordd_agent.httpserver.paths import clean

_MIN_LENGTH = 8
"""A shorter string would match unrelated parts of a line."""
_MAX_SHOWN = 8
_LONG_WORD = re.compile(r"[\w-]{32,}", re.ASCII)
_GENERATED_LENGTHS = (32, 43, 64)
"""The lengths of the secrets that coordd generates, apart from UUIDs."""
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_ACL_PATHS = ("/v1/acl/", "/v1/agent/token/")
_TOKEN_ID = re.compile(r"/v1/acl/(?:clone|destroy|info|token)/([^/]+)")
"""In the legacy API, a token's id was its secret, which could have any form."""
_MISPLACED_PARAMETER = re.compile(r"[?&]token=([^&]+)")


def generated_words(text: str) -> list[str]:
    """Return the words that have the form of a generated secret."""
    return _UUID.findall(text) + [word for word in _LONG_WORD.findall(text) if len(word) in _GENERATED_LENGTHS]


def misplaced_tokens(path: str) -> list[str]:
    """Return the tokens of a mistyped query, as in `/v1/kv/a&token=…`."""
    return _MISPLACED_PARAMETER.findall(path)


def acl_ids(path: str, text: str) -> list[str]:
    """Return the ids of an ACL request, any of which may be a secret. `text` has its URL and error."""
    path = clean(path)
    return [*_TOKEN_ID.findall(path), *generated_words(text)] if path.startswith(_ACL_PATHS) else []


def redacted(fields: dict[str, Any], secrets: Collection[str]) -> dict[str, Any]:
    """Return the fields with each secret shortened, in strings and in tuples of strings."""

    def redact(value: object) -> object:
        if isinstance(value, tuple):
            return tuple(map(redact, value))
        if isinstance(value, str):
            for secret in secrets:
                if len(secret) >= _MIN_LENGTH:
                    shown = secret[: min(_MAX_SHOWN, len(secret) // 4)] + "…"
                    value = value.replace(secret, shown).replace(secret.lower(), shown)
        return value

    return {name: redact(value) for name, value in fields.items()}
