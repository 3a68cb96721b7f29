"""Reduces a response to the names of the objects in it."""

import json
from typing import Any

__all__ = ["in_any_order", "named"]

_NAMES = frozenset(
    ("Node", "Service", "ServiceName", "ServiceID", "CheckID", "Key", "Name", "ID", "AccessorID", "OpIndex")
)
_NOTHING: tuple[Any, ...] = (None, "", [], {})


def named(value: Any) -> Any:
    if isinstance(value, list):
        return [named(part) for part in value]
    if not isinstance(value, dict):
        return value
    return {name: named(part) for name, part in value.items() if name in _NAMES or isinstance(part, dict | list)}


def in_any_order(value: Any) -> Any:
    """Sort all lists, and drop empty values."""
    if isinstance(value, list):
        return sorted((in_any_order(part) for part in value), key=json.dumps)
    if not isinstance(value, dict):
        return value
    parts = {name: in_any_order(part) for name, part in value.items()}
    return {name: part for name, part in parts.items() if part not in _NOTHING}
