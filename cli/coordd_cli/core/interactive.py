"""Detect whether a person has typed this command into an interactive shell.

A terminal does not prove that: `ssh -t`, `script` and `docker exec -t` give one to scripts, which
then parse the output. Every doubtful case therefore counts as a script.
"""

import os
import re
from typing import TextIO

_MAX_COMMAND_LINE = 4096
_INTERACTIVE_SHELL = (
    rb"-?([^\0]*/)?(bash|zsh|fish|ksh|mksh|dash|ash|sh|tcsh|csh)\0"
    rb"((-[il]+|--(login|interactive|norc|noprofile|noediting|posix)|--(rcfile|init-file)\0[^\0]+)\0)*"
)
"""The command line of a shell that has neither `-c` nor a script, as /proc shows it."""


def is_interactive_job(stream: TextIO) -> bool:
    """Return whether this process is the foreground job of an interactive shell, and the stream is
    that shell's terminal. Without Linux's /proc, the result is False."""
    parent = os.getppid()
    try:
        # Only job control makes a child the leader of the foreground group within its parent's session.
        if not os.tcgetpgrp(stream.fileno()) == os.tcgetpgrp(0) == os.getpid() or os.getsid(parent) != os.getsid(0):
            return False
        # sudo's monitor and `bash -ic` do that too.
        with open(f"/proc/{parent}/cmdline", "rb") as file:
            return re.fullmatch(_INTERACTIVE_SHELL, file.read(_MAX_COMMAND_LINE)) is not None
    except OSError:
        return False
