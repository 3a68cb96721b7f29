"""Creates state files with the layout of coordd 0.3, in which no table has a rowid."""

import sqlite3
from contextlib import closing
from pathlib import Path

from coordd.state.limits import Limits
from coordd.state.machine import Machine
from coordd.state.rows import Rows


def create_old_file(path: Path, *, auto_vacuum: str = "INCREMENTAL") -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript(
            f"PRAGMA synchronous = OFF; PRAGMA auto_vacuum = {auto_vacuum}; PRAGMA journal_mode = WAL"
        )
        rows = Rows(connection, Limits())
        for table in rows.tables:
            if table.has_rowid:
                table.create += " WITHOUT ROWID"
        rows.create_missing()


def open_unconverted(path: Path) -> Machine:
    """Open a file as a server without free space does: a second connection prevents the conversion."""
    with closing(sqlite3.connect(path)) as other:
        other.execute("PRAGMA user_version").fetchone()
        return Machine.open(str(path))


def rowid_tables(path: Path) -> set[str]:
    """Return the tables of rows that have a rowid."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as connection:
        names = connection.execute("SELECT name FROM pragma_table_list WHERE schema = 'main' AND NOT wr")
        return {name for (name,) in names} - {"digests", "sqlite_schema"}


ROWID_TABLES = {"kv", "restored_kv", "key_events", "key_versions", "restored_key_versions"}
