"""The tree that every file format is parsed into, and its conversion to keys.

{"db": {"port": Bare("5432"), "hosts": ["a", "b"]}}   ->   db/port = 5432, db/hosts = ["a","b"]
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import TypeAlias

from coordd import limits
from coordd.limits.nesting import check_depth

_JSON_LITERAL = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")


class Bare(str):
    """The text of a value that was written without quotes, such as a number or a date."""

    def json_spelling(self) -> str:
        """Return the value as a JSON literal if its format spells that differently, or else the text."""
        return self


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
    check_depth(len(path) + 1, limits.SYNC_FILE)
    for name, value in table.items():
        if isinstance(value, dict):
            yield from leaves(value, (*path, name))
        else:
            yield "/".join((*path, name)), as_text(value, len(path) + 2)


def as_text(value: Tree, depth: int = 1) -> str:
    """Return a scalar's text, or else JSON. Raises: ValueError if the nesting is too deep."""
    return value if isinstance(value, str) else _as_json(value, depth)


def _as_json(value: Tree, depth: int) -> str:
    if not isinstance(value, str):
        check_depth(depth, limits.SYNC_FILE)  # YAML's aliases nest deeper than their text
    if isinstance(value, list):
        return f"[{','.join(_as_json(item, depth + 1) for item in value)}]"
    if isinstance(value, dict):
        members = (
            f"{json.dumps(name, ensure_ascii=False)}:{_as_json(item, depth + 1)}" for name, item in value.items()
        )
        return f"{{{','.join(members)}}}"
    if isinstance(value, Bare) and _JSON_LITERAL.fullmatch(literal := value.json_spelling()):
        return literal
    return json.dumps(value, ensure_ascii=False)
