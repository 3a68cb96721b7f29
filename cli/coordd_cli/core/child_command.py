"""Starts the program that a user has given to a command. `lock` and `elect` start theirs through
their guard (`coordd/processes/guarded.py`), by the same rule."""

import errno
import subprocess
from collections.abc import Sequence
from typing import Any

from coordd.processes.guarded import in_shell


def start(arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a program with the options of `Popen`. Like execvp(3), pass a script without a #! line to
    the shell. Raises: OSError."""
    try:
        return subprocess.Popen(arguments, **options)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    return subprocess.Popen(in_shell(list(arguments)), **options)
