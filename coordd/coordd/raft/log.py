"""The core's view of the log: the in-memory tail and the main indexes.

    base_index        first        durable  commit      last
        │               │             │       │           │
     compacted     on disk only     in memory ...

Everything above `commit` is in memory, so a follower can check any message without a disk read.
Older entries are evicted once they are applied and durable. Entries are opaque bytes. Terms are
run-length encoded: ((1, 3), (90, 7)) means that entries 1 to 89 have term 3, and all later ones
term 7.

Invariants: base_index <= applied <= commit <= last. durable <= last. first <= commit + 1. Entries
up to `commit` never change (rule 37).
"""

from bisect import bisect_right
from collections import deque

from coordd.errors import invariant
from coordd.types import Index, LogSlice, Term, TermRun, runs_between


class RaftLog:
    """The log of one server. Mutable, and owned by one core."""

    def __init__(
        self,
        tail: LogSlice,
        previous_term: Term,
        base_index: Index,
        base_term: Term,
        earlier_runs: tuple[TermRun, ...] = (),
    ) -> None:
        self.base_index = base_index
        """The log is compacted up to this index, inclusive."""
        self.base_term = base_term
        self.first = tail.first
        """Index of the oldest entry in memory."""
        self.commit: Index = base_index
        self.applied: Index = base_index
        self.durable: Index = tail.last
        """Everything up to here survives a crash of this server."""
        self._entries = list(tail.entries)
        self.last: Index = tail.last
        """Index of the newest entry."""
        self.memory_bytes = sum(map(len, self._entries))
        self.appended_bytes = 0
        """The size of all entries that were appended since the start."""
        # Runs cover the whole log, entries that are not in memory included: one pair per term, the first one at the base.
        self._runs: list[TermRun] = [(base_index, base_term)]
        self._extend_runs(earlier_runs)
        self._extend_runs(((tail.first - 1, previous_term),) if tail.first - 1 > self._runs[-1][0] else ())
        self._extend_runs(tail.runs)
        self.in_flight: deque[tuple[int, Index]] = deque()
        """(sequence, last index) of each in-flight disk write.

        Truncation lowers the index, so that a late completion never marks the replacement entries
        as durable (rule 97, the ABA problem).
        """
        self.unsaved: Index | None = None
        """The first entry not yet passed to the log writer, or None."""
        self._newest_bytes = 0
        self._newest: LogSlice | None = None
        """The last appended slice, cached because the writer, the followers and the state usually
        need exactly that."""

    # --- positions ---------------------------------------------------------------------------------------------------

    @property
    def last_term(self) -> Term:
        return self._runs[-1][1]

    def term(self, index: Index) -> Term | None:
        """Return the term of an entry, or None if it is not known here."""
        runs = self._runs
        if index >= runs[-1][0]:
            return runs[-1][1] if index <= self.last else None
        if index < self.base_index:
            return None
        return runs[bisect_right(runs, index, key=lambda run: run[0]) - 1][1]

    def last_at_or_below(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return the last (index, term) up to `index` whose term is at most `term` (rule 38). The
        search ends at the oldest known entry."""
        position = len(self._runs) - 1
        stop = min(index, self.last)
        while position > 0 and (self._runs[position][0] > stop or self._runs[position][1] > term):
            stop = min(stop, self._runs[position][0] - 1)
            position -= 1
        return stop, self._runs[position][1]

    def __contains__(self, index: Index) -> bool:
        return self.first <= index <= self.last

    # --- reading -----------------------------------------------------------------------------------------------------

    def slice(self, first: Index, max_entries: int, max_bytes: int, last: Index | None = None) -> LogSlice:
        """Return entries from `first` on, within the limits, but at least one if any exists.
        `first` must be in memory or directly follow the last entry."""
        newest = self._newest
        if (
            newest is not None
            and newest.first == first
            and last in (None, self.last)
            and len(newest.entries) <= max_entries
            and self._newest_bytes <= max_bytes
        ):
            return newest
        if not self.first <= first <= self.last + 1:
            invariant(False, "slice outside memory", first=first, memory=self.first)
        start = first - self.first
        stop = len(self._entries) if last is None else last - self.first + 1
        entries = self._entries[start : min(stop, start + max_entries)]
        if self.memory_bytes > max_bytes:
            total = 0
            for count, entry in enumerate(entries):
                total += len(entry)
                if total > max_bytes and count:
                    entries = entries[:count]
                    break
        return LogSlice(first, entries, runs_between(self._runs, first, first + len(entries) - 1))

    def entry(self, index: Index) -> bytes:
        return self._entries[index - self.first]

    def size_between(self, first: Index, last: Index) -> int:
        """Return the bytes of the entries from `first` to `last`, which must be in memory."""
        return sum(map(len, self._entries[first - self.first : last - self.first + 1]))

    # --- appending ---------------------------------------------------------------------------------------------------

    def append(self, term: Term, entries: list[bytes]) -> Index:
        """Append a leader's own entries. Returns the index of the first one."""
        first = self.last + 1
        self._extend(LogSlice(first, entries, ((first, term),)))
        return first

    def first_conflict(self, piece: LogSlice) -> Index | None:
        """Return the first index of the slice that is missing from this log or has a different
        term, or None.

        Terms change only at the start of a run, so only those indexes are compared.
        """
        if not piece.entries:
            return None
        last = self.last
        if piece.first == last + 1:
            return piece.first
        run_starts = {piece.first} | {start for start, _ in piece.runs}
        run_starts |= {start for start, _ in self._runs if piece.first < start <= piece.last}
        theirs = dict(piece.runs)
        their_term = piece.runs[0][1]
        for index in sorted(run_starts):
            if index > last:
                break
            their_term = theirs.get(index, their_term)
            if self.term(index) != their_term:
                return index
        return last + 1 if piece.last > last else None

    def replace_from(self, index: Index, piece: LogSlice) -> None:
        """Truncate the log at `index`, then append the slice's entries from that index on (rules
        13, 34)."""
        if index <= self.commit:
            invariant(False, "committed entries would be replaced", index=index, commit=self.commit)
        if index <= self.last:
            self.truncate(index)
        self._extend(piece if index == piece.first else piece.part(index, piece.last))

    def truncate(self, index: Index) -> None:
        """Drop the entry at `index`, which must exist, and all that follow."""
        self._newest = None
        removed = self._entries[index - self.first :]
        del self._entries[index - self.first :]
        self.last = index - 1
        self.memory_bytes -= sum(map(len, removed))
        while self._runs[-1][0] >= index:
            self._runs.pop()
        self.durable = min(self.durable, index - 1)
        self.in_flight = deque((sequence, min(last, index - 1)) for sequence, last in self.in_flight)
        if self.unsaved is not None and self.unsaved >= index:
            self.unsaved = None

    def _extend(self, piece: LogSlice) -> None:
        self._newest = piece
        self._newest_bytes = sum(map(len, piece.entries))
        self._entries += piece.entries
        self.last += len(piece.entries)
        self.memory_bytes += self._newest_bytes
        self.appended_bytes += self._newest_bytes
        if piece.runs[-1][1] != self._runs[-1][1]:
            self._extend_runs(piece.runs)
        if self.unsaved is None:
            self.unsaved = piece.first

    def _extend_runs(self, runs: tuple[TermRun, ...]) -> None:
        for start, term in runs:
            if term != self._runs[-1][1]:
                invariant(term > self._runs[-1][1], "terms fall along the log", index=start, term=term)
                self._runs.append((start, term))

    # --- durability --------------------------------------------------------------------------------------------------

    def take_unsaved(self, sequence: int) -> LogSlice | None:
        """Return the entries not yet passed to the log writer, and mark them in flight under
        `sequence`."""
        piece = None
        if self.unsaved is not None:
            piece = self.slice(self.unsaved, len(self._entries), self.memory_bytes)
            self.unsaved = None
        self.in_flight.append((sequence, self.last))
        return piece

    def persisted(self, sequence: int) -> None:
        """Record that all writes up to this sequence number are durable."""
        while self.in_flight and self.in_flight[0][0] <= sequence:
            self.durable = max(self.durable, self.in_flight.popleft()[1])

    # --- shrinking ---------------------------------------------------------------------------------------------------

    def evict(self, max_bytes: int) -> None:
        """Evict old entries once memory use exceeds `max_bytes` by a quarter. Only applied, durable
        entries are evicted."""
        if self.memory_bytes <= max_bytes + max_bytes // 4:
            return
        limit = min(self.applied, self.durable)
        count = 0
        while self.memory_bytes > max_bytes and self.first + count <= limit:
            self.memory_bytes -= len(self._entries[count])
            count += 1
        del self._entries[:count]
        self.first += count

    def compacted(self, index: Index, term: Term) -> None:
        """Drop entries up to and including `index`, which have been compacted on disk."""
        invariant(
            self.base_index <= index <= self.applied, "compaction beyond applied", index=index, applied=self.applied
        )
        self.base_index, self.base_term = index, term
        if index >= self.first:
            removed = self._entries[: index - self.first + 1]
            self.memory_bytes -= sum(map(len, removed))
            del self._entries[: len(removed)]
            self.first = index + 1
        self._runs = [(index, term), *(run for run in self._runs if run[0] > index)]

    def reset(self, index: Index, term: Term) -> None:
        """Discard the whole log and restart it at an installed snapshot."""
        self.base_index, self.base_term = index, term
        self.first = index + 1
        self.last = index
        self._entries = []
        self._newest = None
        self.memory_bytes = 0
        self._runs = [(index, term)]
        self.in_flight.clear()
        self.unsaved = None
        self.commit = self.applied = self.durable = index
