"""The only module that imports from typer's private copy of click.

typer exports none of these names, and does not recognize the classes and exceptions of the package click.
"""

from typer._click import Command, Context, HelpFormatter, Parameter
from typer._click.exceptions import NoSuchOption, UsageError
from typer._click.globals import get_current_context
from typer._click.shell_completion import CompletionItem

__all__ = [
    "Command",
    "CompletionItem",
    "Context",
    "HelpFormatter",
    "NoSuchOption",
    "Parameter",
    "UsageError",
    "completions",
    "get_current_context",
]


def completions(program: Command, name: str, args: list[str], incomplete: str) -> list[CompletionItem]:
    """Return the completion items for the word `incomplete`, which follows `args`."""
    from typer._completion_classes import BashComplete

    return BashComplete(program, {}, name, "").get_completions(args, incomplete)  # the same for every shell
