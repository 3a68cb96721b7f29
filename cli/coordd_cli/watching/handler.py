"""What `coordctl watch` and `coordctl template` do after a change: run a command, or print.

Both commands run until they are ended, so a failure is reported and tried again. The command that
they run ends together with coordctl.
"""

import errno
import math
import os
import select
import signal
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.processes.children import describe_exit
from coordd.processes.terminal import for_stdout
from coordd_cli.core import child_command
from coordd_cli.core.call import UsageError

_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0
_FULL = (errno.ENOSPC, errno.EDQUOT)
_GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL."""
_CHECK_S, _EXIT_POLL_S = 0.5, 0.02


def retry_backoff() -> Backoff:
    """Return the backoff for retries, which grows from a second to a minute."""
    return Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S)


def print_when_possible(text: bytes, note: Callable[[str], None]) -> None:
    """Print all of the text. If the disk is full, wait until there is space for the rest. A pipe
    that nobody reads is reported once."""
    from coordd.client.protocol.progress import WARN_S

    sys.stdout.flush()
    pause = retry_backoff()
    left = memoryview(for_stdout(text))
    stdout = sys.stdout.fileno()
    may_block = stat.S_IFMT(os.fstat(stdout).st_mode) in (stat.S_IFIFO, stat.S_IFSOCK)
    while left:
        if may_block and not select.select((), (stdout,), (), WARN_S)[1]:
            note(f"the output is blocked: nothing has read it for {WARN_S:.0f} s, and changes wait until it is read")
            may_block = False
        try:
            # A writable pipe takes only PIPE_BUF bytes without blocking.
            left = left[os.write(stdout, left[: select.PIPE_BUF] if may_block else left) :]
        except OSError as error:
            if error.errno not in _FULL:
                raise
            seconds = pause.next()
            if seconds == _MIN_BACKOFF_S:
                note(f"the output can't be written: {os.strerror(error.errno).lower()}; waiting for free space")
            time.sleep(seconds)


class CommandTimer:
    """Decides when a running command is reported, because changes wait for it. No I/O."""

    def __init__(self, name: str, now: float) -> None:
        self._name, self._started_at = name, now
        self._has_warned = False

    def warning(self, now: float) -> str:
        """Return the warning once it is due, and otherwise ""."""
        from coordd.client.protocol.progress import WARN_S

        if self._has_warned or (age := now - self._started_at) <= WARN_S:
            return ""
        self._has_warned = True
        return (
            f"{self._name} has been running for {age:.0f} s, and no change is applied until it exits; "
            "--command-timeout limits that time"
        )


def run_handler(
    arguments: Sequence[str],
    document: bytes = b"",
    *,
    timeout_s: float = 0.0,
    meanwhile: Callable[[], None] = lambda: None,
) -> CoorddError | None:
    """Run a command with this standard input, and return the error if it has failed. `meanwhile` is
    called regularly while it runs.

    With a timeout the command gets a process group of its own, which is killed as a whole. Otherwise
    it stays in coordctl's group, where it can use the terminal.
    """
    try:
        process = child_command.start(arguments, stdin=subprocess.PIPE, process_group=0 if timeout_s else None)
    except OSError as error:
        return UsageError(f"{arguments[0]} can't be run: {error.strerror}")
    deadline = time.monotonic() + (timeout_s or math.inf)
    try:
        # After a timeout of its own, `communicate` would not send the rest of the document.
        waiter = threading.Thread(target=process.communicate, args=(document,), name="coordctl-command", daemon=True)
        waiter.start()
        while waiter.is_alive() and process.poll() is None and (left := deadline - time.monotonic()) > 0:
            waiter.join(min(left, _CHECK_S))
            meanwhile()
    except BaseException:
        _stop(process, is_group=bool(timeout_s))
        raise
    if waiter.is_alive() and time.monotonic() >= deadline:
        _stop(process, is_group=True)
        return CoorddError(f"{arguments[0]} was killed after {timeout_s:g} s (--command-timeout)")
    return CoorddError(f"{arguments[0]} ended with {describe_exit(status)}") if (status := process.wait()) else None


def _stop(process: subprocess.Popen[bytes], *, is_group: bool) -> None:
    """Send SIGTERM, and SIGKILL to whatever is left after the grace period."""

    def send(number: int) -> bool:
        has_exited = process.poll() is not None
        with suppress(ProcessLookupError, PermissionError):
            if is_group or not has_exited:
                os.kill(-process.pid if is_group else process.pid, number)
                return True
        return False

    deadline = time.monotonic() + _GRACE_S
    send(signal.SIGTERM)
    try:
        while send(0) and time.monotonic() < deadline:
            time.sleep(_EXIT_POLL_S)
    finally:
        if send(signal.SIGKILL):
            with suppress(subprocess.TimeoutExpired):  # a process in uninterruptible sleep
                process.wait(_GRACE_S)
