"""Opens a new state as a copy of an empty one. Creating and verifying its tables would double most tests' CPU time."""

import functools
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from coordd.state.access import lookups
from coordd.state.file.connections import connect
from coordd.state.file.state_file import PAGE_CACHE_MIB, StateFile
from coordd.state.limits import Limits
from coordd.state.machine import Machine

__all__ = ["empty_state_file", "open_state"]


@functools.cache
def _empty_file() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        Machine.open(f"{directory}/state").close()
        return Path(directory, "state").read_bytes()


@functools.cache
def _empty_memory() -> bytes:
    with closing(Machine.open(":memory:")) as machine:
        return machine.file.rows.connection.serialize(name="main")


def empty_state_file(path: str, limits: Limits | None = None) -> StateFile:
    if path != ":memory:":
        Path(path).write_bytes(_empty_file())
    connection = connect(path, PAGE_CACHE_MIB)
    if path == ":memory:":
        with closing(sqlite3.connect(":memory:")) as source:
            source.deserialize(_empty_memory())
            source.backup(connection)
    file = StateFile(connection, limits)
    file.rows.load({table.name: 0 for table in file.rows.tables})
    lookups.create(file.rows)
    return file


def open_state(path: str = ":memory:", limits: Limits | None = None) -> Machine:
    """Return the same as `Machine.open`."""
    if path != ":memory:" and Path(path).exists():
        return Machine.open(path, limits=limits)
    return Machine(empty_state_file(path, limits), path)
