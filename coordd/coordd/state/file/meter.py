"""Counts the work that is done on one connection, and aborts or pauses work that exceeds a budget.

Work is SQLite's steps, and the statements, rows and bytes that pass through `tables.py`. So a query
or command is counted without its author doing anything. A unit is about a microsecond of CPU time.
The count is deterministic, and it never affects a result.

One step can take long, since SQLite reads or sorts a large value in one. With a CPU clock,
a budget therefore also ends when as many microseconds have passed.
"""

import math
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STATEMENT, ROW_READ, ROW_HASHED, ROW_CHANGED, ROW_CACHED = 3, 1, 5, 4, 1
"""The cost of each kind of work, including the typical work of the caller."""
BYTES_PER_UNIT = 512
_STEPS, _STEPS_COST = 256, 10
_UNIT_S = 1e-6


class OverBudgetError(Exception):
    """Work was aborted because it exceeded its budget, or was cancelled. It had no effect."""


class _Abort(BaseException):
    """Unwinds the work. It is no `Exception`, which would count as a bug of the command."""


_running = threading.local()


def spend_running(units: int) -> None:
    """Charge work that uses no table to the meter that this thread runs, if there is one."""
    if (meter := getattr(_running, "meter", None)) is not None:
        meter.spend(units)


class Meter:
    def __init__(self) -> None:
        self.used = 0
        """Units of work so far."""
        self.is_writing = False
        """Whether the running statement writes. Interrupting it would roll back the whole transaction."""
        self._end: float = math.inf
        self._budget = self._began = self._granted = 0
        self._pause: Callable[[], bool] | None = None
        self._aborted = False
        self.cpu_clock: Callable[[], float] | None = None
        self._cpu_end: float | None = None

    def count_steps(self, connection: sqlite3.Connection, cpu_clock: Callable[[], float] | None) -> None:
        """Count SQLite's steps too. SQLite swallows exceptions from signal handlers afterwards."""
        self.cpu_clock = cpu_clock
        connection.set_progress_handler(self._on_steps, _STEPS)

    def spend(self, units: int) -> None:
        self.used += units
        if self.used > self._end and not self._may_continue():
            raise _Abort

    def run[T](self, work: Callable[[], T], budget: int, pause: Callable[[], bool] | None = None) -> T:
        """Return the result of `work`. Whenever it has used `budget`, call `pause`, which returns
        whether to continue. Raises: OverBudgetError if there is no `pause`, or it returns False."""
        self._budget, self._pause, self._aborted = budget, pause, False
        self._began = self.used
        self._grant(budget)
        _running.meter = self
        try:
            return work()
        except _Abort, Exception:  # an interrupted statement fails with an error of SQLite
            if not self._aborted:
                raise
        finally:
            _running.meter = None
            self._end, self._pause = math.inf, None  # `pause` refers to the work, and so to this meter
        raise OverBudgetError

    def next_item(self) -> None:
        """Give the next item of abortable work a budget of its own. The item may also have to write
        the buffered changes of the earlier ones, so it gets as much again as they have used."""
        if self._pause is None and self._end != math.inf:
            self._grant(self._budget + self.used - self._began)

    def lift(self) -> None:
        """Let the running work finish without a limit."""
        self._end = math.inf

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        """Run a block that must not be aborted. `run` raises its errors, even if it cleans up after an abort."""
        left, self._end = self._end - self.used, math.inf
        was_aborted, self._aborted = self._aborted, False
        yield
        self._end, self._cpu_end, self._aborted = self.used + left, None, was_aborted

    def _grant(self, units: int) -> None:
        self._granted, self._end, self._cpu_end = units, self.used + units, None

    def _on_steps(self) -> bool:
        """Return whether SQLite must interrupt the statement."""
        self.used += _STEPS_COST
        if self.used <= self._end and not self._is_late():
            return False
        if self.is_writing and self._pause is None:
            self._end = self.used - 1  # the next `spend` aborts
            return False
        return not self._may_continue()

    def _is_late(self) -> bool:
        if self.cpu_clock is None or self._end == math.inf:
            return False
        now = self.cpu_clock()
        if self._cpu_end is None:  # most work ends before the first look at the clock
            self._cpu_end = now + self._granted * _UNIT_S
        return now > self._cpu_end

    def _may_continue(self) -> bool:
        if self._pause is not None and self._pause():
            self._grant(self._budget)
            return True
        self._aborted, self._end = True, math.inf
        return False
