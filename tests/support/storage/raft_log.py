"""Helpers that fill, copy, damage and crash a Raft log on disk."""

import hashlib
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.storage.high_water import Mark, read_mark
from coordd.storage.journaled_log import JournaledLog
from coordd.storage.log_store import LogStore
from coordd.types import HardState, LogSlice, LogWrite, ServerId

NAME = "s1"
CANDIDATE = ServerId("s2#" + "0" * 32)


class CrashError(BaseException):
    """A simulated crash of the host."""


@contextmanager
def crash_at(owner: object, name: str) -> Iterator[None]:
    """Crash when the function `name` of `owner` is called, and assert that it is called."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, Mock(side_effect=CrashError))
        with pytest.raises(CrashError):
            yield


def entry(text: str, size: int = 0) -> bytes:
    """Return a command entry with `text`, padded to `size` bytes."""
    return (b"\x01" + text.encode()).ljust(size, b".")


def append(
    sequence: int, first: int, strings: list[str], term: int = 1, vote: ServerId | None = None, size: int = 0
) -> LogWrite:
    """Return a write that appends entries of one term."""
    entries = [entry(text, size) for text in strings]
    return LogWrite(sequence, HardState(term, vote), LogSlice(first, entries, ((first, term),)))


def filled(directory: Path, count: int, size: int = 0, per_write: int = 1, wal_limit: int = 1 << 24) -> LogStore:
    """Return an open log with the entries "e1", "e2" and so on."""
    store = LogStore.open(directory, NAME, wal_limit=wal_limit)
    store.recover()
    for first in range(1, count + 1, per_write):
        strings = [f"e{index}" for index in range(first, min(first + per_write, count + 1))]
        store.write([append(first, first, strings, size=size)])
    return store


def reopen(store: LogStore, directory: Path) -> LogStore:
    """Close the log cleanly, and open it again."""
    store.close()
    return LogStore.open(directory, NAME)


def run_upkeep(log: LogStore | JournaledLog) -> None:
    while log.upkeep_due:
        log.upkeep()


def limit_growth(connection: sqlite3.Connection, pages: int = 0) -> None:
    """Make the database full once it has grown by this many pages."""
    (used,) = connection.execute("PRAGMA page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count = {used + pages}")


def mark_of(directory: Path) -> Mark:
    mark = read_mark(directory / "high_water")
    assert mark is not None
    return mark


def contents(store: LogStore | JournaledLog) -> list[bytes]:
    """Read all entries after the base from disk."""
    entries: list[bytes] = []
    while store.base.index + len(entries) < store.last:
        answer = store.read(store.base.index + len(entries) + 1, 1 << 20)
        assert answer is not None
        entries += answer[1].entries
    return entries


def copy_of(directory: Path) -> Path:
    """Copy the directory as a SIGKILL would leave it now."""
    number = sum(1 for path in directory.parent.iterdir() if path.name.startswith(f"{directory.name}-copy"))
    target = directory.with_name(f"{directory.name}-copy{number}")
    shutil.copytree(directory, target)
    return target


def fingerprint(directory: Path) -> dict[str, str]:
    """Return the checksums of all files, by name."""
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }


def scribble(path: Path, offset: int, length: int = 1) -> None:
    """Flip every bit of some bytes."""
    with path.open("r+b") as file:
        file.seek(offset)
        old = file.read(length)
        assert len(old) == length, f"{path} has no {length} bytes at {offset}"
        file.seek(offset)
        file.write(bytes(byte ^ 0xFF for byte in old))


def rows(database: Path, query: str) -> list[tuple[object, ...]]:
    """Run a query on a separate read-only connection."""
    with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        return connection.execute(query).fetchall()
