"""Write plain data as TOML, like `toTOML` of consul-template. Pure functions."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from coordd_cli.watching.go.go_values import shown, sorted_by_key, to_json

_BARE = re.compile("[A-Za-z0-9_-]+")


def to_toml(value: Any) -> str:
    if not isinstance(value, Mapping):
        raise TypeError("only a map can be written as TOML")
    return "\n".join(_lines(value, ())).strip()


def _lines(values: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[str]:
    """Yield the lines of a table: first its own values, then the tables in it."""
    indent = "  " * len(path)
    items = sorted_by_key((key, item) for key, item in values.items() if item is not None)
    for key, child in items:
        if not _tables(child):
            yield f"{indent}{_key(key)} = {_value(child)}"
    for key, child in items:
        inner = (*path, _key(key))
        for table in _tables(child):
            name = ".".join(inner)
            yield from () if path else ("",)
            yield f"{indent}[{name}]" if isinstance(child, Mapping) else f"{indent}[[{name}]]"
            yield from _lines(table, inner)


def _tables(value: Any) -> list[Mapping[str, Any]]:
    """Return the tables in a value: the value itself, or the items of a list of tables."""
    if isinstance(value, Mapping):
        return [value]
    is_list = isinstance(value, list) and value and all(isinstance(item, Mapping) for item in value)
    return list(value) if is_list else []


def _key(text: str) -> str:
    return text if _BARE.fullmatch(text) else _value(text)


def _value(value: Any) -> str:
    match value:
        case str():
            return to_json(value, in_pages=False)
        case float():
            text = to_json(value)
            return text if "." in text or "e" in text else text + ".0"
        case list() | tuple() | range():
            return f"[{', '.join(map(_value, value))}]"
        case Mapping():
            items = sorted_by_key(value.items())
            return f"{{{', '.join(f'{_key(key)} = {_value(item)}' for key, item in items if item is not None)}}}"
        case bool() | int():
            return shown(value)
    raise TypeError(f"{shown(value)[:40]} can't be written as TOML")
