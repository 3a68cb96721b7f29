"""Decides when keys with a TTL expire, and paces their deletion.

A key has two deadlines, and is due when either has passed:

- A replicated time, which no clock can move. It is late after an election, which loses the time since the last entry,
  and a restore discards it.
- A date, which counts once the `Calendar` and a quorum's clocks have both passed it.

A pass goes through the keys that were due at its start, in rounds of `ExpireKeys` chunks, with one round in flight.
A round has one chunk, so that a mass expiry does not delay writes. If clients add keys meanwhile, the next round
deletes twice as many, so that it catches up. A pass skips the keys that a prepared transaction has locked or that
don't fit on the disk, and the next pass tries them again.
"""

import math
from collections.abc import Iterator

from coordd.messages.command import ExpireKeys
from coordd.server.consensus.clock_skew import MAX_S
from coordd.state.keys.expiry import ExpiryScan
from coordd.state.machine import StateView
from coordd.types import Index

_SKEW_NS = int(2 * MAX_S * 1e9)
"""A margin for clocks that count as right, both when a date is set and when it is read."""
_MAX_KEYS = 256
_MAX_CHUNKS = 64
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
        """The index of the `ExpireKeys` that was proposed last, until `next_round` has seen it applied."""
        self.overdue = 0
        """How many keys have been due for some seconds, up to a bound."""
        self._scans: list[ExpiryScan] = []
        """The rest of the current pass."""
        self._before_chunk: ExpiryScan | None = None
        self._limit = _MAX_KEYS
        self._count_at = -math.inf
        self._kept: int | None = None
        """How many keys with a TTL the last round has left, or None if the expiry has caught up since."""

    def clear(self) -> None:
        """End the pass, because no key has a TTL."""
        self.overdue, self._scans = 0, []
        self._kept = None

    def tick(self, state: StateView, date: int, time: int, now: float) -> Iterator[ExpireKeys]:
        """Start a pass if none runs, and return `next_round`. `date` is the `passed_date`, and `time` the replicated time."""
        scans = [ExpiryScan("due_at", time), ExpiryScan("expires_at", date)]
        if now >= self._count_at:
            self._count_at = now + _COUNT_S
            self.overdue = max(state.count_due_keys(scan._replace(until=scan.until - _OVERDUE_NS)) for scan in scans)
        self._scans = self._scans or scans
        return self.next_round(state)

    def next_round(self, state: StateView) -> Iterator[ExpireKeys]:
        """Continue the pass, unless a round is in flight. Propose each command before you take the next."""
        if state.applied < self.in_flight:
            return
        if self.in_flight:
            self.in_flight = 0
            self._grow()
        if not self._scans:
            return  # the next tick starts a pass
        stored, proposed = state.expiring_keys, 0
        added = 0 if self._kept is None else stored - self._kept
        self._kept = None
        for _ in range(_MAX_CHUNKS):
            if (command := self._next_chunk(state)) is None:
                break
            proposed += len(command.keys)
            self._kept = stored - proposed
            yield command
            if not self.in_flight or proposed >= 2 * added:  # a refusal resets `in_flight`
                break

    def _next_chunk(self, state: StateView) -> ExpireKeys | None:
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
