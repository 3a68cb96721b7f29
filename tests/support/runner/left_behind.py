"""A pytest plugin that finds what tests leave behind: a busy thread or program takes the processor from all later tests.

The last test of a process fails if something is still busy. The message names the test after which it was first there.
"""

import os
import time
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

__all__ = ["LeftBehind"]


class LeftBehind:
    """Knows after which test each thread of this process was first there."""

    def __init__(self, patience: float = 20.0) -> None:
        """`patience`: seconds that something may take to end. A busy machine needs them."""
        self._late_vote_timeout = patience
        self._before = _threads()
        self._since: dict[int, str] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
        yield
        self._since = {thread: self._since.get(thread, item.nodeid) for thread in _threads() - self._before}
        if nextitem is None and (busy := self._busy()):
            pytest.fail(f"left behind, and busy: {', '.join(busy)}", pytrace=False)

    def _busy(self) -> list[str]:
        """Return the threads and programs that run whenever they are looked at, until the patience ends."""
        own = os.getpid()
        suspects = {(own, thread): f"a thread, since {test}" for thread, test in self._since.items()}
        for program in psutil.Process().children(recursive=True):
            suspects |= {(program.pid, thread): str(program) for thread in _threads(program.pid)}
        until = time.monotonic() + self._late_vote_timeout
        while suspects and time.monotonic() < until:
            suspects = {place: text for place, text in suspects.items() if _stat(*place)[1] == "R"}
            time.sleep(0.02)
        return [f"{_stat(*place)[0]} ({text})" for place, text in suspects.items()]


def _threads(process: int | str = "self") -> set[int]:
    try:
        return set(map(int, os.listdir(f"/proc/{process}/task")))
    except FileNotFoundError:  # it has ended
        return set()


def _stat(process: int, thread: int) -> tuple[str, str]:
    """Return the thread's name and its state, which are empty once it has ended."""
    try:
        text = Path(f"/proc/{process}/task/{thread}/stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return "", ""
    name, _, rest = text.partition("(")[2].rpartition(")")
    return name, rest.split()[0]
