"""Replays the journal into raft.db, or into a copy of it."""

import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec

from coordd.storage.checksum import rows_of
from coordd.storage.failures import storing
from coordd.storage.high_water import Mark, read_mark
from coordd.storage.journal import Records, read_journal
from coordd.storage.log_schema import connect, read_base, store_hard_state
from coordd.storage.log_tail import joined
from coordd.types import Base, Index, LogSlice

_UNKNOWN = -1
"""Sentinel for the chain of a missing entry. No real chain has this value."""


def replay(connection: sqlite3.Connection, path: Path, mark: Mark, records: Records) -> Mark:
    """Replay the records in the caller's transaction, and return a mark that covers all of them.
    Idempotent.

    A log that does not reach `mark` is left unchanged, and the returned mark shows that it has lost
    entries. Raises: DamagedError, sqlite3.Error.
    """
    newest = records.newest
    if newest is None:
        return mark
    hard = newest.hard_state
    acked = Mark(newest.last, newest.last_term, _UNKNOWN, hard.term, hard.vote, mark.boot, journal=mark.journal)
    base = read_base(connection, path)
    known = mark.last >= base.index and not mark.refilling
    if known and _chain_at(connection, base, mark.last) != mark.chain:
        return acked
    slices = [record.slice for record in records.intact if record.slice]
    piece = joined(slices, slices[0].first - 1) if slices else None
    if piece and not _store(connection, base, piece):
        return acked
    store_hard_state(connection, hard)
    end = _chain_at(connection, base, newest.last)
    return acked if records.gap or end is None else msgspec.structs.replace(acked, chain=end)


def add_journal(database: Path, high_water: Path, journal: Path) -> None:
    """Add the entries of the journal to a copy of raft.db. `high_water` and `journal` are copies
    too. Without a valid mark that names a journal, nothing is done. Raises: StorageError."""
    mark = read_mark(high_water)
    if mark is None or not mark.journal:
        return
    records = read_journal(journal, mark)
    with storing(database), closing(connect(database, "mode=rw")) as connection:
        connection.execute("BEGIN")
        replay(connection, database, mark, records)
        connection.execute("COMMIT")


def _store(connection: sqlite3.Connection, base: Base, piece: LogSlice) -> bool:
    """Store these entries. Returns False, without any change, if the log ends before them."""
    chain = _chain_at(connection, base, piece.first - 1)
    if chain is None:
        return False
    connection.execute("DELETE FROM entries WHERE idx >= ?", (piece.first,))
    connection.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?)", rows_of(piece, chain))
    return True


def _chain_at(connection: sqlite3.Connection, base: Base, index: Index) -> int | None:
    if index == base.index:
        return base.chain
    row = connection.execute("SELECT chain FROM entries WHERE idx = ?", (index,)).fetchone()
    return row[0] if row else None
