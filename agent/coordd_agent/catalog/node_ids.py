"""Looks up a node by its id, or by a unique prefix of its id."""

import re
from collections.abc import Callable, Iterable

_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
# Consul accepts two digits, but then a removed node's name could match the prefix of another node's
# id.
_PART = re.compile(r"[0-9a-f]{8}[0-9a-f-]{0,28}", re.IGNORECASE)


def is_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def is_id_prefix(text: str) -> bool:
    return _PART.fullmatch(text) is not None


def find_by_id[T](nodes: Iterable[T], prefix: str, id_of: Callable[[T], str]) -> T | None:
    matches = [node for node in nodes if id_of(node).startswith(prefix.lower())]
    return matches[0] if len(matches) == 1 else None
