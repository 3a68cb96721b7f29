"""Decides when keys with a TTL expire, and paces their deletion.

A key has two deadlines, and is due when either has passed:

- A replicated time, which no clock can move. It is late after an election, which loses the time since the last entry,
  and a restore discards it.
- A date, which counts once the `Calendar` and a quorum's clocks have both passed it.

A pass goes through the keys that were due at its start, with one `ExpireKeys` in flight. It skips the keys that a
prepared transaction has locked or that don't fit on the disk, and the next pass tries them again.
"""

import math

from coordd.messages.command import ExpireKeys
from coordd.server.consensus.clock_skew import MAX_S
from coordd.state.keys.expiry import ExpiryScan
from coordd.state.machine import StateView
from coordd.types import Index

_SKEW_NS = int(2 * MAX_S * 1e9)
"""A margin for clocks that count as right, both when a date is set and when it is read."""
_MAX_KEYS = 256
_MAX_SCANS = 8
"""The chunks that one call examines, if all their keys are locked."""
_OVERDUE_NS = 5 * 10**9
_COUNT_S = 1.0


def passed_date(calendar: int, clocks: int) -> int:
    """Return the latest date of expiry that counts, given `Calendar.over` and the date that a quorum has reached."""
    return min(calendar, clocks - _SKEW_NS)


class KeyExpiry:
    """The progress of expiries during one leader's term."""

    def __init__(self) -> None:
        self.in_flight: Index = 0
        """The index of the `ExpireKeys` that was proposed last, until `next_chunk` has seen it applied."""
        self.overdue = 0
        """How many keys have been due for some seconds, up to a bound."""
        self._scans: list[ExpiryScan] = []
        """The rest of the current pass."""
        self._before_chunk: ExpiryScan | None = None
        self._limit = _MAX_KEYS
        self._count_at = -math.inf

    def clear(self) -> None:
        """End the pass, because no key has a TTL."""
        self.overdue, self._scans = 0, []

    def tick(self, state: StateView, date: int, time: int, now: float) -> ExpireKeys | None:
        """Return the command to propose, if any. `date` is the `passed_date`, and `time` the replicated time."""
        scans = [ExpiryScan("due_at", time), ExpiryScan("expires_at", date)]
        if now >= self._count_at:
            self._count_at = now + _COUNT_S
            self.overdue = max(state.count_due_keys(scan._replace(until=scan.until - _OVERDUE_NS)) for scan in scans)
        self._scans = self._scans or scans
        return self.next_chunk(state)

    def next_chunk(self, state: StateView) -> ExpireKeys | None:
        """Continue the pass, unless a command is in flight."""
        if state.applied < self.in_flight:
            return None
        if self.in_flight:
            self.in_flight = 0
            self._grow()
        for _ in range(_MAX_SCANS):
            if not self._scans:
                break
            self._before_chunk = self._scans[0]
            command, rest = state.due_keys(self._scans[0], self._limit)
            self._scans[:1] = [] if rest is None else [rest]
            if command.keys:
                return command
            self._grow()
        return None

    def _grow(self) -> None:
        self._limit = min(2 * self._limit, _MAX_KEYS)

    def refused(self, command: ExpireKeys) -> None:
        """Try again with half as many keys. A single key waits for the next pass."""
        self.in_flight, self._limit = 0, max(1, len(command.keys) // 2)
        if len(command.keys) > 1 and self._before_chunk is not None:
            self._scans[:1] = [self._before_chunk]
