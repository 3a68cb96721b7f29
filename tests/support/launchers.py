"""Launchers for `LocalProgram`: the ways in which tests start a server or an agent."""

import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import cast

from coordd.processes.children import MODULES, Daemon, clean_environment
from coordd.testing.programs import Launcher, LocalProgram
from tests.support import fork_server


def command_launcher(command: Sequence[object], **variables: str) -> Launcher:
    """Return a launcher that runs this command line, with these additional environment variables."""

    def launch(program: LocalProgram) -> Daemon:
        environment = clean_environment(program.directory, **variables)
        return Daemon.start(program.name, [str(word) for word in command], program.log_file, environment)

    return launch


def python_launcher(
    environment: Mapping[str, str],
    *,
    preload: Sequence[str] = (),
    source: str = "",
    python: str = "",
    stderr: int | None = None,
    fork: bool = True,
    json_log: bool = True,
) -> Launcher:
    """Return a launcher that calls the program's `main` after the Python statements in `preload`.

    Args:
        source: the PYTHONPATH of another version of coordd.
        python: an interpreter to start anew, such as that of another installation.
        stderr: a file descriptor to use in place of the log file.
        fork: use the fork server, which is faster but has already imported the program's modules.
    """
    environment = {**environment, "PYTHONPATH": source} if source else environment

    def launch(program: LocalProgram) -> Daemon:
        options = ["--config", str(program.config), *(["--log-format", "json"] if json_log else [])]
        command = python_command(program.command, options, preload, python)
        with program.log_file.open("ab") as log:
            log_start, output = log.tell(), log.fileno() if stderr is None else stderr
            if fork:
                # Another version needs a new interpreter. Through the fork server, it still dies with the tests.
                first = exec_statement(command) if source or python else "\n".join(preload)
                process: object = fork_server.start(program.command, options, environment, stderr=output, first=first)
            else:
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=output, env=environment)
        return Daemon(program.name, cast("subprocess.Popen[bytes]", process), program.log_file, log_start)

    return launch


def python_command(name: str, arguments: Sequence[str], preload: Sequence[str] = (), python: str = "") -> list[str]:
    """Return a command line that runs the `preload` statements, and then coordd, coordd-agent or coordctl."""
    code = "\n".join([*preload, f"from {MODULES[name]} import main", "raise SystemExit(main())"])
    return [python or sys.executable, "-c", code, *arguments]


def exec_statement(command: list[str]) -> str:
    """Return a statement that replaces a forked process with this command."""
    return f"import os; os.execv({command[0]!r}, {command!r})"


def shift_clock(seconds: int) -> str:
    """Return a `preload` statement that puts the program's wall clock ahead by this much."""
    return (
        "import time; now, now_ns = time.time, time.time_ns;"
        f"time.time = lambda: now() + {seconds}; time.time_ns = lambda: now_ns() + {seconds} * 10**9"
    )
