"""What somebody without rights asks costs the same, however much there is that he may not see."""

import pytest

from coordd.access.authorizer import DENY_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import CoorddError
from coordd.messages.command import (
    AcquireLocks,
    CheckDefinition,
    KvPut,
    RaiseFeatureLevel,
    Register,
    ServiceDefinition,
    UpdateCoordinates,
)
from coordd.messages.coordinate import Coordinate
from coordd.messages.keyspace import SetHistory
from coordd.messages.lock import ListSessionLocks, WantedLock
from coordd.messages.query import ListChecks, ListLocks, ListServices, Query, ServiceNames
from coordd.messages.timeline import ListTimeline
from coordd.state.events import timeline
from tests.unit.state.example_queries import QUERIES
from tests.unit.state.harness import StateHarness

MORE = (
    ListServices(troubles=True),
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


def steps(state: StateHarness, query: Query) -> int:
    """How many instructions SQLite runs for this query."""
    count = 0

    def counted() -> int:
        nonlocal count
        count += 1
        return 0

    connection = state.machine._rows.connection
    connection.set_progress_handler(counted, 1)
    try:
        state.ask(query, DENY_ALL)
    except CoorddError:
        pass
    finally:
        connection.set_progress_handler(None, 1)
    return count


def test_unauthenticated_request_costs_no_more_with_many_rows(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 10)
    state.done(RaiseFeatureLevel(state.term, 8))
    state.done(SetHistory(first_use=True))
    grow(state, 0, 20)
    asked = [
        one
        for one in (*QUERIES.values(), *MORE)
        if all(needed.granted(DENY_ALL) for needed in state.machine.required(one))
    ]
    before = [steps(state, one) for one in asked]
    grow(state, 20, 120)
    more = {
        str(one): (few, many)
        for one, few in zip(asked, before, strict=True)
        if (many := steps(state, one)) > 2 * few + 100
    }
    assert not more


def test_token_for_one_service_sees_no_other(state: StateHarness) -> None:
    services = tuple(ServiceDefinition(name, name) for name in ("web", "db"))
    state.done(Register("n1", "10.0.0.1", services=services))
    assert state.value(ListServices(), Authorizer([parse_rules('{"service": {"web": "read"}}')])) == ServiceNames(
        (("web", ()),)
    )
