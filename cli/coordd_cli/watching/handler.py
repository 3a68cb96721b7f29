"""What `coordctl watch` and `coordctl template` do after a change: run a command, or print.

Both commands run until they are ended, so a failure is reported and tried again. The command that
is running ends together with coordctl, and so do its descendants. A daemon that an earlier run has
started keeps running.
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
from itertools import pairwise

lazy import psutil

from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.processes.children import GUARD, describe_exit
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

    With a timeout the command gets a process group of its own, which also reveals its orphans.
    Otherwise it stays in coordctl's group, where it can use the terminal.
    """
    try:
        process = child_command.start(arguments, stdin=subprocess.PIPE, process_group=0 if timeout_s else None)
    except OSError as error:
        return UsageError(f"{arguments[0]} can't be run: {error.strerror}")
    job, deadline = _Job(process, is_group=bool(timeout_s)), time.monotonic() + (timeout_s or math.inf)
    try:
        # After a timeout of its own, `communicate` would not send the rest of the document.
        waiter = threading.Thread(target=process.communicate, args=(document,), name="coordctl-command", daemon=True)
        waiter.start()
        while waiter.is_alive() and process.poll() is None and (left := deadline - time.monotonic()) > 0:
            waiter.join(min(left, _CHECK_S))
            if waiter.is_alive():
                job.scan()  # Ctrl-C may kill the command first, and its children then have another parent
            meanwhile()
    except BaseException:
        if process.poll() != 0:  # a command that has succeeded may leave a daemon
            job.stop()
        raise
    if waiter.is_alive() and time.monotonic() >= deadline:
        job.stop()
        return CoorddError(f"{arguments[0]} was killed after {timeout_s:g} s (--command-timeout)")
    return CoorddError(f"{arguments[0]} ended with {describe_exit(status)}") if (status := process.wait()) else None


class _Job:
    """A command and its descendants. With `is_group`, the command leads a process group."""

    def __init__(self, command: subprocess.Popen[bytes], *, is_group: bool) -> None:
        self._command = command
        self._is_group = is_group
        self._descendants: list[psutil.Process] = []

    def scan(self) -> None:
        """Update the list of descendants. A known one stays in it after its parent has exited."""
        descendants: dict[psutil.Process, None] = {}
        if self._command.poll() is None:
            with suppress(psutil.Error, OSError):  # there may be no /proc
                descendants |= dict.fromkeys(psutil.Process(self._command.pid).children(recursive=True))
        for orphan in self._descendants:
            with suppress(psutil.Error):
                if orphan not in descendants and orphan.is_running():
                    descendants |= dict.fromkeys([orphan, *orphan.children(recursive=True)])
        self._descendants = list(descendants)

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL to whatever is left after the grace period."""
        deadline = time.monotonic() + _GRACE_S
        try:
            self._send(signal.SIGTERM)
            while self._send(0) and time.monotonic() < deadline:
                time.sleep(_EXIT_POLL_S)
        finally:
            if self._send(signal.SIGKILL):
                with suppress(subprocess.TimeoutExpired):  # a process in uninterruptible sleep
                    self._command.wait(_GRACE_S)

    def _send(self, number: int) -> bool:
        """Signal each process once, and return whether there was any. Parents come first, so that a
        script does not go on to its next step."""
        self.scan()
        leader, is_sent = self._command.pid, False
        with suppress(ProcessLookupError, PermissionError):
            if self._is_group or self._command.poll() is None:
                os.kill(-leader if self._is_group else leader, number)
                is_sent = True
        for process in self._descendants:
            with suppress(psutil.Error, ProcessLookupError, PermissionError):
                is_signalled = self._is_group and os.getpgid(process.pid) == leader
                is_spared = number == signal.SIGKILL and _is_guard(process)
                if not (is_signalled or is_spared) and process.status() != psutil.STATUS_ZOMBIE:
                    os.kill(process.pid, number)
                    is_sent = True
        return is_sent


def _is_guard(process: psutil.Process) -> bool:
    """Return whether a process is the guard of a `coordctl lock`. Once its parent has died, the guard
    kills the rest of the locked job and exits. It can also kill the processes of other users."""
    return any(path.endswith(f"/{GUARD.name}") and mode == "guard" for path, mode in pairwise(process.cmdline()))
