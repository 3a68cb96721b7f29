"""`coordctl help` and `coordctl version`. Both may also follow a noun: `coordctl kv help put`."""

from typing import Annotated

import typer

from coordd.version import version as installed
from coordd_cli.core.call import Call, command
from coordd_cli.core.parsing import typer_click


@command
def help_(
    call: Call,
    words: Annotated[list[str] | None, typer.Argument(metavar="[COMMAND]...", help="Such as kv put.")] = None,
) -> None:
    from coordd_cli.core.parsing.command_groups import show_help

    above = typer_click.get_current_context().parent
    if above is not None:
        show_help(above, words or ())


@command
def version(call: Call) -> None:
    call.render.done(f"coordctl {installed()}", version=installed())
