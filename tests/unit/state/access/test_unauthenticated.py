"""The cost of an unauthenticated query does not depend on the amount of hidden data."""

from contextlib import suppress
from functools import partial

import pytest

from coordd.access.authorizer import DENY_ALL
from coordd.errors import CoorddError
from coordd.messages.command import AcquireLocks, CheckDefinition, KvPut, Register, ServiceDefinition, UpdateCoordinates
from coordd.messages.coordinate import Coordinate
from coordd.messages.keyspace import SetHistory
from coordd.messages.lock import ListSessionLocks, WantedLock
from coordd.messages.query import ListChecks, ListLocks, ListServices, Query, ServiceNames
from coordd.messages.timeline import ListTimeline
from coordd.state.events import timeline
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.state.example_queries import QUERIES

MORE = (
    ListServices(troubles=True),
    ListServices(counts=True),
    ListServices(node_meta=(("a", "b"),)),
    ListChecks(service="web"),
    ListLocks(keys=True),
    ListLocks("n0", past=True),
    ListSessionLocks("s0"),
    ListTimeline(service="web"),
    ListTimeline(lock="", limit=1),
)


def grow(state: StateHarness, first: int, end: int) -> None:
    for number in range(first, end):
        name = f"n{number}"
        service = ServiceDefinition("web", "web", tags=(name,))
        checks = (CheckDefinition("http", "", "critical", "web"), CheckDefinition("disk", "", "critical"))
        state.done(Register(name, "10.0.0.1", services=(service,), checks=checks))
        state.done(UpdateCoordinates(((name, Coordinate()),)))
        state.session(f"s{number}")
        state.grant(AcquireLocks(f"s{number}", (WantedLock(name),)))
        state.run(AcquireLocks(f"s{number}", (WantedLock("n0"),)))
        state.done(KvPut(name, b"x"))


def ask_anonymously(state: StateHarness, query: Query) -> None:
    with suppress(CoorddError):
        state.ask(query, DENY_ALL)


def test_unauthenticated_request_costs_no_more_with_many_rows(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 10)
    state.raise_level(8)
    state.done(SetHistory(first_use=True))
    grow(state, 0, 20)
    queries = [
        query
        for query in (*QUERIES.values(), *MORE)
        if all(needed.granted(DENY_ALL) for needed in state.machine.required(query))
    ]
    before = [state.sqlite_steps(partial(ask_anonymously, state, query)) for query in queries]
    grow(state, 20, 120)
    grown = {
        str(query): (few, many)
        for query, few in zip(queries, before, strict=True)
        if (many := state.sqlite_steps(partial(ask_anonymously, state, query))) > 2 * few + 100
    }
    assert not grown


def test_token_for_one_service_sees_no_other(state: StateHarness) -> None:
    services = tuple(ServiceDefinition(name, name) for name in ("web", "db"))
    state.done(Register("n1", "10.0.0.1", services=services))
    assert state.value(ListServices(), with_rules('{"service": {"web": "read"}}')) == ServiceNames((("web", ()),))
