"""The events of keys have one index by key, in byte order. Searches in string order use it too."""

import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from coordd.messages import levels
from coordd.messages.key_bytes import bound_of, spelled, text_of
from coordd.messages.keyspace import (
    Choice,
    DeleteRange,
    KvChange,
    KvRead,
    ListKvEvents,
    Put,
    ReadRange,
    prefix_end,
)
from coordd.messages.query import Query
from coordd.state.keys import mvcc_reads
from coordd.state.keys.ranges import Keys, keys_within, narrow_events
from coordd.state.machine import Machine
from tests.support.seeds import seeded_rng
from tests.support.state.ranges import put_all, random_key, with_history

pytestmark = pytest.mark.slow

LEVELS = [levels.BYTE_ORDER_RANGES - 1, levels.SUPPORTED]


@pytest.mark.parametrize("level", LEVELS)
def test_narrowed_condition_selects_the_same_events(level: int) -> None:
    """Their number decides whether a transaction is refused, so all versions must agree on it."""
    state, rng = with_history(level=level), seeded_rng()
    names = sorted({random_key(rng) for _ in range(500)})
    put_all(state, names)
    state.run(KvChange(DeleteRange("", "")))  # without binary keys in `kv`, ranges are in string order
    rows = state.machine._rows

    def selected(keys: Keys) -> list[tuple[int, int]]:
        return sorted(rows.look(f"SELECT revision, place FROM key_events WHERE {keys.where}", keys.values))

    for _ in range(500):
        key = rng.choice([text_of, text_of, bound_of])(rng.choice(names))
        sibling = key[: rng.randrange(3)] + rng.choice([bound_of, spelled])(random_key(rng))
        end = rng.choice([None, "", prefix_end(key), prefix_end(key[:1]), key + "\0", sibling])
        keys = keys_within(rows, key, end, rows.kv)
        assert selected(narrow_events(keys, key, end)) == selected(keys), (key, end)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("key", ["a/1", "a/é", text_of(b"a/\xff")])
def test_search_for_events_skips_other_keys(level: int, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc_reads, "_FEW_EVENTS", 0)
    state = with_history(level=level)
    state.run(KvChange(Put(key, b"old")))
    revision = state.index
    put_all(state, [b"a%d" % number for number in range(1_000)])
    state.run(KvChange(Put(key, b"new")))
    queries: list[Query] = [
        KvRead(Choice(success=(ReadRange(key, revision=revision),))),
        KvRead(Choice(success=(ReadRange("a/", "a0", revision),))),
        ListKvEvents(key, None, 0),
    ]
    for query in queries:
        assert state.sqlite_steps(partial(state.ask, query)) < 2_000, query


def test_index_of_an_earlier_version_is_dropped(tmp_path: Path) -> None:
    path = str(tmp_path / "state.db")
    state = with_history(path)
    put_all(state, [b"a", b"b"])
    digest = state.machine.digest
    state.close()
    with closing(sqlite3.connect(path, isolation_level=None)) as plain:
        plain.execute("CREATE INDEX key_events_by_key ON key_events (key, revision, place, modify_index)")
    with closing(Machine.open(path)) as machine:
        assert machine.digest == digest
        indexes = machine._rows.look("SELECT name FROM pragma_index_list('key_events') WHERE origin = 'c'", ())
        assert indexes == [("anchors_by_bytes",)]
