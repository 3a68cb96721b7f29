"""Prints the `--help` of coordctl and all its subcommands as a JSON object, with each paragraph on one line.

The build runs this script with the package's interpreter. One process for each command would take a minute.
"""

import contextlib
import io
import json
from collections.abc import Iterator

import typer
from typer.core import TyperGroup

from coordd_cli.core.parsing.typer_click import Command, Context
from coordd_cli.program import app

WIDTH = 100_000


def help_text(root: Command, words: list[str]) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        root.main([*words, "--help"], "coordctl", standalone_mode=False, terminal_width=WIDTH)
    return printed.getvalue()


def walk(context: Context, words: list[str]) -> Iterator[list[str]]:
    """Yield the words of a command and of each subcommand, even a hidden one."""
    yield words
    if isinstance(group := context.command, TyperGroup):
        for name in group.list_commands(context):
            if command := group.get_command(context, name):
                yield from walk(Context(command, context, info_name=name), [*words, name])


def main() -> None:
    root = typer.main.get_command(app)
    texts = {" ".join(["coordctl", *words]): help_text(root, words) for words in walk(Context(root), [])}
    # The default subcommand of `lock` has a name that is neither typed nor shown.
    print(json.dumps({name: text for name, text in texts.items() if text.startswith(f"Usage: {name} ")}))


if __name__ == "__main__":
    main()
