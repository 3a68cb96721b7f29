"""The commands of coordctl, and the modules that contain them.

A module is loaded when one of its commands is used. Loading all of them takes longer than most
commands take to run. A command with commands of its own, such as `kv`, is made by `noun`
(`command_groups.py`). `complete` is called for each command when it is loaded.
"""

import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from typing import Any

import typer

from coordd_cli import aliases
from coordd_cli.exits import ExitCode
from coordd_cli.parsing import typer_compat
from coordd_cli.parsing.command_groups import Noun, complete, explain_options
from coordd_cli.render import Renderer

GROUPS: Mapping[str, Mapping[str, str]] = {
    "Getting started": {
        "dev": "dev.dev",
        "demo": "demo.demo",
    },
    "Keys and locks": {
        "kv": "keys.sync.app",
        "txn": "keys.txn.transact",
        "lock": "locks.lock.app",
        "elect": "locks.elect.elect",
        "session": "locks.sessions.app",
    },
    "Services": {
        "services": "services.services.services",
        "checks": "services.services.checks",
        "resolve": "services.resolve.resolve",
        "watch": "watch.watch",
        "template": "template.template",
        "event": "events.event.event",
    },
    "Cluster": {
        "members": "members.cluster.members",
        "nodes": "members.cluster.nodes",
        "timeline": "events.timeline.timeline",
        "operator": "members.operator.app",
        "backup": "backups.backup",
        "snapshot": "backups.snapshot",
        "group": "groups.group.app",
        "datacenter": "datacenters.app",
    },
    "Access": {
        "acl": "access.acl.app",
        "keygen": "access.key_pairs.app",
        "tls": "access.tls.app",
    },
    "This host": {
        "info": "members.cluster.info",
        "validate": "host.validate.validate",
        "reload": "host.agent.reload",
        "maint": "host.agent.maint",
        "monitor": "host.agent.monitor",
        "leave": "host.agent.leave",
        "sql": "host.sql.sql",
        "install-units": "host.install.install_units",
    },
    "Other": {
        "import": "imports.app",
        "debug": "host.debug.debug",
        "completion": "completion.completion",
        "help": "version.help_",
        "version": "version.version",
    },
}
"""The commands, in the order of `coordctl --help`, by its headings. Each has its module in
`commands/`, and the name of the function or noun there."""
COMMANDS = {name: place for commands in GROUPS.values() for name, place in commands.items()}


class CommandTree(Noun):
    """The command `coordctl` itself. It loads the others when they are used."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        explain_options(self)

    def invoke(self, ctx: typer_compat.Context) -> Any:
        """Run the command. Errors that click finds are printed as JSON if that was asked for."""
        try:
            return super().invoke(ctx)
        except typer_compat.UsageError as error:
            if not _wants_json(sys.argv[1:], os.environ):
                raise
            Renderer("json").error(error.format_message(), "usage", ExitCode.USAGE)
            raise typer.Exit(ExitCode.USAGE) from error

    def list_commands(self, ctx: typer_compat.Context) -> list[str]:
        return list(COMMANDS)

    def headings(self, ctx: typer_compat.Context) -> Mapping[str, Iterable[str]]:
        return GROUPS

    def get_command(self, ctx: typer_compat.Context, cmd_name: str) -> typer_compat.Command | None:
        cmd_name = aliases.COMMANDS[""].get(cmd_name, cmd_name)
        # The error for an unknown name suggests those that are loaded.
        for name in (cmd_name,) if cmd_name in COMMANDS else COMMANDS:
            if name not in self.commands:
                self.commands[name] = _load(name)
        return self.commands.get(cmd_name)


def _wants_json(words: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether a command line asks for JSON. Words after `--` are another program's."""
    words = words[: words.index("--")] if "--" in words else words
    formats = [
        word.partition("=")[2] or following
        for word, following in zip(words, [*words[1:], ""], strict=False)
        if word.partition("=")[0] in ("-o", "--output", "-output")
    ]
    return (formats or [environ.get("COORD_OUTPUT", "")])[-1] == "json"


def _load(name: str) -> typer_compat.Command:
    module, _, member = COMMANDS[name].rpartition(".")
    target = getattr(import_module(f"coordd_cli.commands.{module}"), member)
    part = typer.Typer(rich_markup_mode=None)
    if isinstance(target, typer.Typer):
        part.add_typer(target, name=name)
    else:
        part.command(name)(target)
    group = typer.main.get_group(part)
    complete(group)
    return group.commands[name]
