"""`coordctl completion`: print the script that lets a shell complete commands, options and names."""

from typing import Annotated

import click
import typer

from coordd_cli.call import Call, UsageError, command
from coordd_cli.parsing.completion import COMPLETE

SHELLS = ("bash", "zsh", "fish")


@command
def completion(
    call: Call,
    shell: Annotated[str, typer.Argument(metavar="|".join(SHELLS), help="The shell to print the script for.")],
) -> None:
    """Print a shell completion script. For bash, add eval "$(coordctl completion bash)" to ~/.bashrc."""
    from click.shell_completion import get_completion_class

    completer = get_completion_class(shell) if shell in SHELLS else None
    if completer is None:
        raise UsageError(f"there is no completion for {shell!r}; give one of {', '.join(SHELLS)}")
    print(completer(click.get_current_context().find_root().command, {}, "coordctl", COMPLETE).source())


def answer(program: click.Command, question: str) -> int:
    """Handle a shell's completion request with click, because typer expects its own shell
    function."""
    from click.shell_completion import add_completion_class, shell_complete

    from coordd_cli.parsing.bash_completion import BashWords

    add_completion_class(BashWords)
    return shell_complete(program, {}, "coordctl", COMPLETE, question)
