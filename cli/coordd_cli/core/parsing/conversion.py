"""Convert the values of options and arguments to their declared types, without pydantic.

typer imports pydantic for every parameter but a flag, even for an omitted one or one with a `parser`,
and has no setting against that. The import would make each command much slower.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import typer
from typer.core import TyperArgument, TyperOption

from coordd_cli.core.parsing import typer_click


def convert_without_pydantic(parameter: TyperArgument | TyperOption) -> None:
    """Replace typer's conversion of a parameter, unless its type is unknown here."""
    default = parameter.get_runtime_param

    def get_runtime_param() -> Any:
        convert = _converter(parameter)
        return _Conversion(convert) if convert else default()

    parameter.get_runtime_param = get_runtime_param  # type: ignore[method-assign]


class _Conversion(msgspec.Struct, frozen=True):
    """A replacement for typer's `RuntimeParam`."""

    convert: Callable[[Any], object]

    def coerce(self, value: Any, param: typer_click.Parameter, ctx: typer_click.Context) -> object:
        if value is None:
            return None
        return [self.convert(item) for item in value] if param.multiple or param.nargs == -1 else self.convert(value)


def _converter(parameter: TyperArgument | TyperOption) -> Callable[[Any], object] | None:
    declared = parameter.type_descriptor
    if parser := declared.parameter_info.parser:
        return lambda value: _parse(parser, value)
    if choices := declared.choices:
        return lambda value: _choice(choices, value)
    if declared.item_type in (int, float):
        return lambda value: _number(declared.item_type, value, parameter.min, parameter.max)
    converters: dict[object, Callable[[Any], object]] = {str: str, Path: _path}
    return converters.get(declared.item_type)


def _parse(parser: Callable[[str], object], value: Any) -> object:
    try:
        return parser(value)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


def _choice(choices: tuple[object, ...], value: object) -> object:
    if value not in choices:
        raise typer.BadParameter(f"{value!r} is not one of {', '.join(map(repr, choices))}.")
    return value


def _number(kind: type[int] | type[float], value: str | float, minimum: float | None, maximum: float | None) -> float:
    try:
        number = kind(value)
    except ValueError:
        raise typer.BadParameter(f"{value!r} is not a valid {'integer' if kind is int else 'float'}.") from None
    if (minimum is not None and number < minimum) or (maximum is not None and number > maximum):
        lower = "" if minimum is None else f"{minimum}<="
        bounds = f"x>={minimum}" if maximum is None else f"{lower}x<={maximum}"
        raise typer.BadParameter(f"{number} is not in the range {bounds}.")
    return number


def _path(value: str | Path) -> Path:
    if os.path.exists(value) and not os.access(value, os.R_OK):
        raise typer.BadParameter(f"Path {typer.format_filename(value)!r} is not readable.")
    return Path(value)
