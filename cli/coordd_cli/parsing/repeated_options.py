"""Warn when a later option overrides the value of an earlier one, which click does silently.

The parser of each word of the command, such as `coordctl`, `kv` and `get`, records its options in
the context. The warnings name no value, because any value may contain a secret.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from typer.core import TyperOption

from coordd_cli.parsing import typer_compat
from coordd_cli.render import Renderer

_GIVEN = "coordd.given_options"


@dataclass
class Given:
    """An option on the command line. `values` has one list for each word of the command that it follows."""

    option: TyperOption
    values: list[Sequence[str]] = field(default_factory=list)

    @property
    def warning(self) -> str:
        """Return a sentence about overridden values, or "" if every value is used."""
        name = self.option.opts[0]
        distinct = {value for values in self.values for value in values}
        if not self.option.multiple:
            return f"{name} is repeated with different values; only the last one is used" if len(distinct) > 1 else ""
        if distinct != set(self.values[-1]):
            return f"{name} after the command replaces {name} before it; give all values in one place"
        if self.option.metavar == "KEY=VALUE" and len({pair.partition("=")[0] for pair in distinct}) < len(distinct):
            return f"{name} repeats a key with different values; only the last one is used"
        return ""


def record_options(command: typer_compat.Command) -> None:
    """Make a command's parser record every value of its options. The parser's result stays the same."""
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
                    key = option.name, option.help  # a command's own option may have the name of a shared one
                    ctx.meta.setdefault(_GIVEN, {}).setdefault(key, Given(option)).values.append(values)
                    parsed[option.name] = values if option.multiple else values[-1]
            return parsed, rest, order

        parser.parse_args = parse_args
        return parser

    command.make_parser = make_parser  # type: ignore[method-assign]


def given_options(ctx: typer_compat.Context) -> list[Given]:
    """Return the options with a value that the command line has, before or after the command's name."""
    return list(ctx.meta.get(_GIVEN, {}).values())


def warn_of_overridden_options(ctx: typer_compat.Context, render: Renderer | None = None) -> None:
    for given in given_options(ctx):
        if given.warning:
            (render or Renderer("table")).note(f"warning: {given.warning}")
