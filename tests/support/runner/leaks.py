"""A pytest plugin that detects leaked busy threads and child processes, which would slow down all later tests.

The last test of a process fails if one is still busy. The message names the test after which it appeared.
"""

import os
import time
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

__all__ = ["LeakDetector"]


class LeakDetector:
    """Records after which test each thread of this process appeared."""

    def __init__(self, timeout_s: float = 20.0) -> None:
        """`timeout_s` is how long a thread or process may take to become idle."""
        self._timeout_s = timeout_s
        self._before = _threads()
        self._since: dict[int, str] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
        yield
        self._since = {thread: self._since.get(thread, item.nodeid) for thread in _threads() - self._before}
        if nextitem is None and (busy := self._busy()):
            pytest.fail(f"left behind, and busy: {', '.join(busy)}", pytrace=False)

    def _busy(self) -> list[str]:
        """Return the threads and processes that are runnable at every poll until the timeout."""
        own = os.getpid()
        suspects = {(own, thread): f"a thread, since {test}" for thread, test in self._since.items()}
        for program in psutil.Process().children(recursive=True):
            suspects |= {(program.pid, thread): str(program) for thread in _threads(program.pid)}
        until = time.monotonic() + self._timeout_s
        while suspects and time.monotonic() < until:
            suspects = {place: text for place, text in suspects.items() if _stat(*place)[1] == "R"}
            time.sleep(0.02)
        return [f"{_stat(*place)[0]} ({text})" for place, text in suspects.items()]


def _threads(process: int | str = "self") -> set[int]:
    try:
        return set(map(int, os.listdir(f"/proc/{process}/task")))
    except FileNotFoundError:  # the process has exited
        return set()


def _stat(process: int, thread: int) -> tuple[str, str]:
    """Return the thread's name and state, which are empty if it has exited."""
    try:
        text = Path(f"/proc/{process}/task/{thread}/stat").read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return "", ""
    name, _, rest = text.partition("(")[2].rpartition(")")
    return name, rest.split()[0]
