"""Builds a state file from exported chunks of all tables, so that the log can be replayed onto
it."""

import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from coordd.errors import InvalidError
from coordd.messages.entry import UNREADABLE
from coordd.messages.refusals import Invalid, Refused
from coordd.state.backups import export as archived
from coordd.state.file.connections import FAILURES, connect, storage_error
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from coordd.state.rows import Rows

_CACHE_MIB = 8
"""Far less than a server's page cache, so that memory does not grow with the state."""


def load(path: Path, chunks: Iterable[bytes]) -> Machine:
    """Create the file `path`, which must not exist yet. Raises: InvalidError, StorageError."""
    Machine.open(str(path)).close()
    connection = connect(str(path), _CACHE_MIB)
    try:
        connection.execute("BEGIN IMMEDIATE")
        rows = Rows(connection, Limits())
        tables = {table.name: table for table in rows.tables}
        for chunk in chunks:
            for name, table_rows in _decode(chunk):
                if (table := tables.get(name)) is None:
                    raise InvalidError(f"this version knows no table {name[:64]!a}")
                for row in table_rows:
                    if reason := archived.row_error(name, table.columns, row):
                        raise reason.as_error()
                    table.put(table.row(*row))
                table.flush()
        rows.store_digests()
        connection.execute("COMMIT")
    except sqlite3.IntegrityError as error:
        raise Refused(Invalid.DUPLICATE_ROWS).as_error() from error
    except FAILURES as error:
        raise storage_error(error) from error
    finally:
        connection.close()
    return Machine.open(str(path), cache_mib=_CACHE_MIB)


def _decode(chunk: bytes) -> Iterable[tuple[str, Iterable[tuple[Any, ...]]]]:
    try:
        return archived.decode(chunk)
    except UNREADABLE as error:
        raise InvalidError("a chunk of the backup can't be decoded") from error
