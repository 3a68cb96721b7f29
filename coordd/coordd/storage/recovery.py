"""Verifies a whole log and compares it with the high-water mark.

These functions only read. `examine.py` opens the connection, and `log_store.py` acts on the
verdict. There are four outcomes:

- An entry has a wrong chain, kind or index, or a singleton row has a wrong checksum: DamagedError.
- The log ends before the mark, or differs at the mark: the disk has lost entries that may have been
  acked (`Recovered.forgot`). Until a leader has resynced it, this server does not count towards
  commits, and votes only for servers that have everything it had acked.
- The stored term or vote is older than the mark's: the mark's values are used.
- Otherwise the log is complete.
"""

import sqlite3
from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

import msgspec

from coordd.errors import DamagedError
from coordd.messages.entry import CONFIGURATION, UNREADABLE, decode_configuration
from coordd.storage.checksum import chain_of
from coordd.storage.high_water import Mark
from coordd.storage.log_schema import read_base, read_hard_state
from coordd.types import Base, Configuration, HardState, Index, LogSlice, Term, TermRun


class Recovered(msgspec.Struct, frozen=True):
    """What the core must know after a restart: see `raft.events.Restarted`."""

    hard_state: HardState
    base: Base
    tail: LogSlice
    """The newest entries, up to the end of the log. They are limited in bytes, but always include
    all entries after the commit index."""
    tail_previous_term: Term
    earlier_runs: tuple[TermRun, ...]
    """Terms of the entries between the base and the tail, as runs."""
    configurations: tuple[tuple[Index, Configuration], ...]
    """Every configuration after the base, with the index of its entry."""
    promised: Index
    """Entries up to this index may have been acknowledged."""
    promised_term: Term
    """Term of the entry at `promised`."""

    @property
    def last_term(self) -> Term:
        """Return the term of the last entry, or that of the base if there are no entries."""
        return self.tail.runs[-1][1] if self.tail.entries else self.tail_previous_term

    @property
    def forgot(self) -> bool:
        """Return whether the disk has lost entries that may have been acknowledged. See
        `raft.replica.Replica.lacks_acknowledged_entries`."""
        behind_mark = (self.last_term, self.tail.last) < (self.promised_term, self.promised)
        return behind_mark and self.base.index < self.promised

    @property
    def newest_configuration(self) -> Configuration | None:
        return self.configurations[-1][1] if self.configurations else self.base.configuration


class Verdict(msgspec.Struct, frozen=True):
    recovered: Recovered
    chain: int
    """The chain at `recovered.tail.last`."""
    stored_last: Index
    """Index of the last entry in the file. Entries after `recovered.tail.last` must be deleted."""
    stored_hard_state: HardState
    """The hard state in the file, without regard to the mark."""


class _Scan(msgspec.Struct):
    """The running result of reading the entries in order."""

    index: Index
    chain: int
    tail: deque[tuple[Term, bytes]]
    tail_bytes: int
    tail_previous_term: Term
    earlier_runs: list[TermRun]
    configurations: list[tuple[Index, Configuration]]
    chain_at_mark: int | None


def verify_log(connection: sqlite3.Connection, path: Path, mark: Mark, tail_bytes: int) -> Verdict:
    """Read and verify the whole log. `path` is for error messages. Raises: DamagedError,
    sqlite3.Error."""
    _check_pages(connection, path)
    stored = read_hard_state(connection, path)
    base = read_base(connection, path)
    hard_state = _newer(stored, mark, path)
    scan = _scan(connection, path, base, mark, tail_bytes, hard_state.commit)
    stored_last = scan.index
    other_history = not mark.refilling and scan.chain_at_mark not in (None, mark.chain)
    if other_history and mark.last <= base.index:
        raise DamagedError(f"{path} is damaged (its base is not the one that the high_water file beside it marks)")
    promised_term = mark.last_term
    if other_history or (not mark.refilling and stored_last < mark.last):
        # The stored entries may have a newer term than the marked entry, even though it replaced
        # them.
        promised_term = max(promised_term, scan.tail[-1][0] if scan.tail else base.term)
    if other_history:
        scan = _scan(connection, path, base, mark, tail_bytes, hard_state.commit, last=mark.last - 1)
    terms = [term for term, _ in scan.tail]
    first = scan.index - len(terms) + 1
    commit = max(base.index, min(hard_state.commit, scan.index))
    return Verdict(
        Recovered(
            hard_state=HardState(hard_state.term, hard_state.vote, commit),
            base=base,
            tail=LogSlice(first, [data for _, data in scan.tail], term_runs(first, terms)),
            tail_previous_term=scan.tail_previous_term,
            earlier_runs=tuple(scan.earlier_runs),
            configurations=tuple(scan.configurations),
            promised=mark.last,
            promised_term=promised_term,
        ),
        chain=scan.chain,
        stored_last=stored_last,
        stored_hard_state=stored,
    )


def term_runs(first: Index, terms: Iterable[Term]) -> tuple[TermRun, ...]:
    """Return the terms of the entries from `first` on, as runs."""
    listed = list(terms)
    starts = [first + offset for offset, (previous, term) in enumerate(pairwise(listed), start=1) if previous != term]
    return tuple((index, listed[index - first]) for index in ([first, *starts] if listed else []))


def _check_pages(connection: sqlite3.Connection, path: Path) -> None:
    """Verify the file's structure. A corrupt freelist would cause live pages to be overwritten."""
    problem = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if problem != "ok":
        raise DamagedError(f"{path} is damaged ({' '.join(problem.splitlines()[:2])})")


def _newer(stored: HardState, mark: Mark, path: Path) -> HardState:
    """Return the newer term and vote. A vote in the mark holds even if the database has lost it."""
    if mark.term > stored.term:
        return HardState(mark.term, mark.vote, stored.commit)
    if mark.term == stored.term and mark.vote is not None and mark.vote != stored.vote:
        if stored.vote is not None:
            raise DamagedError(
                f"{path} is damaged (vote for {stored.vote} in term {stored.term}, high_water says {mark.vote})"
            )
        return HardState(mark.term, mark.vote, stored.commit)
    return stored


def _scan(
    connection: sqlite3.Connection,
    path: Path,
    base: Base,
    mark: Mark,
    tail_bytes: int,
    commit: Index,
    last: Index | None = None,
) -> _Scan:
    """Verify the entries after the base, up to `last` if given. The tail keeps all entries not
    known to be committed."""
    scan = _Scan(base.index, base.chain, deque(), 0, base.term, [], [], None)
    if mark.last == base.index:
        scan.chain_at_mark = base.chain
    rows = connection.execute(
        "SELECT idx, term, kind, data, chain FROM entries WHERE idx > ? AND idx <= ? ORDER BY idx",
        (base.index, last if last is not None else (1 << 63) - 1),
    )
    for row in rows:
        _verify(scan, row, path)
        index, term, kind, data, _ = row
        if index == mark.last:
            scan.chain_at_mark = scan.chain
        if kind == CONFIGURATION:
            scan.configurations.append((index, _configuration(data, index, path)))
        scan.tail.append((term, data))
        scan.tail_bytes += len(data)
        while scan.tail_bytes > tail_bytes and len(scan.tail) > 1 and index - len(scan.tail) + 1 <= commit:
            dropped_index = index - len(scan.tail) + 1
            scan.tail_previous_term, dropped = scan.tail.popleft()
            scan.tail_bytes -= len(dropped)
            if not scan.earlier_runs or scan.earlier_runs[-1][1] != scan.tail_previous_term:
                scan.earlier_runs.append((dropped_index, scan.tail_previous_term))
    return scan


def _verify(scan: _Scan, row: tuple[Index, Term, int, bytes, int], path: Path) -> None:
    index, term, kind, data, chain = row
    if index != scan.index + 1:
        raise DamagedError(f"{path} is damaged (entry {scan.index + 1} is missing)")
    scan.chain = chain_of(scan.chain, index, term, data)
    if scan.chain != chain or data[:1] != bytes([kind & 0xFF]):
        raise DamagedError(f"{path} is damaged (entry {index} does not match its checksum)")
    scan.index = index


def _configuration(data: bytes, index: Index, path: Path) -> Configuration:
    try:
        return decode_configuration(data)
    except UNREADABLE as error:
        raise DamagedError(f"{path} is damaged (entry {index} holds no configuration: {error})") from error
