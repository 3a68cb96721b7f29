"""Build the tree of commands lazily: only the commands on the command line are imported and built.

`index.py` lists the top-level commands. A command with subcommands, such as `kv`, is made by
`noun` (`command_groups.py`). typer would build all its subcommands at once, at a millisecond or two each.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from functools import cache, partial
from importlib import import_module
from inspect import getdoc
from typing import Any, cast

import typer
from typer.core import TyperCommand
from typer.models import CommandInfo, TyperInfo

from coordd_cli.core.exits import ExitCode
from coordd_cli.core.parsing import typer_click
from coordd_cli.core.parsing.command_groups import Noun, complete, explain_options
from coordd_cli.core.render import Renderer
from coordd_cli.index import COMMANDS, GROUPS, HIDDEN

type _Builders = Mapping[str, Callable[[], typer_click.Command]]


class CommandTree(Noun):
    """The command `coordctl` itself. It loads the others when they are used."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        _set_subcommands(self, {name: partial(_load, name) for name in COMMANDS})
        explain_options(self)

    def make_context(
        self, info_name: str | None, args: list[str], parent: typer_click.Context | None = None, **extra: Any
    ) -> typer_click.Context:
        with _usage_errors_as_json():
            return super().make_context(info_name, args, parent, **extra)

    def invoke(self, ctx: typer_click.Context) -> Any:
        with _usage_errors_as_json():
            return super().invoke(ctx)

    def headings(self, ctx: typer_click.Context) -> Mapping[str, Iterable[str]]:
        return GROUPS

    def help_of(self, name: str) -> str:
        return COMMANDS[name].help

    def shell_complete(self, ctx: typer_click.Context, incomplete: str) -> list[Any]:
        """Complete commands and options as click does, but without loading the commands."""
        names = [
            typer_click.CompletionItem(name, help=TyperCommand(name, help=entry.help).get_short_help_str())
            for name, entry in COMMANDS.items()
            if name.startswith(incomplete) and name not in HIDDEN
        ]
        return [*names, *typer_click.Command.shell_complete(self, ctx, incomplete)]


@contextmanager
def _usage_errors_as_json() -> Iterator[None]:
    """Print the errors that click finds as JSON if that was asked for. Without arguments, the error is the help."""
    try:
        yield
    except typer_click.UsageError as error:
        if not sys.argv[1:] or not _wants_json(sys.argv[1:], os.environ):
            raise
        Renderer("json").error(error.format_message(), "usage", ExitCode.USAGE)
        raise typer.Exit(ExitCode.USAGE) from error


def _wants_json(words: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether a command line asks for JSON. Words after `--` are another program's."""
    words = words[: words.index("--")] if "--" in words else words
    formats = [
        word.partition("=")[2] or following
        for word, following in zip(words, [*words[1:], ""], strict=False)
        if word.partition("=")[0] in ("-o", "--output", "-output")
    ]
    return (formats or [environ.get("COORD_OUTPUT", "")])[-1] == "json"


class _LazyCommands(Mapping[str, typer_click.Command]):
    """The subcommands of a command by name. Each is built on first access.
    `load_all` returns the complete set if `builders` is only a part of it."""

    def __init__(self, builders: _Builders, load_all: Callable[[], _Builders] | None) -> None:
        self._known = builders
        self._all: Callable[[], _Builders] = cache(load_all) if load_all else lambda: builders
        self._built: dict[str, typer_click.Command] = {}

    def __getitem__(self, name: str) -> typer_click.Command:
        if name not in self._built:
            self._built[name] = (self._known.get(name) or self._all()[name])()
        return self._built[name]

    def __contains__(self, name: object) -> bool:
        return name in self._known or name in self._all()

    def __iter__(self) -> Iterator[str]:
        return iter(self._all())

    def __len__(self) -> int:
        return len(self._all())


def _set_subcommands(noun: Noun, builders: _Builders, load_all: Callable[[], _Builders] | None = None) -> None:
    # click only reads the mapping.
    noun.commands = cast(MutableMapping[str, typer_click.Command], _LazyCommands(builders, load_all))


def _load(name: str) -> typer_click.Command:
    """Import and build a top-level command."""
    entry = COMMANDS[name]
    module, _, member = entry.target.rpartition(".")
    target = getattr(import_module(f"coordd_cli.{module}"), member)
    if isinstance(target, typer.Typer):
        return _build_noun(TyperInfo(target, name=name, help=entry.help), entry.more_verbs)
    return _build_verb(CommandInfo(name, callback=target, help=f"{entry.help}\n\n{getdoc(target) or ''}"))


def _build_verb(declared: CommandInfo) -> typer_click.Command:
    parent = typer.Typer(rich_markup_mode=None)
    parent.registered_commands.append(declared)
    return _build_only_child(parent)


def _build_noun(declared: TyperInfo, more_verbs: str = "") -> typer_click.Command:
    """Build a noun, and leave its subcommands for later."""
    app = declared.typer_instance
    assert app is not None
    bare = copy(declared)
    bare.typer_instance = copy(app)
    bare.typer_instance.registered_commands, bare.typer_instance.registered_groups = [], []
    parent = typer.Typer(rich_markup_mode=None)
    parent.registered_groups.append(bare)
    noun = _build_only_child(parent)
    assert isinstance(noun, Noun)
    _set_subcommands(noun, _builders_of(app), partial(_builders_of, app, more_verbs))
    return noun


def _builders_of(app: typer.Typer, more_verbs: str = "") -> _Builders:
    if more_verbs:
        import_module(f"coordd_cli.{more_verbs}")
    verbs = {_name_of(verb): partial(_build_verb, verb) for verb in app.registered_commands}
    return verbs | {str(inner.name): partial(_build_noun, inner) for inner in app.registered_groups}


def _name_of(verb: CommandInfo) -> str:
    assert verb.callback is not None
    return verb.name or typer.main.get_command_name(verb.callback.__name__)


def _build_only_child(parent: typer.Typer) -> typer_click.Command:
    (command,) = typer.main.get_group(parent).commands.values()
    complete(command)
    return command
