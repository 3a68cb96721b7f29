"""Converts replicated time to wall-clock time.

Replicated time stops while there is no leader, and catches up at one percent
(`server/leader/state_time.py`). So each leader logs its wall clock's offset (`NoteLeader`) at the
start of its term and whenever the offset changes by 5 seconds. Tables store replicated time, and
queries convert it, allowing for what it has caught up since.

    replicated time 13:00, ahead 0          14:00 was 14:00
    replicated time 14:10, ahead 30 min     14:15 was 14:45

Times before the first row are shown as stored: they predate this table, or were imported as
wall-clock times.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from functools import cached_property
from heapq import nsmallest
from itertools import pairwise
from operator import attrgetter

from coordd.messages import levels
from coordd.state.rows import Rows
from coordd.state.schema import ClockRow
from coordd.types import Term

NOTED_CHANGE_NS = 5 * 10**9
"""The leader logs its offset again when it has changed by this much."""
_MAX_ROWS, _DROPPED_AT_ONCE = 1_024, 64
_since = attrgetter("since")


def note(rows: Rows, term: Term, ahead: int) -> None:
    rows.clock.put(ClockRow(rows.now, term, ahead))
    if rows.clock.count <= _MAX_ROWS:
        return
    if rows.feature_level < levels.THINNED_CLOCK_HISTORY:
        rows.clock.remove_first(lambda _: True, _DROPPED_AT_ONCE)
        return
    for row in _least_significant(rows.clock.select("ORDER BY since")):
        rows.clock.delete(row.since)


def _least_significant(clock: Sequence[ClockRow]) -> list[ClockRow]:
    """Return the rows whose removal shifts dates the least. The first and the newest row always stay."""
    steps = ((abs(row.ahead - previous.ahead), row) for previous, row in pairwise(clock[:-1]))
    return [row for _, row in nsmallest(_DROPPED_AT_ONCE, steps)]


def latest(rows: Rows) -> ClockRow | None:
    return next(iter(rows.clock.select("ORDER BY since DESC LIMIT 1")), None)


def lag_at(clock: ClockRow, time: int) -> int:
    """Return what remains of an offset at a replicated time of the same term. That time runs at 101 %
    while it is behind, and at 99 % while it is ahead."""
    elapsed = max(0, time - clock.since)
    return max(0, clock.ahead - elapsed // 101) if clock.ahead > 0 else min(0, clock.ahead + elapsed // 99)


class WallClock:
    """Converts replicated times. Create one per response."""

    def __init__(self, rows: Rows | Sequence[ClockRow]) -> None:
        self._offsets = _offsets(rows) if isinstance(rows, Rows) else rows

    @property
    def start(self) -> int:
        """The replicated time of the first leader, or 0. It dates a bootstrap's entries, which have no time."""
        return self._offsets[0].since if self._offsets else 0

    def __call__(self, time: int) -> int:
        """Return the nanoseconds of the Unix epoch at this replicated time. 0 stays 0."""
        clock = self._row_at(time)
        return time + _bounded_lag(clock, time) if clock else time

    def logged(self, time: int) -> int:
        """Return the time plus the whole logged offset. That may be 5 seconds off, but commands use it."""
        clock = self._row_at(time)
        return time + clock.ahead if clock else time

    def corrected(self, stored: int) -> int:
        """Return the wall-clock time for a stored result of `date`. If several replicated times have that
        date, as around an election, return the earliest result, which is never in the future."""
        matches = (clock for first, end, clock in self._date_ranges if first <= stored < end)
        return min((self(stored - clock.ahead) for clock in matches), default=stored) if stored else 0

    @cached_property
    def _date_ranges(self) -> list[tuple[int, float, ClockRow]]:
        """Return the range of dates that `logged` gives for each row. Ranges overlap if the offset has fallen."""
        ends = [*map(_since, self._offsets[1:]), math.inf]
        return [(row.since + row.ahead, end + row.ahead, row) for row, end in zip(self._offsets, ends, strict=False)]

    def _row_at(self, time: int) -> ClockRow | None:
        position = bisect_right(self._offsets, time, key=_since) if time else 0
        return self._offsets[position - 1] if position else None


def _bounded_lag(clock: ClockRow, time: int) -> int:
    """Like `lag_at`, but near the logged offset: a larger change has a row of its own, unless it was pruned."""
    return max(clock.ahead - NOTED_CHANGE_NS, min(clock.ahead + NOTED_CHANGE_NS, lag_at(clock, time)))


def _offsets(rows: Rows) -> Sequence[ClockRow]:
    """Return the clock table. It is cached by its digest, which also follows rollbacks."""
    rows.clock.flush()
    if rows.cached_clock[0] != rows.clock.digest:
        rows.cached_clock = rows.clock.digest, rows.clock.select("ORDER BY since")
    return rows.cached_clock[1]


def date(rows: Rows) -> int:
    """Return the wall-clock time of the current entry, to compare with expiry dates that clients
    chose."""
    return WallClock(rows).logged(rows.now) if rows.feature_level >= levels.WALL_CLOCK_EXPIRY else rows.now
