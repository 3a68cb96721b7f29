"""Warnings for input that is valid, but probably not what the user meant. Pure functions.

A script may mean such input, so the commands accept it and keep their results.
"""

import re
from collections.abc import Iterable, Iterator


def comma_lists(option: str, values: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each value like `a,b`. Tags like Traefik's `entrypoints=a,b` get none."""
    for value in values:
        if "," in value and re.fullmatch(r"[\w./,-]+", value):
            yield f"warning: {option} {value} is one value, including the comma; to give several, repeat {option}"


def literal_star(name: str) -> list[str]:
    """Return a note if a name or prefix ends with `*`, which is a wildcard only for `watch kv`."""
    return [f"the * in {name!r} is not a wildcard; try the command without it"] if name.endswith("*") else []
