"""The only module that imports from typer's private copy of click.

typer exports none of these names, and does not recognize the classes and exceptions of the package click.
"""

from typer._click import Command, Context, HelpFormatter, Parameter
from typer._click.exceptions import NoSuchOption, UsageError
from typer._click.globals import get_current_context
from typer._click.shell_completion import CompletionItem, split_arg_string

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
    "split_arg_string",
]


def completions(program: Command, words: list[str]) -> list[CompletionItem]:
    """Return the completion items for the last of the words that follow the program's name."""
    from typer._completion_classes import BashComplete

    return BashComplete(program, {}, "coordctl", "").get_completions(words[:-1], words[-1])  # the same for every shell
