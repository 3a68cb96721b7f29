"""coordctl's own conversion of the values of options and arguments."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest
import typer
from typer.core import TyperGroup

from coordd_cli.core.parsing import typer_click
from coordd_cli.core.parsing.command_groups import complete
from coordd_cli.program import app

SUPPORTED = {"min", "max", "parser"}
"""The settings of `typer.Option` and `typer.Argument` that the conversion applies."""
UNRELATED = {
    "autocompletion",
    "callback",
    "default",
    "envvar",
    "help",
    "hidden",
    "is_eager",
    "metavar",
    "param_decls",
    "show_default",
}


def example(
    state: Annotated[Literal["on", "off"] | None, typer.Argument()] = None,
    text: str = "",
    port: Annotated[int, typer.Option(min=0, max=9)] = 0,
    count: Annotated[int, typer.Option(min=1)] = 1,
    ratio: float = 0.0,
    code: Annotated[int | None, typer.Option(parser=int)] = None,
    files: list[Path] | None = None,
) -> None:
    pass


def build() -> typer_click.Command:
    declared = typer.Typer(add_completion=False, rich_markup_mode=None)
    declared.command()(example)
    command = typer.main.get_command(declared)
    complete(command)
    return command


def parse(line: str) -> dict[str, Any]:
    return build().make_context("example", line.split()).params


def test_values_get_their_declared_types() -> None:
    assert parse("on --text \udcff --port 9 --ratio 0.5 --code 7 --files a --files b") == {
        "state": "on",
        "text": "\udcff",
        "port": 9,
        "count": 1,
        "ratio": 0.5,
        "code": 7,
        "files": [Path("a"), Path("b")],
    }


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("up", "'up' is not one of 'on', 'off'."),
        ("--port 1.0", "'--port': '1.0' is not a valid integer."),
        ("--port 10", "'--port': 10 is not in the range 0<=x<=9."),
        ("--count 0", "'--count': 0 is not in the range x>=1."),
        ("--ratio x", "'--ratio': 'x' is not a valid float."),
        ("--code x", "'--code': invalid literal"),
        ("--ratoi 1", "No such option: --ratoi. Did you mean '--ratio'"),
    ],
)
def test_invalid_input_is_a_usage_error(line: str, message: str) -> None:
    with pytest.raises(typer_click.UsageError) as raised:
        parse(line)
    assert message in raised.value.format_message()


def test_unreadable_path_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # root can read every file
    with pytest.raises(typer.BadParameter, match="Path '/' is not readable"):
        parse("--files /")


def test_help_names_values_in_upper_case() -> None:
    shown = " ".join(typer_click.Context(build()).get_help().split())
    for expected in ("[STATE]:[on|off]", "--text TEXT", "--port INTEGER RANGE", "--ratio FLOAT", "--files PATH"):
        assert expected in shown


def parameters(command: typer_click.Command) -> Iterator[Any]:
    yield from command.params
    for subcommand in command.commands.values() if isinstance(command, TyperGroup) else ():
        yield from parameters(subcommand)


@pytest.mark.slow
def test_no_parameter_has_a_constraint_that_the_conversion_ignores() -> None:
    for parameter in parameters(typer.main.get_command(app)):
        declared = parameter.type_descriptor
        info = declared.parameter_info
        defaults = vars(type(info)())
        assert {name for name, value in vars(info).items() if value != defaults[name]} <= SUPPORTED | UNRELATED
        assert not (info.parser and info.has_number_range), parameter.name
        assert declared.annotation == declared.validation_annotation, parameter.name
        assert info.parser or declared.choices or declared.item_type in (str, int, float, bool, Path), parameter.name
