"""The tables of raft.db, with columns that an operator can read with `sqlite3`.

SQLite does not verify its pages, so every row has a checksum: an entry has its chain (`checksum.py`),
and the single rows of `hard_state` and `base` have one of their own.
"""

import sqlite3
from pathlib import Path
from typing import Any

import msgspec
from crc32c import crc32c

from coordd.errors import DamagedError
from coordd.types import Base, Configuration, HardState, ServerId

APPLICATION_ID = 0x636F6F72
"""The letters "coor", in the header of the file."""
VERSION = 1

SCHEMA = f"""
CREATE TABLE entries (
  idx INTEGER PRIMARY KEY,  -- place in the log
  term INTEGER NOT NULL,
  kind INTEGER NOT NULL,    -- first byte of data: 0 noop, 1 command, 2 configuration
  data BLOB NOT NULL,
  chain INTEGER NOT NULL    -- CRC-32C over the chain before, idx, term and data
) STRICT;
CREATE TABLE hard_state (
  id INTEGER PRIMARY KEY CHECK (id = 1),
  term INTEGER NOT NULL,
  vote TEXT,
  commit_idx INTEGER NOT NULL,
  checksum INTEGER NOT NULL
) STRICT;
CREATE TABLE base (         -- the log was dropped up to and with idx
  id INTEGER PRIMARY KEY CHECK (id = 1),
  idx INTEGER NOT NULL,
  term INTEGER NOT NULL,
  chain INTEGER NOT NULL,
  configuration TEXT,       -- JSON, in force at idx
  configuration_idx INTEGER NOT NULL,
  state_file TEXT NOT NULL,
  checksum INTEGER NOT NULL
) STRICT;
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {VERSION};
"""


def connect(path: Path, options: str) -> sqlite3.Connection:
    """Open a connection without implicit transactions, for one thread at a time."""
    return sqlite3.connect(
        f"{path.absolute().as_uri()}?{options}", uri=True, isolation_level=None, check_same_thread=False, timeout=0
    )


def store_hard_state(connection: sqlite3.Connection, hard_state: HardState) -> None:
    row = (hard_state.term, hard_state.vote, hard_state.commit)
    connection.execute("INSERT OR REPLACE INTO hard_state VALUES (1, ?, ?, ?, ?)", (*row, _checksum(row)))


def read_hard_state(connection: sqlite3.Connection, path: Path) -> HardState:
    """Return the hard state. Raises: DamagedError."""
    term, vote, commit = _single_row(connection, path, "hard_state")
    return HardState(term, ServerId(vote) if vote is not None else None, commit)


def store_base(connection: sqlite3.Connection, base: Base) -> None:
    configuration = msgspec.json.encode(base.configuration).decode() if base.configuration else None
    row = (base.index, base.term, base.chain, configuration, base.configuration_index, base.state_file)
    connection.execute("INSERT OR REPLACE INTO base VALUES (1, ?, ?, ?, ?, ?, ?, ?)", (*row, _checksum(row)))


def read_base(connection: sqlite3.Connection, path: Path) -> Base:
    """Return the base of the log. Raises: DamagedError."""
    index, term, chain, text, configuration_index, state_file = _single_row(connection, path, "base")
    configuration = msgspec.json.decode(text, type=Configuration) if text is not None else None
    return Base(index, term, chain, configuration, configuration_index, state_file)


def _single_row(connection: sqlite3.Connection, path: Path, table: str) -> Any:
    row = connection.execute(f"SELECT * FROM {table} WHERE id = 1").fetchone()  # noqa: S608 - our own table names
    if row is None or row[-1] != _checksum(row[1:-1]):
        raise DamagedError(f"{path} is damaged (the row of table {table} does not match its checksum)")
    return row[1:-1]


def _checksum(row: tuple[object, ...]) -> int:
    return crc32c(msgspec.msgpack.encode(row))
