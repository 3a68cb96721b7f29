"""What `coordctl watch` and `coordctl template` do after a change: run a command, or print.

Both commands run until they are ended, so a failure is reported and tried again. The command that
they run ends together with coordctl.
"""

import errno
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.processes.children import describe_exit
from coordd.processes.terminal import for_stdout
from coordd_cli.call import UsageError

_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0
_FULL = (errno.ENOSPC, errno.EDQUOT)
_GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL."""


def retry_backoff() -> Backoff:
    """Return the backoff for retries, which grows from a second to a minute."""
    return Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S)


def print_when_possible(text: bytes, note: Callable[[str], None]) -> None:
    """Print all of the text. If the disk is full, wait until there is space for the rest."""
    sys.stdout.flush()
    pause = retry_backoff()
    left = memoryview(for_stdout(text))
    while left:
        try:
            left = left[os.write(sys.stdout.fileno(), left) :]
        except OSError as error:
            if error.errno not in _FULL:
                raise
            seconds = pause.next()
            if seconds == _MIN_BACKOFF_S:
                note(f"the output can't be written: {os.strerror(error.errno).lower()}; waiting for free space")
            time.sleep(seconds)


def run_handler(arguments: Sequence[str], document: bytes = b"") -> CoorddError | None:
    """Run a command with this standard input. Returns the error if it has failed."""
    try:
        process = subprocess.Popen(arguments, stdin=subprocess.PIPE)
    except OSError as error:
        return UsageError(f"{arguments[0]} can't be run: {error.strerror}")
    try:
        process.communicate(document)
    except BaseException:
        process.terminate()
        try:
            process.wait(_GRACE_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        raise
    return CoorddError(f"{arguments[0]} ended with {describe_exit(process.returncode)}") if process.returncode else None
