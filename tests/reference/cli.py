"""The reference of coordctl's commands."""

import inspect
import re
from collections.abc import Iterator

from typer.core import TyperGroup

from coordd_cli.core.parsing import typer_click
from tests.reference import markdown

_RANGE = re.compile(r"; [-\d.<>=]*x[-\d.<>=]*(?=[];])| +\[[-\d.<>=]*x[-\d.<>=]*\]")
"""The bounds of a number, as click writes them."""


def page() -> str:
    import typer

    from coordd_cli.index import GROUPS, HIDDEN
    from coordd_cli.program import app

    root = typer.main.get_command(app)
    assert isinstance(root, TyperGroup)
    context = typer_click.Context(root, info_name="coordctl")
    topics = {**GROUPS, "Not in `--help`": HIDDEN}
    index = markdown.table(
        ("Topic", "Commands"),
        ((topic, ", ".join(f"[{name}](#coordctl-{name})" for name in names)) for topic, names in topics.items()),
    )
    shared = (
        "Every command takes these options. See also the [settings](settings.md#coordctl) and the\n"
        "[exit codes](../environment.md#exit-codes)."
    )
    return markdown.page("coordctl", [index, shared, _parameters(context), *_subcommands(context)])


def _subcommands(parent: typer_click.Context) -> Iterator[str]:
    group = parent.command
    for name in group.list_commands(parent) if isinstance(group, TyperGroup) else ():
        command = group.get_command(parent, name)
        context = typer_click.Context(command, parent, info_name=name)
        path = " ".join(_names(context))
        yield f"{'##' if parent.parent is None else '###'} {path}"
        yield from map(_paragraph, inspect.cleandoc(command.help or "").split("\n\n"))
        yield _parameters(context)
        yield from _subcommands(context)


def _names(context: typer_click.Context) -> list[str]:
    return [*(_names(context.parent) if context.parent else ()), context.info_name or ""]


def _paragraph(text: str) -> str:
    """Keep a paragraph that click would not rewrap as preformatted text."""
    if text.startswith(("\b", "  ")):
        return "```\n" + text.removeprefix("\b\n") + "\n```"
    return markdown.prose(text)


def _parameters(context: typer_click.Context) -> str:
    rows = []
    for parameter in context.command.params:
        if (record := parameter.get_help_record(context)) is not None:
            rows.append((f"`{record[0].replace(' RANGE', '')}`", _RANGE.sub("", record[1])))
    return markdown.table(("Argument or option", "Meaning"), rows)
