"""The parts of click on which typer's commands are built.

typer uses the package click up to 0.25, and a private copy of it from 0.26 on. Classes and exceptions
of one are unknown to the other, so coordctl takes them from here. Applications that install coordd
can then have any version of typer.
"""

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

__all__ = [
    "COMPLETE",
    "HAS_OWN_CLICK",
    "Command",
    "Context",
    "HelpFormatter",
    "NoSuchOption",
    "Parameter",
    "UsageError",
    "completions",
    "get_current_context",
]

COMPLETE = "_COORDCTL_COMPLETE"
"""The environment variable by which the shell asks for a completion."""
HAS_OWN_CLICK = find_spec("typer._click") is not None

if TYPE_CHECKING or not HAS_OWN_CLICK:
    from click import Command, Context, HelpFormatter, NoSuchOption, Parameter, UsageError, get_current_context
else:
    from typer._click import Command, Context, HelpFormatter, Parameter
    from typer._click.exceptions import NoSuchOption, UsageError
    from typer._click.globals import get_current_context


def completions(program: Command, name: str, args: list[str], incomplete: str) -> list[Any]:
    """Return the completion items for the word `incomplete`, which follows `args`."""
    if TYPE_CHECKING or not HAS_OWN_CLICK:
        from click.shell_completion import BashComplete
    else:
        from typer._completion_classes import BashComplete

    return BashComplete(program, {}, name, "").get_completions(args, incomplete)  # the same for every shell
