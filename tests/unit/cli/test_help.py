"""Which commands `--help`, completion and suggestions offer."""

import re

import pytest
import typer
from typer.testing import CliRunner

from coordd_cli.core.parsing import typer_click
from coordd_cli.program import app
from release import help_texts

HIDDEN = {"snapshot save": "backup", "import consul": "setup import", "acl policy put": "acl policy write"}
"""A hidden command, and the command that its help recommends."""


def output(line: str) -> str:
    return CliRunner().invoke(app, line, prog_name="coordctl", terminal_width=1000).output


def listed(noun: str) -> dict[str, list[str]]:
    """Return the commands in the help of a noun, by their headings."""
    sections = re.findall(r"(?m)^(\w.*):\n((?:  .*\n)+)", output(f"{noun} --help"))
    return {heading: re.findall(r"(?m)^  (\w\S*)", rows) for heading, rows in sections if heading != "Options"}


def completed(noun: str) -> list[str]:
    context = typer_click.Context(typer.main.get_command(app))
    for word in noun.split():
        context = typer_click.Context(context.command.get_command(context, word), context)
    return [item.value for item in context.command.shell_complete(context, "")]


@pytest.mark.parametrize(("noun", "hidden"), [("", {"snapshot", "import"}), ("acl policy", {"put"})])
def test_hidden_commands_are_neither_listed_nor_completed(noun: str, hidden: set[str]) -> None:
    names = [name for section in listed(noun).values() for name in section]
    assert names
    assert hidden.isdisjoint(names)
    assert sorted(completed(noun)) == sorted(names)


def test_hidden_commands_have_a_help_and_a_man_page() -> None:
    with_man_page = [" ".join(words) for words in help_texts.walk(typer_click.Context(typer.main.get_command(app)), [])]
    for command, visible in HIDDEN.items():
        assert output(f"{command} --help").startswith(f"Usage: coordctl {command} ")
        assert f"`{visible}`" in output(f"{command} --help") + output(f"{command.split()[0]} --help")
        assert command in with_man_page


def test_synonym_suggests_the_visible_command() -> None:
    assert "Use: coordctl acl policy write" in output("acl policy set")


def test_misspelled_hidden_command_is_corrected() -> None:
    assert "Did you mean 'snapshot'?" in output("snapshto save")


def test_experimental_commands_have_their_own_heading() -> None:
    assert listed("")["Experimental"] == ["group", "datacenter"]
    assert [*listed("kv")] == ["Commands", "Experimental"]
    assert listed("kv")["Experimental"] == ["follow", "promote", "unfollow", "mirrors", "conflicts"]
