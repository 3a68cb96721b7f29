"""Refuse an option that is repeated with another value, of which click would silently use the last.

Each word of a command, such as `coordctl`, `kv` and `get`, has its own parser. An option after a
later word therefore still overrides one after an earlier word, as a shell alias needs. The errors
name no value, because any value may contain a secret.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from typer.core import TyperOption

from coordd_cli.core.parsing import typer_click


@contextmanager
def collecting_all_values(options: Sequence[TyperOption]) -> Iterator[None]:
    """Make a parser that is built in this context return a list of values for each of the options."""
    single = [option for option in options if not option.multiple]
    for option in single:
        option.multiple = True
    try:
        yield
    finally:
        for option in single:
            option.multiple = False


def refuse_repeated_options(ctx: typer_click.Context, options: Sequence[TyperOption], parsed: dict[Any, Any]) -> None:
    """Reduce the list in `parsed` of each option that takes one value, and fail if that would drop a value."""
    for option in options:
        if values := parsed.get(option.name):
            if (error := _find_error(option, values)) and not ctx.resilient_parsing:
                ctx.fail(error)
            parsed[option.name] = values if option.multiple else values[-1]


def _find_error(option: TyperOption, values: Sequence[str]) -> str:
    name, distinct = option.opts[0], set(values)
    if not option.multiple and len(distinct) > 1:
        return f"{name} is repeated with different values, but takes only one. {_advice(option)}"
    if option.metavar == "KEY=VALUE" and len({pair.partition("=")[0] for pair in distinct}) < len(distinct):
        return f"{name} repeats a key with different values. Give each key once."
    return ""


def _advice(option: TyperOption) -> str:
    if option.name == "fence":
        return "To check several locks, use `coordctl txn`, with a step `if lock` and a write for each."
    if option.name.startswith("check_"):
        return "For several checks, define the service in a file in the agent's services_dir."
    return "Give it once."
