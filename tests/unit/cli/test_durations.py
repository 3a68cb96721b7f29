"""All options for a length of time share one syntax."""

import json
from typing import Any

import pytest
import typer
from typer.core import TyperGroup

from coordd.messages.durations import parse_duration
from coordd_cli.core.parsing.values import milliseconds
from coordd_cli.program import app
from tests.unit.cli.support import Cli


def parse(option: str, text: str) -> Any:
    *words, name = option.split()
    command: Any = typer.main.get_command(app)
    context = typer.Context(TyperGroup())
    for word in words:
        command = command.get_command(context, word)
    return next(parameter for parameter in command.params if parameter.name == name).process_value(context, text)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("2d", 172_800),
        ("1.5d", 129_600),
        ("1d12h", 129_600),
        ("1m30s500ms", 90.5),
        (" 10 ", 10),
        ("1.5m", 90),
        ("0", 0),
    ],
)
def test_units_can_be_combined(text: str, seconds: float) -> None:
    assert milliseconds(text) == seconds * 1000


@pytest.mark.parametrize("text", ["", "d", "-1d", "1h30", "1w", "1M", "1 d", "1dd", "1,5d", "100000d1s"])
def test_invalid_duration_is_refused(text: str) -> None:
    with pytest.raises(typer.BadParameter):
        milliseconds(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "two_days"),
    [
        ("timeout_s", 172_800),
        ("operator history keep", 172_800),
        ("acl join-token hours", 48),
        ("datacenter invite hours", 48),
        ("tls ca create days", 2),
        ("tls cert create days", 2),
    ],
)
def test_plain_number_keeps_the_unit_of_its_option(option: str, two_days: int) -> None:
    assert parse(option, "2d") == parse(option, "48h") == two_days
    assert [parse(option, text) for text in ("10", "+10", "1_0", "1e1", "10.")] == [10] * 5
    for text in ("-1", "nan", "inf", "9" * 400, "9" * 400 + "d", "soon"):
        with pytest.raises(typer.BadParameter):
            parse(option, text)


@pytest.mark.parametrize("text", ["1s", "366d", "8761"])
def test_range_applies_to_every_spelling(text: str) -> None:
    with pytest.raises(typer.BadParameter, match=r"0\.01h to 8760h"):
        parse("acl join-token hours", text)


def test_consuls_api_has_no_days() -> None:
    with pytest.raises(ValueError, match='unknown unit "d"'):
        parse_duration("1d")


@pytest.mark.processes
def test_commands_take_days(cli: Cli) -> None:
    cli("timeline", "--last", "2d", "--timeout", "1m")
    cli("--timeout", "1m", "operator", "history", "on", "--keep", "7d")
    assert json.loads(cli("operator", "history", "-o", "json"))["keep_ms"] == 7 * 86_400_000
