"""Limits how much may be on its way to one follower, learned from round trips (rules 42, 46, 47).
Pure.

With a window that is too small, a long line stays empty. With one that is too large, entries wait
in a queue, and heartbeats behind them. So the window is tried out, once a round trip:

- It grows if entries had to wait for room, and the quickest append of the round came back about as
  fast as ever. With 20 ms as the quickest round trip, up to 35 ms counts as fast.
- It shrinks if even the quickest append took 50 ms or more: that one must have waited in a queue.
- Every ten seconds one round uses the smallest window. Otherwise a queue that the window itself has
  made would be taken for the length of the line.

The number of messages is what is learned. The limit in bytes keeps its proportion to it.

Invariants: least <= limit <= most. An empty window is never full. Each append costs constant work.
"""

from collections import deque

from coordd.types import Index

_NEAR, _QUEUED = 1.75, 2.5
"""Multiples of the quickest round trip. A disk that writes in groups lets an append wait for the
group before its own, so twice the time is not yet a queue. `tests/bench/window.py` found the
values."""
_JITTER = 0.001
"""Seconds by which a busy process may be late without a queue being the reason."""
_SHRINK = 0.75
_GROW = 1.125
_MEMORY_SECONDS = 10.0
"""After ten to twenty seconds an old measure is forgotten, because lines change."""
_NEVER = float("inf")


class Window:
    """The window of one follower. Mutable. Times are monotonic seconds."""

    __slots__ = (
        "_base",
        "_bytes",
        "_cleared_to",
        "_doubling",
        "_forget_at",
        "_held",
        "_limit_bytes",
        "_max_bytes",
        "_maximum",
        "_min_bytes",
        "_newest_base",
        "_quickest",
        "_resume",
        "_round_began",
        "_slots",
        "limit",
        "minimum",
    )

    def __init__(self, minimum: int, maximum: int, max_bytes: int, append_bytes: int) -> None:
        """Allow from `minimum` to `maximum` appends and `max_bytes` at most. `append_bytes` is the size
        of the largest append: `minimum` of those always fit."""
        self.minimum = min(minimum, maximum)
        self._min_bytes = self.minimum * append_bytes
        self._maximum = maximum
        self._max_bytes = max_bytes
        self._slots: deque[tuple[Index, int, float]] = deque()
        """(last index, bytes, when it was sent) of each append that is not acknowledged."""
        self._bytes = 0
        self._cleared_to: Index = 0
        """The last index that was on its way when the window was cleared. Entries up to here may be
        sent twice. An acknowledgement does not say which of the two it is for, so it measures
        nothing (Karn's rule in TCP)."""
        self._held = False
        """Whether entries had to wait for room in this round."""
        self._doubling = True
        """Whether the window still doubles, because nothing has queued yet."""
        self._resume = 0.0
        """The limit to return to after a round with the smallest window. 0 at other times."""
        self._base = self._newest_base = self._quickest = _NEVER
        """Quickest round trips: the one that counts, that of the present ten seconds, that of this
        round."""
        self._forget_at = self._round_began = float("-inf")
        self._set(self.minimum)

    @property
    def full(self) -> bool:
        return len(self._slots) >= self.limit or self._bytes >= self._limit_bytes

    def hold(self) -> None:
        """Note that entries wait for room."""
        self._held = True

    def sent(self, last: Index, size: int, now: float) -> None:
        self._slots.append((last, size, now))
        self._bytes += size

    def acknowledged(self, index: Index, now: float) -> None:
        """Free the room of all appends up to `index`."""
        last, sent = 0, 0.0
        while self._slots and self._slots[0][0] <= index:
            last, size, sent = self._slots.popleft()
            self._bytes -= size
        if last > self._cleared_to:
            self._quickest = min(self._quickest, now - sent)
            if sent >= self._round_began:
                self._end_round(now)

    def overdue(self, now: float, limit: float) -> bool:
        """Return whether the oldest append has been on its way for longer than `limit` seconds
        (rule 47)."""
        return bool(self._slots) and now - self._slots[0][2] > limit

    def clear(self) -> None:
        """Forget what is on its way, and keep what was learned."""
        if self._slots:
            self._cleared_to = max(self._cleared_to, self._slots[-1][0])
        self._slots.clear()
        self._bytes = 0

    def _end_round(self, now: float) -> None:
        """Judge the window: the first append that was sent in this round has come back."""
        quickest, held = self._quickest, self._held
        self._quickest, self._held, self._round_began = _NEVER, False, now
        self._newest_base = min(self._newest_base, quickest)
        self._base = min(self._base, quickest)
        if self._resume:
            self._set(self._resume)
            self._resume = 0.0
        elif quickest > _QUEUED * self._base + _JITTER:
            self._doubling = False
            self._set(self.limit * _SHRINK)
        elif held and quickest <= _NEAR * self._base + _JITTER:
            self._set(self.limit * (2.0 if self._doubling else _GROW) + (0 if self._doubling else 1))
        if now >= self._forget_at:
            self._forget_at = now + _MEMORY_SECONDS
            self._base, self._newest_base = self._newest_base, _NEVER
            self._resume = self.limit
            self._set(self.minimum)

    def _set(self, limit: float) -> None:
        self.limit = max(self.minimum, min(self._maximum, int(limit)))
        self._limit_bytes = min(self._max_bytes, max(self._min_bytes, self._max_bytes * self.limit // self._maximum))
