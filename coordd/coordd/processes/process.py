"""Process setup. Call `begin()` before opening any file or socket."""

import gc
import os
import signal
import sys
from types import FrameType

_SYNCHRONOUS = {signal.SIGILL, signal.SIGTRAP, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV}
"""Signals that a process causes itself. They can't be waited for."""
_UNUSED_SIGNALS = (
    {signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF}
    | {getattr(signal, name) for name in ("SIGIO", "SIGPWR", "SIGSTKFLT") if hasattr(signal, name)}
    | set(range(getattr(signal, "SIGRTMIN", 0), getattr(signal, "SIGRTMAX", -1) + 1))
)
"""Signals that coordd does not use, but whose default action would terminate it."""
_SENT_BY_KERNEL = 0x80
"""`si_code` of a signal from the terminal, which the whole process group gets."""
STARTUP_OBJECTS = 100_000
"""Net allocations before the first garbage collection. The imports of a command make about half as many."""
_GC_THRESHOLDS = gc.get_threshold()


def begin(*handled_later: signal.Signals) -> None:
    """Open missing standard streams, ignore unused signals, and defer the first garbage collection.

    As PID 1 of a container, this forks and returns in the child, while the parent stays behind as
    init. Signals in `handled_later` are ignored until the program installs its handlers.
    """
    _open_standard_streams()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # while it is ignored, every child seems to exit with 0
    if os.getpid() == 1:
        _fork_below_init()
    for number in (*_UNUSED_SIGNALS, *handled_later):
        # Use an empty handler, because child processes would inherit SIG_IGN.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _do_nothing)
    _defer_first_collection()


def _defer_first_collection() -> None:
    """Skip the collections during imports, which find almost no garbage. The first collection restores
    the thresholds, so a program that runs longer collects as usual."""
    if _restore_thresholds not in gc.callbacks:
        gc.callbacks.append(_restore_thresholds)
    gc.set_threshold(STARTUP_OBJECTS)


def _restore_thresholds(phase: str, info: dict[str, int]) -> None:
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.callbacks.remove(_restore_thresholds)


def _open_standard_streams() -> None:
    """Open /dev/null for any closed standard stream. Otherwise the next file or socket would get
    its descriptor, and receive printed output."""
    for descriptor, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(descriptor)
        except OSError:
            opened = os.open(os.devnull, os.O_RDWR)
            if opened != descriptor:
                os.dup2(opened, descriptor)
                os.close(opened)
            os.set_inheritable(descriptor, True)
        if getattr(sys, name) is None:
            stream = open(descriptor, mode, encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)


def _fork_below_init() -> None:
    """Fork, and return in the child. The parent reaps zombies, forwards signals, and exits with the
    child.

    PID 1 of a container inherits all orphans. If the program reaped them itself, it would also
    consume the exit codes of its own subprocesses.
    """
    handled = signal.valid_signals() - _SYNCHRONOUS - {signal.SIGKILL, signal.SIGSTOP}
    earlier = signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, earlier)
        return
    while True:
        arrived = signal.sigwaitinfo(handled)
        if arrived.si_signo == signal.SIGCHLD:
            _reap(child)
        elif arrived.si_code != _SENT_BY_KERNEL:
            os.kill(child, arrived.si_signo)


def _reap(child: int) -> None:
    """Reap all exited processes. If `child` is one of them, exit with its exit code."""
    while True:
        try:
            ended, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if ended == 0:
            return
        if ended == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    """Ignore a signal."""
