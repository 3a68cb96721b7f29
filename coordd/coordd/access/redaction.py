"""Finds the secrets that a client has put where a name belongs, and shortens them for the audit log.

    AclDeleteToken("6a1253d2-1785-24fd-91c2-f8e78c745511")  ->  accessor='6a1253d2…'

Secrets look like ids, and the log must keep ids and keys in full. So a string counts as a secret only
if it is a known token, or if it is in an ACL request and is not known to be an id. Outside ACL requests
it must also look generated, because a client that can choose its secret could otherwise hide any key.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

from coordd.messages.acl_query import AclQuery, Login
from coordd.messages.client import Body, ReplyBody, Write
from coordd.messages.command import AclDeleteToken
from coordd.messages.datacenter import Elsewhere
from coordd.messages.local import LocalBody
from coordd.messages.query import ListPolicies, ListTokens
from coordd.messages.summary import changes, is_secret, outcome, payload_of

_MIN_LENGTH = 8
"""A shorter string would match unrelated parts of a line."""
_MAX_SHOWN = 8
_MIN_FRAGMENT = 16
"""Summaries and errors truncate names, so this many first characters of a long secret match too."""
_LONG_WORD = re.compile(r"[\w-]{32,}", re.ASCII)
_LONG_RUN = re.compile(rb"[\w-]{32}")
_GENERATED_LENGTHS = (32, 43, 64)
"""The lengths of the secrets that coordd generates, apart from UUIDs."""
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_MAX_VALUES, _MAX_TEXT, _MAX_LOOKUPS = 1024, 16 * 1024, 32
"""Limits of the search in one request: values, characters, and words that are looked up as tokens."""
_MAX_SCANNED_BYTES = 1024
"""Up to this size, scanning an encoded command is faster than visiting its fields."""


def generated_words(text: str) -> list[str]:
    """Return the words that have the form of a generated secret."""
    return _UUID.findall(text) + [word for word in _LONG_WORD.findall(text) if len(word) in _GENERATED_LENGTHS]


def known_secrets(message: object, is_token: Callable[[str], bool]) -> list[str]:
    """Return the tokens in a request, in a text, or in an iterator of messages or targets."""
    payload = payload_of(message)
    if type(message) is Write and _lacks_long_words(message) and not _is_acl(payload):
        return []
    strings = list(_strings((message, payload) if type(message) is Elsewhere else payload))
    words = dict.fromkeys(_words(strings) + (strings if _is_acl(payload) else []))
    return list(filter(is_token, islice(words, _MAX_LOOKUPS)))


def unconfirmed_ids(request: Body | LocalBody, reply: ReplyBody | None) -> list[str]:
    """Return the ids of an ACL request that may be secrets, for a process that does not know all tokens."""
    if not _is_acl(payload := payload_of(request)):
        return []
    ids = _words(_strings(payload))[:_MAX_LOOKUPS]
    # The deletion of a token succeeds with any string.
    if not ids or reply is None or outcome(reply)["outcome"] != "done" or type(payload) is AclDeleteToken:
        return ids
    if changes(request):
        return []
    result = msgspec.msgpack.encode(reply)
    return [word for word in ids if word.encode() not in result]


def redacted(fields: dict[str, Any], secrets: Collection[str], *, fragments: bool = True) -> dict[str, Any]:
    """Return the fields with each secret shortened, in strings and in tuples of strings. With
    `fragments`, a word that only begins like a secret is shortened too."""

    def redact(value: object) -> object:
        if isinstance(value, tuple):
            return tuple(map(redact, value))
        if isinstance(value, str):
            for secret in secrets:
                if len(secret) >= _MIN_LENGTH:
                    value = _without(value, secret, fragments)
        return value

    return {name: redact(value) for name, value in fields.items()}


def redacted_line(
    fields: dict[str, Any], targets: Iterable[dict[str, Any]], secrets: Collection[str]
) -> tuple[dict[str, Any], Iterable[dict[str, Any]]]:
    """Return the fields and targets of a line, with the secrets shortened wherever a client chooses the text."""
    if not secrets:
        return fields, targets
    ordered = sorted(set(secrets), key=len, reverse=True)
    chosen: dict[str, Any] = {name: fields[name] for name in ("request", "about", "reason") if name in fields}
    return fields | redacted(chosen, ordered), (redacted(target, ordered, fragments=False) for target in targets)


def _without(text: str, secret: str, fragments: bool) -> str:
    shown = secret[: min(_MAX_SHOWN, len(secret) // 4)] + "…"
    text = text.replace(secret, shown).replace(secret.lower(), shown)
    if fragments and len(secret) >= 2 * _MIN_FRAGMENT and (fragment := secret[:_MIN_FRAGMENT]) in text:
        return re.sub(re.escape(fragment) + r"[\w-]*…?", lambda _: shown, text)
    return text


def _is_acl(payload: object) -> bool:
    return type(payload).__name__.startswith("Acl") or isinstance(payload, AclQuery | ListTokens | ListPolicies | Login)


def _lacks_long_words(write: Write) -> bool:
    return len(write.command) <= _MAX_SCANNED_BYTES and not _LONG_RUN.search(write.command)


def _words(strings: Iterable[str]) -> list[str]:
    return generated_words(" ".join(strings)[:_MAX_TEXT])


def _strings(message: object) -> Iterator[str]:
    """Yield the first strings that may be logged, at any depth."""
    stack, end = [iter((message,))], object()
    for _ in range(_MAX_VALUES):
        while (value := next(stack[-1], end)) is end:
            stack.pop()
            if not stack:
                return
        if type(value) is str:
            if _MIN_LENGTH <= len(value) <= _MAX_TEXT:
                yield value
        elif isinstance(value, msgspec.Struct):
            fields = (field for field in value.__struct_fields__ if not is_secret(type(value), field))
            stack.append(iter([getattr(value, field) for field in fields]))
        elif isinstance(value, dict | tuple | Iterator):
            stack.append(iter(value.values() if isinstance(value, dict) else value))
