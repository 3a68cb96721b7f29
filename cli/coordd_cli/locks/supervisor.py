"""coordctl's side of a command under a lock: start the guard, and keep extending its deadline.

    coordctl          renews the lock          ┐ in the process group that the shell
    ├─ witness.py     observes group signals   ┘ has made for the job
    └─ guarded.py     enforces the deadline      in a session of its own
       └─ COMMAND                                in coordctl's process group

The shell and the terminal therefore treat the command as they do under flock(1). `guarded.py` has
the contract and the protocol. Both helpers start before the wait for the lock, because an upgrade may
replace their files, or Python itself, during the wait.

All of this works only on the main thread, where signals arrive.
"""

import contextlib
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Self

from coordd.errors import CoorddError
from coordd.processes import guarded
from coordd.processes.children import GUARD, READY_S, describe_exit
from coordd_cli.core.signals import handled

_PYTHON = (sys.executable, "-I", "-S")
_FROM_BYTECODE = (
    "import sys; from importlib.machinery import SourceFileLoader as Loader; "
    "del sys.argv[0]; exec(Loader('__main__', sys.argv[0]).get_code(None))"
)
"""Runs a script from its cached bytecode. Python would compile it at each start."""
_WITNESS = Path(__file__).with_name("witness.py")
_MAX_POLL_S = 0.25
"""Maximum interval between checks of the remaining time, which can shrink at any moment."""
_DEADLINE_PRECISION = 0.001


@dataclass(frozen=True)
class Outcome:
    """A command's exit code (128 + number for a signal), and whether it was killed because of its
    lock."""

    status: int
    lock_lost: bool
    survivors: str
    """Processes that could not be killed, for a message."""
    interrupts: frozenset[int]
    """The signals of `guarded.TERMINATING` that coordctl received while the command ran."""


class Supervisor:
    """Runs one command under one lock. Enter it before waiting for the lock, then call `run` once.
    `markers` show the command's descendants which locks are held (`nesting.py`)."""

    def __init__(
        self, arguments: Sequence[str], environment: Mapping[str, str], grace: float, markers: Sequence[str]
    ) -> None:
        self._markers = markers
        self._arguments = arguments
        self._environment = environment
        self._grace = grace
        self._forwarded = guarded.not_ignored(guarded.FORWARDED)
        self._reported: dict[str, str] = {}
        self._interrupts: set[int] = set()

    def __enter__(self) -> Self:
        guarded.adopt_orphans()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # exit codes are discarded while it is ignored
        with contextlib.ExitStack() as cleanup:
            self._start_helpers(cleanup)
            self._wait_for_report()
            self._cleanup = cleanup.pop_all()
        return self

    def _start_helpers(self, cleanup: contextlib.ExitStack) -> None:
        with contextlib.ExitStack() as starting:
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            starting.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            (orders, self._orders), (reading, reports), (signals, self._to_witness) = os.pipe(), os.pipe(), os.pipe()
            self._reports = guarded.LineReader(reading)
            for descriptor in (orders, reports, signals):
                starting.callback(os.close, descriptor)
            for descriptor in (self._orders, reading, self._to_witness):
                os.set_blocking(descriptor, False)
            options = [str(orders), str(reports), str(self._grace), " ".join(str(int(number)) for number in mask)]
            self._guard = subprocess.Popen(
                [*_PYTHON, *self._markers, "-c", _FROM_BYTECODE, GUARD, "guard", *options, *self._arguments],
                env=self._environment,
                pass_fds=[orders, reports, *_inherited_descriptors()],
            )
            cleanup.callback(self._stop_guard)
            self._witness = subprocess.Popen(
                [*_PYTHON, _WITNESS, *(str(int(number)) for number in self._forwarded)],
                stdin=signals,
                stdout=self._orders,
            )
            cleanup.callback(self._stop_witness)

    def __exit__(self, *exception: object) -> None:
        self._cleanup.close()

    def run(self, remaining: Callable[[], float], variable: str = "") -> Outcome:
        """Run the command until it and all its descendants have exited. `remaining` returns the
        seconds for which the lock is certain to be held, and `variable` is NAME=VALUE.

        A signal runs the caller's handler until the command's process exists. From then on until the
        supervisor is closed, it does not interrupt the caller.
        """
        try:
            self._fork(variable)
            signals = self._cleanup.enter_context(_signals(self._forwarded))
            self._supervise(remaining, signals)
        except BaseException:  # the caller is about to release the lock
            self._guard.kill()
            raise
        finally:
            if (status := self._guard.wait()) < 0:
                self._stop_witness()
                guarded.kill_orphans(self._guard.pid)
        self._forward(signals)
        return Outcome(
            status if status >= 0 else 128 - status,
            "expired" in self._reported,
            self._reported.get("survivors", ""),
            frozenset(self._interrupts),
        )

    def _fork(self, variable: str) -> None:
        guarded.write_line(self._orders, "fork", variable)
        for helper in (self._guard, self._witness):
            helper.send_signal(signal.SIGCONT)
        self._wait_for_report()

    def _wait_for_report(self) -> None:
        guarded.wait_readable([self._reports.descriptor], READY_S)
        if not self._reports.read():
            reason = f"has exited ({describe_exit(self._guard.wait())})" if self._reports.at_eof else "does not respond"
            raise CoorddError(f"can't run {self._arguments[0]}: its guard process {reason}")

    def _supervise(self, remaining: Callable[[], float], signals: int) -> None:
        sent = -math.inf
        while not self._reports.at_eof:
            # The clock is read first, so that a stop between the two calls can't extend the deadline.
            checked_at, left = guarded.now(), remaining()
            deadline = checked_at + left
            if abs(deadline - sent) > _DEADLINE_PRECISION and guarded.write_line(self._orders, "deadline", deadline):
                sent = deadline
            if left <= self._grace:
                self._guard.send_signal(signal.SIGCONT)  # its timer is late for a lock that was revoked
            # A renewal must reach the guard well before the grace period begins.
            timeout = min(max((left - self._grace) / 4, 0.01), _MAX_POLL_S)
            guarded.wait_readable([signals, self._reports.descriptor], timeout)
            self._forward(signals)
            for word, rest in self._reports.read():
                self._reported[word] = rest
                if word == "remaining":  # on a thread, because a pager or Ctrl-S can block standard error
                    threading.Thread(target=guarded.print_remaining, args=(rest,), daemon=True).start()

    def _forward(self, signals: int) -> None:
        for number in self._forwarded.intersection(guarded.read_signals(signals)):
            if number in guarded.TERMINATING:
                self._interrupts.add(number)
            try:
                os.write(self._to_witness, bytes([number]))
            except BlockingIOError, BrokenPipeError:
                guarded.write_line(self._orders, "signal", int(number))

    def _stop_witness(self) -> None:
        self._witness.kill()
        self._witness.wait()

    def _stop_guard(self) -> None:
        self._guard.kill()
        self._guard.wait()
        for descriptor in (self._orders, self._reports.descriptor, self._to_witness):
            os.close(descriptor)


def _inherited_descriptors() -> Iterator[int]:
    """Yield the descriptors that the caller of coordctl passed. Python's own are not inheritable."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # the listing's own descriptor is closed by now
            if descriptor > 2 and os.get_inheritable(descriptor):
                yield descriptor


@contextlib.contextmanager
def _signals(numbers: set[int]) -> Iterator[int]:
    """Return a descriptor with the numbers of arriving signals, which have no other effect."""
    reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    earlier = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    try:
        with handled(numbers, _note):
            yield reading
    finally:
        signal.set_wakeup_fd(earlier)
        os.close(reading)
        os.close(writing)


def _note(number: int, frame: FrameType | None) -> None:
    """Do nothing. The number is in the pipe already."""
