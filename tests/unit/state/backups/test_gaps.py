"""The indexes that a quorum recovery skips."""

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from coordd.errors import CompactedError, StorageError
from coordd.messages import levels
from coordd.messages.command import KvDelete, KvPut
from coordd.messages.keyspace import KvEvents, ListKvEvents, SetHistory
from coordd.messages.query import KvGet, KvList, ListNodes
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness


def test_gaps_cancel_watches_and_keep_the_indexes_of_keys(tmp_path: Path) -> None:
    path = str(tmp_path / "state.db")
    with closing(StateHarness(path, level=levels.SUPPORTED)) as state:
        state.done(SetHistory())
        state.node()
        kept = state.done(KvPut("a", b"")).index
        state.done(KvPut("deleted", b""))
        last = state.done(KvDelete("deleted")).index
        for index in (1000, 2000):
            state.machine.skip_to(index, state.machine.applied_term)
        queries = KvGet("a"), KvGet("deleted"), KvGet("never"), KvList(""), ListNodes()
        assert [state.ask(query).index for query in queries] == [kept, last, 2000, 2000, 2000]
        written = state.done(KvPut("a", b"new")).index
        for key, end in (("a", None), ("deleted", None), ("a", "b")):
            for revision in (last - 1, last, last + 1, 1500):  # a lost leader may have overwritten the tail
                with pytest.raises(CompactedError):
                    state.ask(ListKvEvents(key, end, revision, rebuild=True))
        for watch in (ListKvEvents("a", None, kept), ListKvEvents("a", None, 1999), ListKvEvents("a", "b", 2000)):
            assert [event.revision for event in state.get(KvEvents, watch).events] == [written]
    with closing(Machine.open(path)) as machine:
        assert machine.gaps == ((1001, 1999), (last + 1, 999))


def test_failed_skip_changes_nothing(tmp_path: Path) -> None:
    path = str(tmp_path / "state.db")
    failing = mock.patch("coordd.state.keys.mvcc.reset", side_effect=sqlite3.OperationalError("disk I/O error"))
    with closing(Machine.open(path)) as machine, failing, pytest.raises(StorageError):
        machine.skip_to(1000, 1)
    with closing(Machine.open(path)) as machine:
        assert (machine.applied, machine.gaps) == (0, ())
