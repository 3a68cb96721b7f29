"""Every command refuses an empty value, a repeated option, and an option that lacks its value.

The tests walk the command tree, so they cover a new command by themselves. They only parse command
lines, and run no command. `test_empty_values.py` runs those that accept an empty value.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle

import pytest
import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

from coordd_cli.core.parsing import empty_values, typer_click
from coordd_cli.program import app
from tests.unit.cli.empty_value_cases import CASES

pytestmark = pytest.mark.slow

INVALID_SERVER = "--server takes ADDRESS@KEY"


@dataclass(frozen=True)
class Target:
    """An argument, or an option with a value, in the context of its command."""

    context: typer_click.Context
    parameter: typer_click.Parameter

    @property
    def label(self) -> str:
        return self.parameter.opts[0] if self.is_option else str(self.parameter.name).upper()

    @property
    def name(self) -> str:
        return f"{self.context.command_path.removeprefix('coordctl ')} {self.label}".replace("lock run", "lock")

    @property
    def is_option(self) -> bool:
        return isinstance(self.parameter, TyperOption)

    def error(self, *words: str) -> str:
        """Parse these words after the command's name, and return the error, or ""."""
        try:
            self.context.command.make_context(self.context.info_name, list(words), self.context.parent)
        except typer_click.UsageError as error:
            return error.format_message()
        return ""

    def with_empty_value(self) -> Iterator[list[str]]:
        if self.is_option:
            for option in self.parameter.opts:
                yield [option, ""]
            yield [f"{self.label}="]
            if self.parameter.multiple:
                yield [self.label, "", self.label, "x"]
        else:
            arguments = [each for each in self.context.command.params if isinstance(each, TyperArgument)]
            earlier = arguments[: [each.name for each in arguments].index(self.parameter.name)]
            before = ["on" if each.name == "state" else "x" for each in earlier]
            yield [*before, ""]
            if self.parameter.nargs == -1:
                yield [*before, "x", ""]


def targets_below(context: typer_click.Context) -> Iterator[Target]:
    command = context.command
    for parameter in command.params:
        if not (isinstance(parameter, TyperOption) and parameter.is_flag):
            yield Target(context, parameter)
    if isinstance(command, TyperGroup):
        for name, subcommand in command.commands.items():
            yield from targets_below(typer_click.Context(subcommand, info_name=name, parent=context))


@pytest.fixture(scope="module")
def targets() -> list[Target]:
    settings = app.info.context_settings or {}
    targets = list(targets_below(typer_click.Context(typer.main.get_command(app), info_name="coordctl", **settings)))
    assert {"coordctl --server", "kv --output", "kv put KEY", "acl token create --role"} <= {t.name for t in targets}
    return targets


def test_empty_value_is_refused_unless_a_case_shows_its_effect(targets: list[Target]) -> None:
    accepted = {
        target.name
        for target in targets
        for words in target.with_empty_value()
        if not target.error(*words).startswith((f"{target.label} is empty", INVALID_SERVER))
    }
    assert sorted(accepted) == sorted(CASES)


def test_table_of_empty_values_has_no_unused_row(targets: list[Target]) -> None:
    listed = {f"{command} {label}" for command, labels in empty_values.ACCEPTED.items() for label in labels}
    assert listed <= {target.name for target in targets}


def test_option_with_two_different_values_is_refused(targets: list[Target]) -> None:
    for target in targets:
        if target.is_option and not target.parameter.multiple:
            error = target.error(target.label, "hunter1", f"{target.parameter.opts[-1]}=hunter2")
            assert "hunter" not in error, target.name
            assert f"{target.label} is repeated" in error, target.name
            assert "is repeated" not in target.error(target.label, "1", target.label, "1"), target.name


def test_key_with_two_different_values_is_refused(targets: list[Target]) -> None:
    maps = [target for target in targets if target.parameter.metavar == "KEY=VALUE"]
    assert maps
    for target in maps:
        assert f"{target.label} repeats a key" in target.error(target.label, "a=1", target.label, "a=2")


def test_option_without_its_value_is_refused(targets: list[Target]) -> None:
    for target, option in zip(targets, cycle(["--help", "--output", "-token-file=hunter", "--"])):
        word = "-h" if option == "--" and isinstance(target.context.command, TyperGroup) else option
        is_also_flag = target.label == "--cas" or target.parameter.metavar == "true|false"  # as in Consul
        if target.is_option and not is_also_flag:
            error = target.error(target.label, word)
            assert error.startswith((f"{target.label} has no value", INVALID_SERVER)), target.name
            assert "hunter" not in error, target.name
            assert "has no value" not in target.error(f"{target.label}={word}"), target.name
