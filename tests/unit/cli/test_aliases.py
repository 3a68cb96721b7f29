"""Former names of commands and flags keep working, and are hidden from `--help`."""

import pytest
import typer
from typer.core import TyperGroup

from coordd_cli import aliases, main
from coordd_cli.parsing import typer_compat
from coordd_cli.program import app


def parse(line: str) -> typer_compat.Context:
    """Parse a command line without running it, and return the context of its last command."""
    root = typer.main.get_command(app)
    context, args = typer_compat.Context(root, info_name="coordctl"), line.split()
    while args and isinstance(context.command, TyperGroup):
        name, command, args = context.command.resolve_command(context, args)
        assert command is not None
        if not isinstance(command, TyperGroup):
            return command.make_context(name, args, parent=context)
        context = typer_compat.Context(command, info_name=name, parent=context)
    return context


def test_app_keeps_its_released_place() -> None:
    assert main.app is app


@pytest.mark.parametrize(
    ("path", "former", "current"), [(path, *pair) for path, names in aliases.COMMANDS.items() for pair in names.items()]
)
def test_former_command_is_a_hidden_alias(path: str, former: str, current: str) -> None:
    context = parse(path)
    group = context.command
    assert isinstance(group, TyperGroup)
    assert group.get_command(context, former) is group.get_command(context, current) is not None
    assert current in group.list_commands(context)
    assert former not in group.list_commands(context)


@pytest.mark.parametrize("flag", ["--limit 2", "--places 2", "--places=2", "-places 2"])
@pytest.mark.parametrize("line", ["lock run a {} -- echo --places 3", "lock run {} a echo --places 3"])
def test_places_is_a_hidden_alias_of_limit(line: str, flag: str) -> None:
    context = parse(line.format(flag))  # `run` is the implicit verb of `lock NAME`
    assert (context.params["name"], context.params["limit"]) == ("a", 2)
    assert list(context.params["arguments"]) == ["echo", "--places", "3"]
    assert "--places" not in context.get_help()
