"""The completers for each shell: click's scripts and formats, applied to typer's commands."""

from collections.abc import Mapping
from typing import Any, cast

import click
from click.shell_completion import FishComplete, ShellComplete, ZshComplete

from coordd_cli.core.call import COMPLETE
from coordd_cli.core.parsing import typer_click
from coordd_cli.core.parsing.bash_completion import BashWords


class _TyperComplete(ShellComplete):
    def __init__(self, program: typer_click.Command) -> None:
        super().__init__(cast(click.Command, program), {}, "coordctl", COMPLETE)  # only `get_completions` uses it
        self._program = program

    def get_completions(self, args: list[str], incomplete: str) -> list[Any]:
        return typer_click.completions(self._program, self.prog_name, args, incomplete)


class _Bash(_TyperComplete, BashWords):
    # typer offers nothing for a path, and relies on the shell's fallback to file names.
    source_template = BashWords.source_template.replace("complete -o nosort", "complete -o default -o nosort")


class _Zsh(_TyperComplete, ZshComplete):
    pass


class _Fish(_TyperComplete, FishComplete):
    # click's script would cut a name or description at its first comma.
    source_template = FishComplete.source_template.replace('string split ","', 'string split --max 1 ","')


COMPLETERS: Mapping[str, type[_TyperComplete]] = {"bash": _Bash, "zsh": _Zsh, "fish": _Fish}
