"""Clients can't fill the state's caches beyond their size, or make a command's work escape the meter."""

import sqlite3
from collections.abc import Sequence
from typing import Any

import pytest

from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import levels
from coordd.messages import query as q
from coordd.state.file import row_cache, stored_table
from coordd.state.file.meter import Meter
from coordd.state.topics import KV_PREFIX
from tests.support.costs import measured
from tests.support.state.harness import StateHarness


def test_row_cache_keeps_few_wide_rows(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_cache, "CACHED_WIDE_BYTES", 100_000)
    tags = ("t" * 256,) * 128
    for number in range(20):
        state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition(f"web{number}", "web", tags),)))
    services = state.machine._rows.services
    assert services.peek("n1", "web19") is not None
    assert [number for number in range(17) if services.peek("n1", f"web{number}")] == []
    assert len(state.get(q.Health, q.ServiceHealth("web")).entries) == 20


def test_number_of_check_ids_makes_few_statements(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    state.node()
    statements, fetch_all = set[str](), stored_table.fetch_all

    def recorded(connection: sqlite3.Connection, meter: Meter, sql: str, parameters: Sequence[Any]) -> Any:
        statements.add(sql)
        return fetch_all(connection, meter, sql, parameters)

    monkeypatch.setattr(stored_table, "fetch_all", recorded)
    for count in range(1, 101):
        state.ask(q.ListChecks(ids=("none",) * count))
    assert len(statements) <= 3


def test_prefix_indexes_of_many_lengths_are_dropped_for_many_keys(state: StateHarness) -> None:
    state.raise_level()
    state.machine.topic_index((KV_PREFIX, "k" * length) for length in range(1, 1000))
    state.run(c.Transaction(tuple(c.Step(change=c.KvPut("k" * 1000 + str(n), b"")) for n in range(256))))
    assert not state.machine._rows.prefix_indexes.known
    assert state.machine.topic_index([(KV_PREFIX, "k")]) == state.index


@pytest.mark.parametrize("level", [6, levels.SUPPORTED])
def test_search_for_keys_that_are_changed_twice_is_metered(state: StateHarness, level: int) -> None:
    state.raise_level(level)
    state.done(k.SetHistory())
    deletions = tuple(k.DeleteRange(f"d{number}", f"d{number}/") for number in range(127))
    puts = tuple(k.Put(f"p{number}", b"") for number in range(126))
    last = (k.DeleteRange("other"), k.DeleteRange("p5", "p50"))
    before = state.machine.meter.used
    with measured(memory=False) as cost:
        text = state.failed(k.KvChange(k.Choice(success=(k.Choice(success=deletions), k.Choice(success=puts), *last))))
    assert text == "duplicate key in a transaction: 'p5'"
    assert cost.steps < 20 * (state.machine.meter.used - before)
