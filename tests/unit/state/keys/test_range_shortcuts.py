"""Queries reuse counts and leave out values. They return the same as a command, which does neither."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import DeleteRange, KvChange, KvOutcome, KvRead, Put, Range, ReadRange, SetHistory
from coordd.state.keys import mvcc_reads
from coordd.state.keys.range_counts import RangeCounts
from tests.support.state.harness import StateHarness

KEYS = [text_of(bytes((first, second))) for first in b"ab\xc3\xff" for second in b"\0a\xa9\xff"]


@pytest.fixture
def keyed(state: StateHarness) -> StateHarness:
    state.raise_level()
    state.done(SetHistory())
    return state


def test_random_ranges_agree_with_commands(keyed: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc_reads, "_UNCACHED_KEYS", 0)
    rng, revisions = random.Random(1), [0]
    for _ in range(30):
        key = rng.choice(KEYS)
        outcome: Any = keyed.run(
            KvChange(Put(key, bytes(rng.choice((0, 3_000)))) if rng.random() < 0.8 else DeleteRange(key))
        )
        revisions.append(outcome.revision)
        revision, end = rng.choice(revisions[-4:]), rng.choice(("", "", KEYS[9]))
        for _ in range(8):
            read = ReadRange(
                rng.choice(KEYS), end, rng.choice((0, revision, revision)), rng.randrange(5), keys_only=True
            )
            read = replace(read, by=rng.choice(("key", "modify")), descending=rng.random() < 0.3)
            expected: Any = keyed.run(KvChange(read))
            assert keyed.get(KvOutcome, KvRead(read)).result == expected.result, read


def test_keys_only_reads_no_values(keyed: StateHarness) -> None:
    for key in "abc":
        keyed.run(KvChange(Put(key, b"old")))
    past = keyed.index
    keyed.run(KvChange(Put("b", b"new")))
    keyed.machine._load()
    values: list[bytes] = []

    def record(_: object, row: tuple[Any, ...]) -> tuple[Any, ...]:
        values.extend(column for column in row if isinstance(column, bytes))
        return row

    keyed.machine._connection.row_factory = record
    for revision in (0, past):
        result = keyed.get(KvOutcome, KvRead(ReadRange("a", "", revision, keys_only=True))).result
        assert isinstance(result, Range)
        assert [pair.version for pair in result.pairs] == [1, 1 if revision else 2, 1]
    assert not any(values)


def test_counts_are_bounded() -> None:
    counts = RangeCounts()
    for key in "abcdefghi":
        counts.keep(0, key, 1)
    assert (counts.nearest(0, "a"), counts.nearest(0, "cc")) == (None, ("c", 1))
    for scope in range(1, 65):
        counts.keep(scope, "a", 1)
    assert (counts.nearest(0, "z"), counts.nearest(1, "z")) == (None, ("a", 1))
