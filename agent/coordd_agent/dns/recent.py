"""Reuses the last few responses to a question whose orders can't all be cached.

Each query gets a new response while that takes less than 1 % of the time. Other queries get one of
the last eight, so the instances still take turns, but each for several queries.
"""

import time
from collections import deque
from collections.abc import Callable

RECENT = 8
MAX_TIME_FRACTION = 0.01
_BURST_S = 1.0
"""How long unused time is saved up."""
_MAX_PAUSE_S = 10.0
_RETRY_S = 0.01
"""When another query is asked for a new response, if the first one has not supplied it."""


class TimeBudget:
    """A rate limit on CPU time. Questions queue for it, so that a frequent one can't starve the others."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def spend(self, cpu_s: float) -> float:
        """Return the time at which the caller may spend again."""
        now = time.monotonic()
        self._free_at = min(max(self._free_at, now - _BURST_S) + cpu_s / MAX_TIME_FRACTION, now + _MAX_PAUSE_S)
        return self._free_at


class RecentResponses:
    """An endless iterator of responses. It yields b"" when a new one is due: call `begin` and then `add`."""

    __slots__ = ("_began", "_budget", "_due_at", "_random", "is_due", "messages")

    def __init__(self, budget: TimeBudget, random: Callable[[], float]) -> None:
        self.messages: deque[bytes] = deque(maxlen=RECENT)
        self.is_due = False
        """Whether b"" was yielded since the last `begin`."""
        self._budget, self._random = budget, random
        self._due_at = self._began = 0.0

    def __iter__(self) -> RecentResponses:
        return self

    def __next__(self) -> bytes:
        now = time.monotonic()
        if now < self._due_at:
            return self.messages[int(self._random() * RECENT)]
        if len(self.messages) == RECENT:
            self._due_at = now + _RETRY_S  # the rest of a UDP batch stays on the fast path
        self.is_due = True
        return b""

    def begin(self) -> None:
        self.is_due, self._began = False, time.thread_time()

    def add(self, message: bytes) -> None:
        if len(self.messages) == RECENT:
            self._due_at = self._budget.spend(time.thread_time() - self._began)
        self.messages.append(message)
