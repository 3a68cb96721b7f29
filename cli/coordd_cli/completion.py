"""`coordctl completion`: print the script that lets a shell complete commands, options and names."""

from typing import Annotated

import typer

from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing import typer_compat
from coordd_cli.core.parsing.typer_compat import COMPLETE

SHELLS = ("bash", "zsh", "fish")


@command
def completion(
    call: Call,
    shell: Annotated[str, typer.Argument(metavar="|".join(SHELLS), help="The shell to print the script for.")],
) -> None:
    from coordd_cli.core.parsing.shell_completion import COMPLETERS

    if shell not in SHELLS:
        raise UsageError(f"there is no completion for {shell!r}; give one of {', '.join(SHELLS)}")
    program = typer_compat.get_current_context().find_root().command
    print(COMPLETERS[shell](program, {}, "coordctl", COMPLETE).source())


def answer(program: typer_compat.Command, question: str) -> int:
    """Handle a shell's completion request in click's format, which the script expects."""
    from click.shell_completion import add_completion_class, shell_complete

    from coordd_cli.core.parsing.shell_completion import COMPLETERS

    for completer in COMPLETERS.values():
        add_completion_class(completer)
    return shell_complete(program, {}, "coordctl", COMPLETE, question)
