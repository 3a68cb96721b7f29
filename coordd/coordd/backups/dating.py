"""Date archived entries by the leader's clock.

An entry has only replicated time, which is behind that clock by the *lag*. There are two sources for it:

- Each leader logs its lag (`NoteLeader`). From there the lag shrinks at a known rate, so the last
  note of an entry's term predicts the entry's lag, however late it was archived.
- A batch or a backup has the lag at the time of its request, which a later leader may have answered.
  It counts only if it is from the entries' own leader and no delay explains it. Then a clock was set
  by too little for a new note, or the replicated time has paused its catching up.

Below feature level 7 there are no notes, and the batches decide alone.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from coordd.messages.entry import COMMAND, UNREADABLE, command_view, decode_command
from coordd.messages.timeline import NoteLeader
from coordd.state.events.wall_clock import lag_at
from coordd.state.schema import ClockRow
from coordd.types import Term

_JITTER_NS = 2_000_000
_FULL_ENTRIES, _FULL_BYTES = 1_000, 1024 * 1024
"""The limits at which servers cut a batch. Only a cut batch can end before its leader's term."""
_UNKNOWN_ENTRY_BYTES = 1000 * 1024
_NOTE_TAG = b"\xa2nl"
_decode_note = msgspec.msgpack.Decoder(NoteLeader).decode


class Batch(NamedTuple):
    lag: int
    entries: Sequence[tuple[Term, bytes]]


class Dating:
    """Dates the batches of one log, in order."""

    def __init__(self, clock: ClockRow | None) -> None:
        """`clock` is the lag at the log's backup, if it is known."""
        self._clock = clock
        self._previous_lag: int | None = None

    def times(self, batch: Batch, following: Batch | None) -> list[int]:
        """Return the time of each entry, or 0 if it is not a command."""
        stamps, clocks = [_state_time(entry) for _, entry in batch.entries], list(self._clocks(batch, following))
        last_term, outdated = batch.entries[-1][0], None
        if clocks[-1] and self._is_overruled(clocks[-1], max(stamps), batch, following):
            outdated, self._clock = clocks[-1], ClockRow(max(stamps), last_term, batch.lag)
        times = []
        for (term, entry), stamp, clock in zip(batch.entries, stamps, clocks, strict=True):
            if clock and clock != outdated:
                lag = lag_at(clock, stamp)
            else:
                lag = batch.lag if term == last_term or self._previous_lag is None else self._previous_lag
            times.append(stamp + lag if entry[0] == COMMAND else 0)
        self._previous_lag = batch.lag
        return times

    def _clocks(self, batch: Batch, following: Batch | None) -> Iterator[ClockRow | None]:
        """Yield the note that dates each entry. A few writes may precede the first note of their term."""
        notes = [_note(*entry) for entry in (*batch.entries, *(following.entries if following else ()))]
        first_notes = {note.term: note for note in reversed(notes) if note}
        for (term, _), note in zip(batch.entries, notes, strict=False):
            if self._clock and self._clock.term != term:
                self._clock = first_notes.get(term)
            self._clock = note or self._clock
            yield self._clock

    def _is_overruled(self, clock: ClockRow, last: int, batch: Batch, following: Batch | None) -> bool:
        """Return whether a batch, which ends at the replicated time `last`, has a better lag than `clock`."""
        if not last:
            return False
        upcoming = following.entries if following else ()
        # A log's first batch may be the rest of a cut one.
        if self._previous_lag is not None and not _may_be_cut(batch.entries, upcoming):
            return not is_predicted(batch.lag, clock, last, upcoming[0] if upcoming else None)
        is_same_leader = bool(upcoming) and upcoming[-1][0] == clock.term and not _may_be_cut(upcoming, ())
        return is_same_leader and not is_predicted(batch.lag, clock, last, None)


def is_predicted(lag: int, clock: ClockRow, after: int, before: tuple[Term, bytes] | None) -> bool:
    """Return whether `clock` explains a lag that was measured between a replicated time and an entry."""
    until = _state_time(before[1]) if before and before[0] == clock.term else 0
    low, high = sorted((lag_at(clock, after), lag_at(clock, until) if until else 0))
    return low - _JITTER_NS <= lag <= high + _JITTER_NS


def _may_be_cut(entries: Sequence[tuple[Term, bytes]], upcoming: Sequence[tuple[Term, bytes]]) -> bool:
    size = sum(len(entry) for _, entry in entries) + (len(upcoming[0][1]) if upcoming else _UNKNOWN_ENTRY_BYTES)
    return len(entries) >= _FULL_ENTRIES or size > _FULL_BYTES


def _state_time(entry: bytes) -> int:
    return decode_command(entry)[0].state_time if entry[0] == COMMAND else 0


def _note(term: Term, entry: bytes) -> ClockRow | None:
    if entry[0] == COMMAND and (command := command_view(entry))[1:4] == _NOTE_TAG:
        with suppress(*UNREADABLE):
            if (note := _decode_note(command)).term == term:
                return ClockRow(_state_time(entry), term, note.ahead)
    return None
