"""Prepares a process: `begin()` before it opens any file or socket, and `collect_seldom()` before a
daemon starts to serve."""

import gc
import os
import signal
import sys
from types import FrameType

_SYNCHRONOUS = {signal.SIGILL, signal.SIGTRAP, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV}
"""Signals that a process causes itself. They can't be waited for."""
_WITHOUT_MEANING = (
    {signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF}
    | {getattr(signal, name) for name in ("SIGIO", "SIGPWR", "SIGSTKFLT") if hasattr(signal, name)}
    | set(range(getattr(signal, "SIGRTMIN", 0), getattr(signal, "SIGRTMAX", -1) + 1))
)
"""Signals that mean nothing to our programs, but would end them by default."""
_SENT_BY_KERNEL = 0x80
"""`si_code` of a signal from the terminal, which the whole process group gets."""


def begin(*without_meaning_yet: signal.Signals) -> None:
    """Open missing standard streams, and ignore signals without a meaning. If this is the first
    process of a container, the function returns in a child process. The first process stays behind
    to collect ended processes. `without_meaning_yet` are signals that must not end the program
    before it has a handler for them."""
    _open_standard_streams()
    if os.getpid() == 1:
        _fork_below_init()
    for number in (*_WITHOUT_MEANING, *without_meaning_yet):
        # An empty handler instead of SIG_IGN, so that child processes ignore only what this one's caller does.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _do_nothing)


def collect_seldom() -> None:
    """Let the garbage collector run less often. What was loaded so far stays for ever, and requests
    leave almost nothing for it to collect."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


def _open_standard_streams() -> None:
    """Open /dev/null for standard input, output or error if they are closed. Otherwise the next
    file or socket would get that number, and printed text would go into it."""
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
    """Return in a child process. This one collects ended processes, passes signals on, and ends
    with the child. The kernel makes process 1 of a container the parent of all orphans. If the
    program itself waited for these, it would take away the exit codes of its own children."""
    handled = signal.valid_signals() - _SYNCHRONOUS - {signal.SIGKILL, signal.SIGSTOP}
    earlier = signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, earlier)
        return
    while True:
        arrived = signal.sigwaitinfo(handled)
        if arrived.si_signo == signal.SIGCHLD:
            _collect(child)
        elif arrived.si_code != _SENT_BY_KERNEL:
            os.kill(child, arrived.si_signo)


def _collect(child: int) -> None:
    """Collect all ended processes. If `child` is among them, end this process with its exit code."""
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
