"""Counts the pages that changes of keys write, at N and 10 N keys, in ascending, descending and random order."""

import hashlib
from collections.abc import Iterable
from pathlib import Path

import pytest

from coordd.messages.command import Command
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put
from tests.support.state.harness import StateHarness
from tests.support.state.ranges import put_all, with_history
from tests.unit.state.growth.population import ORDERS, in_order

pytestmark = pytest.mark.slow

SMALL, LARGE, CHANGED = 500, 5_000, 100
VALUE_BYTES = 1_500
MAX_PAGES = {
    "ascending": {"insert": 1.3, "update": 1.5, "delete": 1.5},
    "descending": {"insert": 1.3, "update": 1.5, "delete": 1.5},
    "random": {"insert": 4.5, "update": 3.5, "delete": 6},
}
"""For each key. Half a page holds a value, and a random key has a page of its own in each of three indexes."""


def pages_for_each(state: StateHarness, operations: Iterable[Put | DeleteRange]) -> float:
    command: Command = KvChange(Choice(success=tuple(operations)))
    assert state.machine.checkpoint()
    state.run(command)
    _, frames, _ = state.machine.file.rows.connection.execute("PRAGMA wal_checkpoint").fetchone()
    return float(frames / CHANGED)


@pytest.mark.parametrize("size", [SMALL, LARGE])
@pytest.mark.parametrize("order", ORDERS)
def test_pages_and_space_for_each_key_are_bounded(tmp_path: Path, order: str, size: int) -> None:
    names = (f"/registry/pods/{hashlib.sha256(b'%d' % number).hexdigest()[:32]}" for number in range(size + CHANGED))
    keys, state = in_order(names, order), with_history(str(tmp_path / "state.db"))
    empty = state.machine.file_usage().used
    put_all(state, [key.encode() for key in keys[:size]], bytes(VALUE_BYTES))
    assert (state.machine.file_usage().used - empty) / size < 2 * VALUE_BYTES
    earlier = keys[:CHANGED] if order != "random" else sorted(keys[:size])[:: size // CHANGED]
    pages = {
        "insert": pages_for_each(state, (Put(key, bytes(VALUE_BYTES)) for key in keys[size:])),
        "update": pages_for_each(state, (Put(key, b"x" * VALUE_BYTES) for key in earlier)),
        "delete": pages_for_each(state, (DeleteRange(key) for key in earlier)),
    }
    print(pages)
    assert {kind: count for kind, count in pages.items() if count > MAX_PAGES[order][kind]} == {}
