"""The history knows whether topics have changed more than once."""

import pytest

from coordd.messages import command as c
from coordd.state.stream import topic_history
from coordd.state.stream.topic_history import TopicHistory
from tests.support.state.harness import StateHarness, entry

NODES, CHECKS, PREFIX = ("nodes",), ("checks",), ("kv/", "app/")


def test_history_counts_entries_and_not_topics() -> None:
    history = TopicHistory()
    history.track((NODES, CHECKS, PREFIX), 5)
    history.record(6, {NODES, CHECKS, ("kv", "app/a"), ("kv", "app/b")})
    history.record(7, {("services",), ("kv", "other")})
    assert history.changed_at_most_once((NODES, CHECKS, PREFIX), 5)
    history.record(8, {("kv", "app/a")})
    assert [history.changed_at_most_once((NODES, PREFIX), after) for after in (5, 6)] == [False, True]
    assert [history.changed_at_most_once((topic,), 5) for topic in (NODES, PREFIX)] == [True, False]


def test_changes_before_tracking_are_unknown() -> None:
    history = TopicHistory()
    history.track((NODES,), 5)
    assert [history.changed_at_most_once((NODES,), after) for after in (4, 5)] == [False, True]


def test_large_entry_counts_for_every_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_history, "MAX_MATCHED", 1)
    history = TopicHistory()
    history.track((PREFIX, NODES), 5)
    for index in (6, 7):
        history.record(index, {("kv", "app/a"), ("kv", "app/b")})
    assert [history.changed_at_most_once((topic,), 5) for topic in (NODES, PREFIX)] == [True, False]


def test_topic_is_dropped_with_its_last_user() -> None:
    history = TopicHistory()
    for _ in range(2):
        history.track((PREFIX, NODES), 5)
    for remaining in (2, 0):
        history.untrack((PREFIX, NODES))
        assert len(history) == remaining


def test_entries_of_one_batch_are_recorded_separately(state: StateHarness) -> None:
    machine, before = state.machine, state.index
    machine.topic_history.track((PREFIX, NODES), before)
    commands = (c.KvPut("app/a", b""), c.Register("n1", "10.0.0.1"), c.KvDelete("app/a"))
    machine.apply(before + 1, [(1, entry(command)) for command in commands])
    assert {("kv", "app/a"), NODES} <= machine.changes
    assert [machine.topic_history.changed_at_most_once((topic,), before) for topic in (NODES, PREFIX)] == [True, False]


def test_entry_that_reaches_a_prefix_in_two_ways_counts_once() -> None:
    history = TopicHistory()
    history.track([PREFIX], 1)
    history.record(2, {PREFIX, ("kv", "app/a")})
    assert history.changed_at_most_once([PREFIX], 1)
