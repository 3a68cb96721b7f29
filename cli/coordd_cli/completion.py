"""`coordctl completion`: print the script that lets a shell complete commands, options and names."""

from typing import Annotated

import typer

from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing import shell_completion, typer_click

SHELLS = ("bash", "zsh", "fish")


@command
def completion(
    call: Call,
    shell: Annotated[str, typer.Argument(metavar="|".join(SHELLS), help="The shell to print the script for.")],
) -> None:
    if shell not in SHELLS:
        raise UsageError(f"there is no completion for {shell!r}; give one of {', '.join(SHELLS)}")
    print(shell_completion.script(shell))


def answer(program: typer_click.Command, question: str) -> int:
    """Handle a shell's completion request in click's format, which the script expects."""
    shell, _, instruction = question.partition("_")
    if shell not in SHELLS or instruction not in ("source", "complete"):
        return 1
    text = shell_completion.script(shell) if instruction == "source" else shell_completion.response(shell, program)
    typer.echo(text.encode())
    return 0
