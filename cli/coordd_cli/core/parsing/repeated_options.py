"""Refuse an option that is repeated with another value, of which click would silently use the last.

Each word of a command, such as `coordctl`, `kv` and `get`, has its own parser. An option after a
later word therefore still overrides one after an earlier word, as a shell alias needs. The errors
name no value, because any value may contain a secret.
"""

from collections.abc import Sequence
from typing import Any

from typer.core import TyperOption

from coordd_cli.core.parsing import typer_compat


def refuse_repeated_options(command: typer_compat.Command) -> None:
    """Make a command's parser collect every value of its options, and fail if it would drop one."""
    make = command.make_parser
    options = [
        param for param in command.params if isinstance(param, TyperOption) and not (param.is_flag or param.count)
    ]
    single = [option for option in options if not option.multiple]

    def make_parser(ctx: typer_compat.Context) -> Any:
        for option in single:
            option.multiple = True
        try:
            parser: Any = make(ctx)
        finally:
            for option in single:
                option.multiple = False
        parse = parser.parse_args

        def parse_args(args: list[str]) -> Any:
            parsed, rest, order = parse(args)
            for option in options:
                if values := parsed.get(option.name):
                    if (error := _find_error(option, values)) and not ctx.resilient_parsing:
                        ctx.fail(error)
                    parsed[option.name] = values if option.multiple else values[-1]
            return parsed, rest, order

        parser.parse_args = parse_args
        return parser

    command.make_parser = make_parser  # type: ignore[method-assign]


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
    if (option.name or "").startswith("check_"):
        return "For several checks, define the service in a file in the agent's services_dir."
    return "Give it once."
