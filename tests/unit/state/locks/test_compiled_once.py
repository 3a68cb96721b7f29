"""A lock cycle reuses its prepared statements.

SQLite recompiles a statement whose plan depends on a bound value, which takes much longer than running it.
"""

import sqlite3

import pytest

from coordd.messages.command import AcquireLocks, KvPut, ReleaseLocks
from coordd.messages.keyspace import SetHistory
from coordd.messages.lock import AcquiredLocks, WantedLock
from tests.support.state.harness import StateHarness


@pytest.mark.parametrize("history", [False, True])
def test_lock_cycle_compiles_no_statement_about_keys(state: StateHarness, history: bool) -> None:
    state.raise_level()
    if history:
        state.done(SetHistory())
    state.done(KvPut("other", b""))  # an empty table is never searched
    session = state.session()
    compiled: list[str | None] = []

    def on_compile(action: int, table: str | None, *_: object) -> int:
        if action == sqlite3.SQLITE_READ:
            compiled.append(table)
        return sqlite3.SQLITE_OK

    def cycle() -> None:
        compiled.clear()
        assert isinstance(state.run(AcquireLocks(session, (WantedLock("job"),))), AcquiredLocks)
        state.done(ReleaseLocks(session, ("job",)))

    state.machine._connection.set_authorizer(on_compile)
    cycle()
    assert "kv" in compiled
    cycle()
    cycle()
    assert "kv" not in compiled
