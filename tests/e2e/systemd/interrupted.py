"""Runs coordctl, and kills it just after the first change that no earlier run has made: python interrupted.py ARGUMENT…

Repeating a command until it succeeds thus interrupts it once after each of its steps. ~/changes lists them.
"""

import os
import signal
from collections.abc import Callable
from pathlib import Path

from coordd_cli.core.connect import Link
from coordd_cli.main import main
from coordd_cli.setup import host

CHANGES = Path("~/changes").expanduser()


def kill_after(owner: object, name: str, describe: Callable[..., object]) -> None:
    function = getattr(owner, name)

    def killing(*arguments: object) -> object:
        result, change = function(*arguments), describe(*arguments)
        if change and (line := f"{name} {change}") not in CHANGES.read_text().splitlines():
            with CHANGES.open("a") as file:
                print(line, file=file)
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    setattr(owner, name, killing)


if __name__ == "__main__":
    kill_after(os, "replace", lambda _, path: path if str(path).startswith(("/etc", str(Path.home()))) else "")
    kill_after(host, "delete", str)
    kill_after(host, "systemctl", lambda *arguments: arguments)
    kill_after(host, "_run", lambda _, command: "" if "show" in command else command)
    kill_after(Link, "write", lambda _, command, kind: (type(command).__name__, getattr(command, "description", "")))
    main()
