"""Per-follower flow control: an in-flight window that adapts to round-trip times (rules 42, 46,
47). Pure.

A window that is too small underuses a high-latency link. One that is too large builds a queue,
which also delays heartbeats. So the window is adjusted once per round trip:

- It grows if it was full and the fastest append of the round was close to the base RTT. With a base
  RTT of 20 ms, that means up to 35 ms.
- It shrinks if even the fastest append took 50 ms or more, which indicates queueing.
- Every ten seconds one round uses the minimum window. Otherwise queueing caused by the window
  itself would be mistaken for link latency.

The window is counted in messages. The byte limit scales in proportion.

Invariants: minimum <= limit <= maximum. An empty window is never full. Each append costs O(1).
"""

from collections import deque

from coordd.types import Index

_NEAR, _QUEUED = 1.75, 2.5
"""Multiples of the base RTT. With group commit an append waits for the previous batch, so twice the
RTT does not yet indicate queueing. The values come from `tests/bench/window.py`."""
_JITTER = 0.001
"""Scheduling delay, in seconds, that is not counted as queueing."""
_SHRINK = 0.75
_GROW = 1.125
_MEMORY_S = 10.0
"""An RTT sample expires after ten to twenty seconds, because network paths change."""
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
        """Allow `minimum` to `maximum` appends, and at most `max_bytes`. `append_bytes` is the
        maximum size of an append; `minimum` such appends always fit."""
        self.minimum = min(minimum, maximum)
        self._min_bytes = self.minimum * append_bytes
        self._maximum = maximum
        self._max_bytes = max_bytes
        self._slots: deque[tuple[Index, int, float]] = deque()
        """(last index, bytes, send time) of each unacknowledged append."""
        self._bytes = 0
        self._cleared_to: Index = 0
        """The last in-flight index when the window was cleared. Entries up to here may be
        retransmitted, so their acks are ambiguous and are not sampled (Karn's algorithm in TCP)."""
        self._held = False
        """Whether a full window held back entries in this round."""
        self._doubling = True
        """Whether the window is in slow start: it doubles until queueing is first seen."""
        self._resume = 0.0
        """The limit to restore after a round with the minimum window, otherwise 0."""
        self._base = self._newest_base = self._quickest = _NEVER
        """Minimum RTTs: the base in use, the minimum of the current ten seconds, and the minimum of
        this round."""
        self._forget_at = self._round_began = float("-inf")
        self._set(self.minimum)

    @property
    def full(self) -> bool:
        return len(self._slots) >= self.limit or self._bytes >= self._limit_bytes

    def hold(self) -> None:
        """Record that the full window is holding back entries."""
        self._held = True

    def sent(self, last: Index, size: int, now: float) -> None:
        self._slots.append((last, size, now))
        self._bytes += size

    def acknowledged(self, index: Index, now: float) -> None:
        """Release the slots of all appends up to `index`."""
        last, sent = 0, 0.0
        while self._slots and self._slots[0][0] <= index:
            last, size, sent = self._slots.popleft()
            self._bytes -= size
        if last > self._cleared_to:
            self._quickest = min(self._quickest, now - sent)
            if sent >= self._round_began:
                self._end_round(now)

    def overdue(self, now: float, limit: float) -> bool:
        """Return whether the oldest append has been in flight for more than `limit` seconds (rule
        47)."""
        return bool(self._slots) and now - self._slots[0][2] > limit

    def clear(self) -> None:
        """Drop all in-flight appends, but keep the limit and the RTT estimates."""
        if self._slots:
            self._cleared_to = max(self._cleared_to, self._slots[-1][0])
        self._slots.clear()
        self._bytes = 0

    def _end_round(self, now: float) -> None:
        """Resize the window. Called when the first append sent in this round is acked."""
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
            self._forget_at = now + _MEMORY_S
            self._base, self._newest_base = self._newest_base, _NEVER
            self._resume = self.limit
            self._set(self.minimum)

    def _set(self, limit: float) -> None:
        self.limit = max(self.minimum, min(self._maximum, int(limit)))
        self._limit_bytes = min(self._max_bytes, max(self._min_bytes, self._max_bytes * self.limit // self._maximum))
