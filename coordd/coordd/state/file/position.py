"""Reads the last applied log position from a state file, such as a snapshot, without loading it."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec

from coordd.errors import DamagedError, StorageError
from coordd.messages.entry import UNREADABLE
from coordd.state.file.connections import opened_to_read
from coordd.state.levels import require_format, require_supported
from coordd.types import Configuration, Index, Term


class Position(NamedTuple):
    applied: Index
    term: Term
    configuration: Configuration
    configuration_index: Index


def read_position(path: Path) -> Position:
    """Read the position of a file that is not being written. Raises: DamagedError,
    UnsupportedError."""
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as connection:
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version:  # 0 means that this is not a state file
                require_format(str(path), version)
            row = connection.execute(
                "SELECT applied, applied_term, configuration, configuration_index, feature_level"
                " FROM meta WHERE name = 'machine'"
            ).fetchone()
        if row is None:
            raise DamagedError(f"{path} is damaged: it has no applied index")
        require_supported(str(path), row[4])
        return Position(row[0], row[1], msgspec.json.decode(row[2], type=Configuration), row[3])
    except (sqlite3.Error, *UNREADABLE) as error:
        raise DamagedError(f"{path} can't be read as replicated state: {error}") from error


def read_configuration(path: Path) -> Configuration | None:
    """Return the last applied configuration of a stopped server's state file, including its
    write-ahead log, or None if it can't be read."""
    try:
        with opened_to_read(str(path)) as connection:
            (text,) = connection.execute("SELECT configuration FROM meta WHERE name = 'machine'").fetchone()
            return msgspec.json.decode(text, type=Configuration)
    except StorageError:
        return None
