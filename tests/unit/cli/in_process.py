"""Runs coordctl in the test's process, for tests of its parsing and output. That takes a quarter of a fork's time."""

import functools
import io
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from tempfile import TemporaryFile
from unittest import mock

import pytest
import typer

from coordd_cli.core.call import COMPLETE
from coordd_cli.program import app

TIMEOUTS = (
    "coordd.client.request_types._LEAVE_S",
    "coordd_cli.core.connect.SERVER_TIMEOUT_S",
    "coordd_cli.core.explanations.READ_TIMEOUT_S",
    "coordd_cli.core.parsing.completion.SECONDS",
    "coordd_cli.core.losses.READ_TIMEOUT_S",
)
"""These are too short for a busy machine, so tests raise them to a minute."""
_NEEDS_A_PROCESS = frozenset({"demo", "dev", "elect", "follow", "lock", "template", "watch"})
"""Commands that start other programs or run until a signal."""


@functools.cache
def command() -> Callable[..., object]:
    """Return coordctl's command tree, which takes longer to build than most commands take to run."""
    return typer.main.get_command(app)


def is_possible(arguments: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Return whether the command can run here. The streams and the environment are global, so only one can at a time."""
    return (
        threading.current_thread() is threading.main_thread()
        and _NEEDS_A_PROCESS.isdisjoint(arguments)
        and COMPLETE not in environment
        and not any("/dev/" in word for word in arguments)
    )


def run(arguments: Sequence[str], environment: Mapping[str, str], stdin: bytes) -> subprocess.CompletedProcess[str]:
    """Run a command like `fork_server.run`."""
    with ExitStack() as stack:
        files = {name: stack.enter_context(TemporaryFile()) for name in ("stdin", "stdout", "stderr")}
        files["stdin"].write(stdin)
        files["stdin"].seek(0)
        for name, file in files.items():
            errors = "backslashreplace" if name == "stderr" else "surrogateescape"
            stream = stack.enter_context(io.TextIOWrapper(file, "utf-8", errors, write_through=True))
            stack.enter_context(mock.patch.object(sys, name, stream))
        stack.enter_context(mock.patch.object(sys, "argv", ["coordctl", *arguments]))
        for timeout in TIMEOUTS:
            stack.enter_context(mock.patch(timeout, 60.0))
        stack.enter_context(mock.patch.dict(os.environ, environment, clear=True))
        stack.enter_context(mock.patch.object(logging.root, "handlers", []))  # the library's warnings go to stderr
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        with pytest.raises(SystemExit) as exited:
            command()(prog_name="coordctl")
        output = []
        for file in (files["stdout"], files["stderr"]):
            file.seek(0)
            output.append(file.read().decode("utf-8", "surrogateescape"))
    return subprocess.CompletedProcess(["coordctl", *arguments], exited.value.code or 0, *output)
