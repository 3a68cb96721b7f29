"""Warnings for input that is valid, but probably not what the user meant. Pure functions.

A script may mean such input, so the commands accept it and keep their results.
"""

import re
from collections.abc import Iterable, Iterator

from coordd_cli.parsing import typer_compat
from coordd_cli.parsing.repeated_options import given_options


def missing_values(context: typer_compat.Context) -> Iterator[str]:
    """Yield a warning for each option that has taken `--` or another option as its value."""
    names = {"--", *(name for parameter in context.command.params for name in parameter.opts if name[0] == "-")}
    for given in given_options(context):
        # Only the part before = is printed, because the rest may be a secret.
        words = (str(value).partition("=")[0] for values in given.values for value in values)
        if taken := next((word for word in words if word in names or (len(word) > 1 and f"-{word}" in names)), ""):
            yield f"warning: {given.option.opts[0]} takes {taken} as its value: is the value missing, or a variable not set?"


def comma_lists(option: str, values: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each value like `a,b`. Tags like Traefik's `entrypoints=a,b` get none."""
    for value in values:
        if "," in value and re.fullmatch(r"[\w./,-]+", value):
            yield f"warning: {option} {value} is one value, including the comma; to give several, repeat {option}"


def literal_star(name: str) -> list[str]:
    """Return a note if a name or prefix ends with `*`, which is a wildcard only for `watch kv`."""
    return [f"the * in {name!r} is not a wildcard; try the command without it"] if name.endswith("*") else []
