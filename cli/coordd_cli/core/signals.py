"""Handle signals while something runs."""

import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType


def exit_on_sigterm() -> None:
    """Raise SystemExit on SIGTERM, so that a running child command is stopped first."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


class Reload:
    due = False


def reload_on_sighup() -> Reload:
    """Make SIGHUP set `due` on the result instead of terminating the process. If the signal comes
    from a closed terminal, the process still exits, as users expect, unless it runs under
    `nohup`."""
    reload = Reload()
    has_terminal = _has_terminal()

    def take(number: int, frame: FrameType | None) -> None:
        if has_terminal and not _has_terminal():
            sys.exit(128 + number)
        reload.due = True

    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, take)
    return reload


def _has_terminal() -> bool:
    return any(map(os.isatty, (0, 1, 2)))


@contextmanager
def handled(numbers: Iterable[int], handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Use this handler for these signals, and restore the earlier ones afterwards."""
    earlier = {number: signal.getsignal(number) for number in numbers}
    try:
        for number in earlier:
            signal.signal(number, handler)
        yield
    finally:
        for number, previous in earlier.items():
            signal.signal(number, previous)
