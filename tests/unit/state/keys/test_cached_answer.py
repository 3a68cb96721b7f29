"""A read from the row cache returns the same answer as the query, or none."""

from coordd.messages.command import KvDelete, KvPut
from coordd.messages.query import KvGet, KvList
from coordd.state.schema import HomeRow
from tests.support.state.harness import StateHarness


def test_cached_answer_equals_the_query_after_each_write(state: StateHarness) -> None:
    for command in (KvPut("a", b"1"), KvPut("a", b"1"), KvPut("b", b""), KvPut("a", b"2", flags=(1 << 64) - 1)):
        state.done(command)
        assert state.machine.cached_answer(KvGet("a")) == state.ask(KvGet("a"))


def test_missing_keys_and_other_queries_have_no_cached_answer(state: StateHarness) -> None:
    state.done(KvPut("a", b"1"))
    assert state.machine.cached_answer(KvList("a")) is None
    state.done(KvDelete("a"))
    assert state.machine.cached_answer(KvGet("a")) is None
    assert state.machine.cached_answer(KvGet("never written")) is None


def test_cached_answer_never_reads_the_file(state: StateHarness) -> None:
    state.done(KvPut("a", b"1"))
    state.machine._rows.kv.forget()
    assert state.machine.cached_answer(KvGet("a")) is None
    answer = state.ask(KvGet("a"))
    assert state.machine.cached_answer(KvGet("a")) == answer


def test_key_of_another_group_has_no_cached_answer(state: StateHarness) -> None:
    state.done(KvPut("metrics/a", b"1"))
    state.machine._rows.homes.put(HomeRow("metrics/", "metrics", 0, 1, state.index))
    assert state.machine.cached_answer(KvGet("metrics/a")) is None
