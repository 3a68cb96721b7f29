"""Runs coordctl, and kills it just before or after its first change: python killed.py before|after ARGUMENT…

The arguments of each program that it starts are appended to ~/commands.
"""

import os
import signal
import sys
from collections.abc import Callable

from coordd_cli.core.connect import Link
from coordd_cli.main import main
from coordd_cli.setup import cluster, host, steps


def kill_at(owner: object, name: str, has_changed: Callable[..., bool] = lambda *_: True) -> None:
    function = getattr(owner, name)

    def killing(*arguments: object) -> object:
        is_change = has_changed(*arguments)
        result = None if is_change and MOMENT == "before" else function(*arguments)
        if is_change:
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    setattr(owner, name, killing)


def record(event: str, arguments: tuple[object, ...]) -> None:
    if event == "subprocess.Popen":
        with open(os.path.expanduser("~/commands"), "a") as file:
            print(arguments[1], file=file)


if __name__ == "__main__":
    MOMENT = sys.argv.pop(1)
    sys.addaudithook(record)
    steps._BOOTSTRAP_S = 0  # the first host bootstraps only afterwards
    kill_at(os, "replace")
    kill_at(host, "delete", lambda path: path.exists())
    kill_at(host, "_run", lambda unit, command: "show" not in command)
    kill_at(cluster, "bootstrap")
    kill_at(Link, "write")
    main()
