"""The tree that every file format is parsed into, and its conversion to keys.

{"db": {"port": Bare("5432"), "hosts": ["a", "b"]}}   ->   db/port = 5432, db/hosts = ["a","b"]
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import TypeAlias

MAX_DEPTH = 64
TOO_DEEP = f"nesting exceeds {MAX_DEPTH} levels"
_JSON_LITERAL = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")


class Bare(str):
    """The text of a value that was written without quotes, such as a number or a date."""


Tree: TypeAlias = "str | list[Tree] | dict[str, Tree]"


def unique_table(pairs: Iterable[tuple[str, Tree]]) -> dict[str, Tree]:
    """Build a table. Raises: ValueError for a duplicate name."""
    table: dict[str, Tree] = {}
    for name, value in pairs:
        if name in table:
            raise ValueError(f"duplicate key {name!r}")
        table[name] = value
    return table


def leaves(table: dict[str, Tree], path: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield the key and value of everything but tables. A list is one value, in JSON, so a list
    that shrinks leaves no stale keys. Raises: ValueError."""
    if len(path) >= MAX_DEPTH:
        raise ValueError(TOO_DEEP)
    for name, value in table.items():
        if isinstance(value, dict):
            yield from leaves(value, (*path, name))
        else:
            yield "/".join((*path, name)), value if isinstance(value, str) else _as_json(value)


def _as_json(value: Tree) -> str:
    if isinstance(value, list):
        return f"[{','.join(map(_as_json, value))}]"
    if isinstance(value, dict):
        members = (f"{json.dumps(name, ensure_ascii=False)}:{_as_json(item)}" for name, item in value.items())
        return f"{{{','.join(members)}}}"
    if isinstance(value, Bare) and _JSON_LITERAL.fullmatch(value):
        return value
    return json.dumps(value, ensure_ascii=False)
