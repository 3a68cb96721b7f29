"""Shell completion: click's script for each shell, and the responses that these scripts expect.

Only the scripts come from the package click, because importing it would delay every Tab.
"""

import os

from coordd_cli.core.call import COMPLETE
from coordd_cli.core.parsing import bash_completion, typer_click


def script(shell: str) -> str:
    from click import Command
    from click.shell_completion import BashComplete, FishComplete, ZshComplete

    completer = {"bash": BashComplete, "zsh": ZshComplete, "fish": FishComplete}[shell]
    source = completer(Command("coordctl"), {}, "coordctl", COMPLETE).source()
    # typer offers nothing for a path, and relies on bash's fallback to file names.
    source = source.replace("complete -o nosort", "complete -o default -o nosort")
    # The script for fish would cut a name or description at its first comma.
    return source.replace('string split ","', 'string split --max 1 ","')


def response(shell: str, program: typer_click.Command) -> str:
    """Return the completions for the command line that the script has put into the environment."""
    words = typer_click.split_arg_string(os.environ["COMP_WORDS"])
    complete = {"bash": _bash, "zsh": _zsh, "fish": _fish}[shell]
    return "\n".join(complete(program, words, os.environ["COMP_CWORD"]))


def _up_to_cursor(words: list[str], index: int) -> list[str]:
    """Return the arguments before the cursor, followed by the incomplete word."""
    return [*words[1:index], words[index] if index < len(words) else ""]


def _bash(program: typer_click.Command, words: list[str], index: str) -> list[str]:
    words, stays = bash_completion.joined(_up_to_cursor(words, int(index)))
    stays = stays.partition("=")[2] if stays.startswith("-") else stays
    return [f"{item.type},{item.value.removeprefix(stays)}" for item in typer_click.completions(program, words)]


def _zsh(program: typer_click.Command, words: list[str], index: str) -> list[str]:
    lines = []
    for item in typer_click.completions(program, _up_to_cursor(words, int(index))):
        # zsh splits an item that has a description at its first unescaped colon.
        lines += [item.type, item.value.replace(":", r"\:") if item.help else item.value, item.help or "_"]
    return lines


def _fish(program: typer_click.Command, words: list[str], token: str) -> list[str]:
    incomplete = next(iter(typer_click.split_arg_string(token)), "")
    args = words[1:-1] if incomplete and words[-1:] == [incomplete] else words[1:]
    return [
        f"{item.type},{item.value}" + (f"\t{' '.join(item.help.split())}" if item.help else "")
        for item in typer_click.completions(program, [*args, incomplete])
    ]
