"""A cached answer is never outdated, whatever was written since."""

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import RequestError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.server.rpc.answer_cache import AnswerCache, _follows_topics
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness
from tests.unit.state.every_write import WATCHED_QUERIES, describe, every_command, field_changes

NARROW = Authorizer([parse_rules('{"service": {"web": "read"}, "node": {"n1": "read"}, "key": {"a": "read"}}')])


@pytest.mark.slow
def test_cached_answer_equals_the_query_after_every_write() -> None:
    queries = [q.ServiceHealth("web"), q.ListChecks(), *filter(_follows_topics, WATCHED_QUERIES)]
    hits = 0
    for log in (field_changes(), every_command()):
        machine, cache = open_state(), AnswerCache()
        for batch in log:
            machine.apply(machine.applied + 1, batch)
            for query, whose in ((query, whose) for query in queries for whose in (None, NARROW)):
                cached = cache.answer(machine, query, whose)
                try:
                    answer = machine.query(query, whose or ALLOW_ALL)
                except RequestError:
                    assert cached is None, (query, describe(batch))
                    continue
                if cached is None:
                    cache.keep(query, whose, answer, machine.applied)
                else:
                    hits += 1
                    assert cached.value == answer.value, (query, describe(batch))
        machine.close()
    assert hits


def test_filtered_answer_outlasts_unrelated_writes() -> None:
    state, cache, query = StateHarness(), AnswerCache(), q.ListNodes()
    state.node()
    cache.keep(query, NARROW, answer := state.ask(query, NARROW), state.index)
    state.done(c.KvPut("a", b""))
    assert cache.answer(state.machine, query, NARROW) is answer
    assert cache.answer(state.machine, query, None) is None


def test_list_of_keys_outlasts_unrelated_writes_but_no_identical_put() -> None:
    state, cache, query = StateHarness(), AnswerCache(), q.KvList("a")
    state.done(c.KvPut("a", b"1"))
    cache.keep(query, None, answer := state.ask(query), state.index)
    state.done(c.KvPut("b", b""))
    assert cache.answer(state.machine, query, None) is answer
    state.done(c.KvPut("a", b"1"))
    assert state.ask(query).value != answer.value
    assert cache.answer(state.machine, query, None) is None
