"""The reference of coordctl's commands."""

import inspect
import re
from collections.abc import Iterable, Iterator

from typer.core import TyperArgument, TyperGroup

from coordd_cli.core.parsing import typer_click
from tests.reference import markdown

_RANGE = re.compile(r"; [-\d.<>=]*x[-\d.<>=]*(?=[];])| +\[[-\d.<>=]*x[-\d.<>=]*\]")
"""The bounds of a number, as click writes them."""
_REPEATABLE = " May be repeated."
_MAX_REPEATED_WORDS = 5
"""A meaning of this length is as short as a reference to it."""
_HEADER = ("Argument or option", "Meaning")
_DETAILS = {
    "lock run": "[locks](../locks.md), and [COORD_LOCK_TOKEN and COORD_LOCK_NAME](locks.md#what-a-command-inherits)",
    "status": "[its rows and exit codes](status.md)",
    "services maintenance": "[how it waits](restarts.md#waiting-for-maintenance)",
    "services restart": "[rolling restarts](restarts.md)",
    "watch": "[watches](../watches.md)",
    "template": "[templates](../watches.md#templates)",
    "operator recover": "[recovery](../recovery.md)",
    "acl bootstrap": "[access control](../access.md)",
    "import consul": "[the procedure](consul-migration.md#migrate-by-hand)",
}
"""Pages that have what a command's help says after its first paragraph."""

type _Shown = dict[tuple[object, ...], str]
"""The first command that has shown a row, or a whole help."""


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
        "An argument is required unless it is in brackets, and `...` marks what may be repeated.\n"
        "Every command takes these options. See also the [settings](settings.md#coordctl) and the\n"
        "[exit codes](../environment.md#exit-codes)."
    )
    return markdown.page(
        "coordctl", [index, shared, markdown.table(_HEADER, _rows(context)), *_subcommands(context, {})]
    )


def _subcommands(parent: typer_click.Context, shown: _Shown) -> Iterator[str]:
    group = parent.command
    for name in group.list_commands(parent) if isinstance(group, TyperGroup) else ():
        command = group.get_command(parent, name)
        context = typer_click.Context(command, parent, info_name=name)
        path = " ".join(_names(context)[1:])
        yield f"{'##' if parent.parent is None else '###'} coordctl {path}"
        original = shown.setdefault((command.help, *_rows(context)), path)
        if original != path:
            yield f"The same as {_link(original)}."
            continue
        summary, *details = map(_paragraph, inspect.cleandoc(command.help or "").split("\n\n"))
        yield from [f"{summary} See {_DETAILS[path]}."] if path in _DETAILS else [summary, *details]
        yield markdown.table(_HEADER, _without_repetition(_rows(context), path, shown))
        yield from _subcommands(context, shown)


def _names(context: typer_click.Context) -> list[str]:
    return [*(_names(context.parent) if context.parent else ()), context.info_name or ""]


def _paragraph(text: str) -> str:
    """Keep a paragraph that click would not rewrap as preformatted text."""
    if text.startswith(("\b", "  ")):
        return "```\n" + text.removeprefix("\b\n") + "\n```"
    return markdown.prose(text)


def _link(path: str) -> str:
    return f"[{path}](#coordctl-{path.replace(' ', '-')})"


def _rows(context: typer_click.Context) -> Iterator[tuple[str, str]]:
    for parameter in context.command.params:
        if (record := parameter.get_help_record(context)) is not None:
            label, meaning = record[0].replace(" RANGE", ""), _RANGE.sub("", record[1])
            if isinstance(parameter, TyperArgument):
                meaning = meaning.removesuffix("[required]")
            elif _REPEATABLE in meaning:
                label, meaning = f"{label}...", meaning.replace(_REPEATABLE, "")
            yield f"`{label}`", meaning


def _without_repetition(rows: Iterable[tuple[str, str]], path: str, shown: _Shown) -> Iterator[tuple[str, str]]:
    """Refer to the earlier command that explains an option. An argument keeps its row, because the order matters."""
    borrowed: dict[str, list[str]] = {}
    for row in rows:
        label, meaning = row
        original = shown.setdefault(row, path)
        if original == path or not label.startswith("`-") or len(meaning.split()) <= _MAX_REPEATED_WORDS:
            yield row
        else:
            borrowed.setdefault(original, []).append(label)
    yield from ((", ".join(labels), f"See {_link(original)}.") for original, labels in borrowed.items())
