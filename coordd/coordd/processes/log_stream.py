"""A replacement for standard error that never blocks or crashes the program.

A full disk, an unread pipe or a stopped terminal would otherwise do so. A background thread writes
the lines. Lines that can't be written are dropped, and their count is logged later.
"""

import atexit
import io
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable

from coordd.processes.terminal import escape_controls

MAX_WAITING_BYTES = 1024 * 1024
RETRY_S = 1.0
"""Interval between attempts to write the count of dropped lines while no new line arrives."""
_DRAIN_S = 5.0
"""How long to wait at exit for pending lines. They explain the exit, and a busy disk may take
seconds."""


class LogStream(io.TextIOBase):
    """A text stream whose `write` never blocks and never fails."""

    def __init__(self, descriptor: int) -> None:
        self.describe_lost: Callable[[int], str] = "{} log lines lost\n".format
        """Formats the line that reports how many lines were dropped."""
        self._descriptor = descriptor
        self._is_terminal = os.isatty(descriptor)
        self._changed = threading.Condition()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._writing = False
        self._lost = 0
        self._unfinished = b""
        """The beginning of a line that is printed in pieces."""
        self._torn = False
        """Whether the last line was only written in part, because the disk was full."""
        threading.Thread(target=self._run, name="log", daemon=True).start()
        atexit.register(self.drain)

    def fileno(self) -> int:
        return self._descriptor

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        encoded = (escape_controls(text) if self._is_terminal else text).encode(errors="backslashreplace")
        with self._changed:
            whole, newline, self._unfinished = (self._unfinished + encoded).rpartition(b"\n")
            if newline:
                self._add(whole + newline)
        return len(text)

    def drain(self, seconds: float = _DRAIN_S) -> None:
        """Wait up to `seconds` until all pending lines are written."""
        with self._changed:
            if self._unfinished:
                self._add(self._unfinished + b"\n")
                self._unfinished = b""
            self._changed.wait_for(lambda: not self._waiting and not self._writing, seconds)

    def _add(self, lines: bytes) -> None:
        if self._waiting_bytes + len(lines) > MAX_WAITING_BYTES:
            self._lost += lines.count(b"\n")
            return
        self._waiting.append(lines)
        self._waiting_bytes += len(lines)
        self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._waiting, RETRY_S if self._lost else None)
                lines = self._waiting.popleft() if self._waiting else b""
                self._waiting_bytes -= len(lines)
                lost = self._lost
                self._writing = True
            if lost and self._write_out(self.describe_lost(lost).encode()):
                with self._changed:
                    self._lost -= lost
                lost = 0
            if lines and (lost or not self._write_out(lines)):
                with self._changed:
                    self._lost += lines.count(b"\n")

    def _write_out(self, lines: bytes) -> bool:
        rest = memoryview(b"\n" + lines if self._torn else lines)
        try:
            while rest:
                try:
                    rest = rest[os.write(self._descriptor, rest) :]
                    self._torn = bool(rest)
                except BlockingIOError:  # another program has made our shared pipe non-blocking
                    select.select([], [self._descriptor], [], RETRY_S)
                    time.sleep(0.01)  # `select` also returns if there is room for only a few bytes
        except OSError:
            return False
        return True
