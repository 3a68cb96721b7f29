"""The in-memory log tail: entries that are in the journal but not yet in raft.db."""

from collections.abc import Sequence

from coordd.errors import invariant
from coordd.types import Index, LogSlice, Term, TermRun, runs_between


class LogTail:
    """Consecutive entries from `first` on. Without any, `first` is the index of the next entry."""

    def __init__(self, first: Index) -> None:
        self.first = first
        self.last: Index = first - 1
        self._entries: list[bytes] = []
        self._runs: list[TermRun] = []

    @property
    def last_term(self) -> Term | None:
        """Return the term of the last entry, or None if there are no entries."""
        return self._runs[-1][1] if self._runs else None

    @property
    def slice(self) -> LogSlice:
        return LogSlice(self.first, self._entries, tuple(self._runs))

    def put(self, piece: LogSlice) -> None:
        """Append entries, first truncating any at the same or later indexes. They may start before
        `first`."""
        if piece.first > self.last + 1:
            invariant(False, "entries that do not continue the log", first=piece.first, last=self.last)
        if piece.first < self.first:
            self.first = piece.first
        del self._entries[piece.first - self.first :]
        while self._runs and self._runs[-1][0] >= piece.first:
            self._runs.pop()
        same = bool(self._runs) and bool(piece.runs) and self._runs[-1][1] == piece.runs[0][1]
        self._runs += piece.runs[same:]
        self._entries += piece.entries
        self.last = piece.first + len(piece.entries) - 1

    def term_before(self, first: Index) -> Term | None:
        """Return the term of the entry before `first`, or None if that entry is not in memory."""
        return runs_between(self._runs, first - 1, first - 1)[0][1] if first > self.first else None

    def read(self, first: Index, max_bytes: int) -> LogSlice:
        """Return the entries from `first` on that fit into `max_bytes`, but at least one."""
        last, size = first, len(self._entries[first - self.first])
        for entry in self._entries[first - self.first + 1 :]:
            size += len(entry)
            if size > max_bytes:
                break
            last += 1
        return LogSlice(
            first, self._entries[first - self.first : last - self.first + 1], runs_between(self._runs, first, last)
        )


def joined(pieces: Sequence[LogSlice | None], last: Index) -> LogSlice | None:
    """Merge consecutive writes to a log that ends at `last`; later writes overwrite earlier ones.
    Return None if there are no entries."""
    if len(pieces) == 1 and (only := pieces[0]) and only.entries and only.first <= last + 1:
        return only
    merged = LogTail(last + 1)
    for piece in pieces:
        if piece and piece.entries:
            merged.put(piece)
    return merged.slice if merged.last_term is not None else None
