"""Ranges over random binary keys have etcd's contents and byte order."""

import random

import pytest

from coordd.messages.command import RaiseFeatureLevel
from coordd.messages.keyspace import (
    Deleted,
    DeleteRange,
    KvChange,
    KvEvents,
    KvOutcome,
    KvRead,
    ListKvEvents,
    Put,
    Range,
    ReadRange,
    SetHistory,
)
from coordd_agent.etcd.keys import bytes_of, key_of, range_of, rest_of
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness
from tests.support.state.ranges import random_range, within


@pytest.mark.slow
@seeds(20)
def test_ranges_follow_byte_order(seed: int) -> None:
    rng, state, keys = random.Random(seed), StateHarness(), set[bytes]()
    state.done(RaiseFeatureLevel(state.term, 7))
    state.done(SetHistory())
    for _ in range(300):
        key, end = random_range(rng)
        bounds, before = range_of(key, end), within(keys, key, end)
        match rng.randrange(8):
            case 0:
                outcome = state.run(KvChange(DeleteRange(*bounds, previous=True)))
                assert isinstance(outcome, KvOutcome)
                assert isinstance(outcome.result, Deleted)
                assert [bytes_of(pair.key) for pair in outcome.result.previous] == before
                keys.difference_update(before)
            case 1 | 2 | 3:
                keys.add(key)
                state.run(KvChange(Put(key_of(key), b"")))
            case 4:
                events = state.get(KvEvents, ListKvEvents(*bounds))
                changed = {bytes_of(event.pair.key) for event in events.events}
                assert set(before) <= changed == set(within(changed, key, end))
            case 5 if len(before) > 1 and bounds[1] is not None:
                position, descending = rng.randrange(len(before)), rng.random() < 0.5
                rest = rest_of(bounds[0], bounds[1], key_of(before[position]), descending=descending)
                value = state.get(KvOutcome, KvRead(ReadRange(*rest)))
                assert isinstance(value.result, Range)
                wanted = before[: position + 1] if descending else before[position:]
                assert [bytes_of(pair.key) for pair in value.result.pairs] == wanted
            case _:
                limit, descending = rng.choice([0, 0, 1, 3]), rng.random() < 0.3
                value = state.get(KvOutcome, KvRead(ReadRange(*bounds, limit=limit, descending=descending)))
                assert isinstance(value.result, Range)
                ordered = before[::-1] if descending else before
                assert [bytes_of(pair.key) for pair in value.result.pairs] == ordered[: limit or None]
                assert value.result.count == len(before)
    state.close()
