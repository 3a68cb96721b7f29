"""Virtual time: the event queue of a run, and the clocks that servers read.

`Schedule` runs actions in order of time, and actions with equal times in the order in which they were scheduled.
"""

import heapq
from collections.abc import Callable
from typing import Any

from tests.correctness.sim.checkers.violation import Violation

CLOCK_ERROR = 1.02
"""The maximum ratio between two clocks, each of which drifts by up to 1 %."""
MAX_EVENTS_PER_S = 50_000
"""More events count as a livelock. A busy second has a tenth of this."""


class Schedule:
    """The event queue. Times are virtual seconds since the start of the run."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self._last_check = 0, 0.0
        """The event count and the time of the last livelock check."""
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._sequence = 0

    def at(self, time: float, action: Callable[..., object], *arguments: Any) -> None:
        """Schedule an action. A time in the past means now."""
        self._sequence += 1
        heapq.heappush(self._heap, (time if time > self.now else self.now, self._sequence, action, arguments))

    def after(self, delay: float, action: Callable[..., object], *arguments: Any) -> None:
        self.at(self.now + delay, action, *arguments)

    def run(self, until: float, stop: Callable[[], bool] | None = None) -> bool:
        """Run all actions that are due by `until`. Return True early if `stop` returns True.

        Raises:
            Violation: on a livelock.
        """
        heap = self._heap
        while heap and heap[0][0] <= until:
            self.now, _, action, arguments = heapq.heappop(heap)
            self.events += 1
            if self.events % MAX_EVENTS_PER_S == 0:
                self._check_livelock()
            action(*arguments)
            if stop is not None and stop():
                return True
        self.now = until
        return False

    def run_until(self, stop: Callable[[], bool]) -> bool:
        """Run until `stop` returns True. Return False if nothing is left to run before that."""
        while self._heap:
            if self.run(self._heap[0][0] + 1.0, stop):
                return True
        return False

    def _check_livelock(self) -> None:
        events, time = self._last_check
        self._last_check = self.events, self.now
        if self.now - time < 1.0 and events:
            raise Violation(17, "livelock", events=self.events - events, now=self.now)


class Clock:
    """One host's clocks.

    The monotonic clock starts at any value, counts suspend, and drifts within the bound that leases allow. The wall
    clock has any rate, and can be stepped.
    """

    def __init__(
        self, schedule: Schedule, start: float, rate: float, wall: float = 1.7e9, wall_rate: float = 1.0
    ) -> None:
        self._schedule = schedule
        self.start = start
        self.rate = rate
        self._wall = wall
        self._wall_rate = wall_rate

    def now(self) -> float:
        return self.start + self._schedule.now * self.rate

    def virtual(self, reading: float) -> float:
        """Return the virtual time at which the clock will show `reading`."""
        return (reading - self.start) / self.rate

    def wall(self) -> float:
        """Return this host's Unix time."""
        return self._wall + self._schedule.now * self._wall_rate

    def set_wall(self, change: float) -> None:
        """Step the wall clock by `change` seconds."""
        self._wall = max(0.0, self._wall + change)
