"""A table as SQLite stores it: its statements, and reads that verify each row's checksum.

A row that fails its checksum is corrupt and is never returned. Nothing here sees buffered changes.
"""

import sqlite3
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from functools import cache
from hashlib import blake2b
from typing import Any, TypeAlias, get_type_hints

import msgspec

from coordd.state.file.connections import FAILURES, DamagedStateError, storage_error
from coordd.state.file.meter import BYTES_PER_UNIT, ROW_HASHED, ROW_READ, STATEMENT, Meter

SqlValue: TypeAlias = str | int | bytes
Key: TypeAlias = tuple[SqlValue, ...]

MODULUS = 1 << 128
"""A table's digest is the sum of its row hashes modulo this, so it is order-independent and can be
updated incrementally. Two servers with the same digest hold the same rows."""
CHECKSUM_MASK = (1 << 63) - 1
"""The part of a row's hash that SQLite keeps as an integer."""
READ_AT_ONCE = 32
_FETCHED_AT_ONCE = 256
new_row = tuple.__new__
"""`new_row(KvRow, values)` takes half as long as `KvRow(*values)`, but does not check the values."""
_columns_of = cache(get_type_hints)
_encode = msgspec.msgpack.Encoder().encode
_SQL_TYPES = {str: "TEXT", int: "INTEGER", bytes: "BLOB"}


class StoredTable[Row: tuple[SqlValue, ...]]:
    def __init__(
        self,
        connection: sqlite3.Connection,
        meter: Meter,
        name: str,
        row: type[Row],
        key: int,
        stands_for: str,
        has_rowid: bool,
    ) -> None:
        self.has_rowid = has_rowid
        self.name = name
        self.row = row
        self.columns = _columns_of(row)
        self._connection = connection
        self._meter = meter
        self._width = key
        columns: tuple[str, ...] = row._fields  # type: ignore[attr-defined]  # a NamedTuple, which has no common type
        match = " AND ".join(f"{column} = ?" for column in columns[:key])
        updates = ", ".join(f"{column} = excluded.{column}" for column in (*columns[key:], "checksum"))
        self.create = _create_table(name, row, columns[:key]) + ("" if has_rowid else " WITHOUT ROWID")
        self.key_columns = ", ".join(columns[:key])
        self._select = f"SELECT {', '.join(columns)}, checksum FROM {name}"  # noqa: S608  # names of this program, no input
        self._get = f"{self._select} WHERE {match}"
        self._get_many = f"{self._select} WHERE {match.removesuffix('= ?')} IN ({', '.join('?' * READ_AT_ONCE)})"
        self._put = (
            f"INSERT INTO {name} VALUES ({', '.join('?' * (len(columns) + 1))})"  # noqa: S608
            f" ON CONFLICT ({', '.join(columns[:key])}) DO UPDATE SET {updates}"
        )
        self._delete = f"DELETE FROM {name} WHERE {match}"  # noqa: S608
        self._hash = _row_hash(stands_for or name, meter)

    def iterate(self, sql: str, parameters: Sequence[SqlValue]) -> Generator[tuple[Any, ...]]:
        """Yield the results of a SELECT as SQLite finds them. The caller flushes first, and closes
        the generator before the next write."""
        try:
            with closing(self._connection.execute(sql, parameters)) as cursor:
                for result in cursor:
                    self._meter.spend(ROW_READ)
                    yield result
        except FAILURES as error:
            raise storage_error(error, f"table {self.name} of the replicated state", "read") from error

    def rows(self) -> Iterator[Row]:
        """Yield all rows as stored in the file, in the order of their keys. Raises: DamagedError."""
        for stored in self._connection.execute(f"{self._select} ORDER BY {self.key_columns}"):
            yield self._verified(stored)[0]

    def recompute(self) -> int:
        return sum(self.hashes()) % MODULUS

    def hashes(self) -> Iterator[int]:
        """Return the hashes of the rows as stored in the file, and 0 for a corrupt row."""
        return map(self.stored_hash, self._connection.execute(self._select))

    def stored_hash(self, stored: tuple[Any, ...]) -> int:
        """Return the hash of a row that was read with its checksum, or 0 if it is corrupt."""
        hashed = self._hash(stored[:-1])
        return hashed if hashed & CHECKSUM_MASK == stored[-1] else 0

    def _read(self, sql: str, parameters: Sequence[SqlValue]) -> list[tuple[Any, ...]]:
        try:
            return fetch_all(self._connection, self._meter, sql, parameters)
        except FAILURES as error:
            raise storage_error(error, f"table {self.name} of the replicated state", "read") from error

    def _verified(self, stored: tuple[Any, ...]) -> tuple[Row, int]:
        """Return the row and its hash. Raises: DamagedError."""
        row = new_row(self.row, stored[:-1])
        hashed = self._hash(row)
        if hashed & CHECKSUM_MASK != stored[-1]:
            raise DamagedStateError(
                f"table {self.name} of the replicated state is damaged (a row does not match its checksum): restart the server,"
                " which then fetches the state from another one"
            )
        return row, hashed


def fetch_all(
    connection: sqlite3.Connection, meter: Meter, sql: str, parameters: Sequence[SqlValue]
) -> list[tuple[Any, ...]]:
    """Return the results of a SELECT, and charge them to the meter as they arrive."""
    cursor = connection.execute(sql, parameters)
    results = chunk = cursor.fetchmany(_FETCHED_AT_ONCE)
    try:
        while len(chunk) == _FETCHED_AT_ONCE:
            meter.spend(ROW_READ * _FETCHED_AT_ONCE)
            chunk = cursor.fetchmany(_FETCHED_AT_ONCE)
            results += chunk
    finally:
        cursor.close()
    meter.spend(STATEMENT + ROW_READ * len(chunk))
    return results


@cache
def _create_table(name: str, row: type[tuple[object, ...]], key: tuple[str, ...]) -> str:
    """Return the SQL that creates the table of these rows. Each row has its checksum beside it."""
    columns = ", ".join(f"{column} {_SQL_TYPES[kind]} NOT NULL" for column, kind in _columns_of(row).items())
    return f"CREATE TABLE {name} ({columns}, checksum INTEGER NOT NULL, PRIMARY KEY ({', '.join(key)}))"


def _row_hash(table: str, meter: Meter) -> Callable[[tuple[object, ...]], int]:
    """Return the hash function for the rows of a table, which only hold text, integers and bytes."""
    new_hash = blake2b(digest_size=16, person=table.encode()[:16]).copy
    spend, from_bytes = meter.spend, int.from_bytes

    def of(row: tuple[object, ...]) -> int:
        hashed, encoded = new_hash(), _encode(row)
        spend(ROW_HASHED + len(encoded) // BYTES_PER_UNIT)
        hashed.update(encoded)
        return from_bytes(hashed.digest(), "little")

    return of
