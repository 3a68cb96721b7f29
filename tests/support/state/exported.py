"""Helpers that export and restore the state of a `StateHarness`."""

import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, Portion, RestoreRows
from coordd.messages.command import Done
from coordd.state.backups.export import Export
from coordd.state.machine import Machine
from coordd.state.topics import Topic
from tests.support.state.harness import StateHarness


def export_of(machine: Machine, *, whole: bool = False) -> Export:
    """Export a temporary copy of the state, which may be in memory."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "state.db"
        machine._connection.execute("VACUUM INTO ?", (str(path),))
        return Export(path, whole=whole)


def path_of(state: StateHarness) -> str:
    return str(state.machine._connection.execute("PRAGMA database_list").fetchone()[2])


def archive(state: StateHarness) -> tuple[ArchiveInfo, list[bytes]]:
    export = Export(Path(path_of(state)))
    try:
        return export.info, list(iter(export.next, b""))
    finally:
        export.close()


def restore(
    state: StateHarness, info: ArchiveInfo, chunks: Iterable[bytes], restore_id: str = "r"
) -> tuple[Done, set[Topic]]:
    state.done(BeginRestore(restore_id, info))
    number = 0
    for number, data in enumerate(chunks, start=1):
        state.done(RestoreRows(restore_id, number - 1, data))
    done = state.done(FinishRestore(restore_id, number))
    changes = state.machine.changes
    clear(state)
    return done, changes


def clear(state: StateHarness) -> int:
    """Delete the rows left by a restore, and return the number of commands needed."""
    count = 1
    while state.run(ClearRestore()) != Done(state.index, ok=False):
        count += 1
    return count


def rows(**tables: list[tuple[Any, ...]]) -> bytes:
    chunk: Portion = tuple((name, tuple(table_rows)) for name, table_rows in tables.items())
    return msgspec.msgpack.encode(chunk)
