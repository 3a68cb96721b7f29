"""What the wall clock showed at a replicated time.

The replicated time stands still while there is no leader, and catches up by one percent
(`server/leader/state_time.py`). So each leader notes in the log how far its wall clock is ahead
(`NoteLeader`), at the beginning of its term and when that has changed by 5 seconds. The tables keep
the replicated time, and queries convert it.

    replicated time 13:00, ahead 0          14:00 was 14:00
    replicated time 14:10, ahead 30 min     14:15 was 14:45

Times before the first row are shown as stored: they are from a version without this table, or were
imported as wall-clock times.
"""

from bisect import bisect_right
from collections.abc import Sequence
from heapq import nsmallest
from itertools import pairwise

from coordd.state.rows import Rows
from coordd.state.schema import ClockRow
from coordd.types import Term

_MAX_ROWS, _DROPPED_AT_ONCE = 1_024, 64
_DATES = 9
"""The feature level from which on dates are compared with what clocks show."""


def note(rows: Rows, term: Term, ahead: int) -> None:
    rows.clock.put(ClockRow(rows.now, term, ahead))
    if rows.clock.count <= _MAX_ROWS:
        return
    if rows.feature_level < 11:
        rows.clock.remove_first(lambda _: True, _DROPPED_AT_ONCE)
        return
    for row in _least_significant(rows.clock.select("ORDER BY since")):
        rows.clock.delete(row.since)


def _least_significant(clock: Sequence[ClockRow]) -> list[ClockRow]:
    """Return the rows whose removal shifts dates the least. The first and the newest row always stay."""
    steps = ((abs(row.ahead - previous.ahead), row) for previous, row in pairwise(clock[:-1]))
    return [row for _, row in nsmallest(_DROPPED_AT_ONCE, steps)]


class WallClock:
    """Converts replicated times, for one answer."""

    def __init__(self, rows: Rows | Sequence[ClockRow]) -> None:
        found = rows.clock.select("ORDER BY since") if isinstance(rows, Rows) else rows
        self._since = [one.since for one in found]
        self._ahead = [one.ahead for one in found]

    def __call__(self, time: int) -> int:
        """Return the nanoseconds of the Unix epoch at this replicated time. 0 stays 0."""
        position = bisect_right(self._since, time) if time else 0
        return time + self._ahead[position - 1] if position else time


def date(rows: Rows) -> int:
    """Return the date of the entry that is being applied, for what ends at a date that somebody has
    chosen by his own clock."""
    return WallClock(rows)(rows.now) if rows.feature_level >= _DATES else rows.now
