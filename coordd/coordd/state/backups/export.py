"""Exports a consistent snapshot of a running server's state as archive chunks, and validates
imported rows.

`Export` uses one long read transaction. While it is open SQLite can't checkpoint newer writes and
the write-ahead log grows, so the caller must finish promptly.
"""

import sqlite3
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from coordd.errors import StorageError
from coordd.messages.archive import ArchiveInfo, Portion
from coordd.messages.refusals import Invalid, Refused
from coordd.state.events import wall_clock
from coordd.state.file.connections import FAILURES, storage_error
from coordd.state.limits import Limits
from coordd.state.rows import Rows
from coordd.state.schema import ARCHIVED

_CHUNK_BYTES = 512 * 1024
_CHUNK_ROWS = 1_800
_ROW_BYTES = 64
_LARGEST = 1 << 63

_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Portion).decode
"""Raises: one of `messages.entry.UNREADABLE`."""


def row_error(name: str, columns: Mapping[str, type], row: tuple[Any, ...]) -> Refused | None:
    """Return why `row` is not a valid row of the table `name`, or None."""
    kinds = columns.values()
    if len(row) != len(kinds) or any(type(value) is not kind for value, kind in zip(row, kinds, strict=True)):
        return Refused(Invalid.ROW_MISMATCH, name)
    if any(isinstance(value, int) and not -_LARGEST <= value < _LARGEST for value in row):
        return Refused(Invalid.ROW_NUMBER_RANGE, name)
    return None


def _size(value: str | bytes) -> int:
    return len(value.encode() if isinstance(value, str) else value)


def _has_indexes_in_use(rows: Rows) -> bool:
    """Return what `archived_rows.has_indexes_in_use` returns for an archive of all tables."""
    conditions = (rows.key_history, "enabled"), (rows.lock_grants, "user <> ''")
    return any(table in rows.tables and table.column("1", f"WHERE {where} LIMIT 1") for table, where in conditions)


class Export:
    """One pass over the state file, one chunk (`messages.archive.Portion`) at a time."""

    def __init__(self, path: Path, cluster: str = "", *, whole: bool = False) -> None:
        """`whole` adds tables that archives don't contain. Raises: StorageError, DamagedError."""
        try:
            self._connection = sqlite3.connect(
                f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None, check_same_thread=False
            )
        except sqlite3.Error as error:
            raise StorageError(f"{path} can't be read: {error}") from error
        try:
            self._connection.execute("BEGIN")
            rows = Rows(self._connection, Limits())
            rows.leave_out_missing()
            meta = next(rows.meta.rows(), None)
            clock = wall_clock.latest(rows) if rows.clock in rows.tables else None
            self.indexes_in_use = _has_indexes_in_use(rows)
        except FAILURES as error:
            self._connection.close()
            raise storage_error(error, done="read") from error
        if meta is None:
            self._connection.close()
            raise StorageError(f"{path} holds no state yet")
        self.info = ArchiveInfo(
            meta.applied, meta.applied_term, meta.state_time, meta.feature_level, meta.acl_enabled > 0, cluster
        )
        self.lag = wall_clock.lag_at(clock, meta.state_time) if clock else 0
        """How far `info.time` is behind the leader's clock, by the offset that the leader has logged."""
        self.other = False
        """Whether the last chunk came from a table that archives don't contain."""
        self._tables = [table for table in rows.tables if table.name in ARCHIVED]
        if whole:
            self._tables += [table for table in rows.tables if table.name not in ARCHIVED]
        self._chunks = self._read()

    def next(self) -> bytes:
        """Return the next chunk, or b"" at the end. Raises: StorageError, DamagedError."""
        try:
            return next(self._chunks, b"")
        except FAILURES as error:
            raise storage_error(error, done="read") from error

    def close(self) -> None:
        self._chunks.close()
        self._connection.close()

    def _read(self) -> Generator[bytes]:
        for table in self._tables:
            self.other = table.name not in ARCHIVED
            rows: list[tuple[Any, ...]] = []
            size = 0
            for row in table.rows():
                more = _ROW_BYTES + sum(_size(value) for value in row if not isinstance(value, int))
                if rows and more >= _CHUNK_BYTES:  # together they could be too large for a command
                    yield _encode(((table.name, rows),))
                    rows, size = [], 0
                rows.append(row)
                size += more
                if size >= _CHUNK_BYTES or len(rows) >= _CHUNK_ROWS:
                    yield _encode(((table.name, rows),))
                    rows, size = [], 0
            if rows:
                yield _encode(((table.name, rows),))
