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
from tests.unit.server.requests.test_api import QUERIES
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


def grow(world: StateHarness, first: int, end: int) -> None:
    for number in range(first, end):
        name = f"n{number}"
        service = ServiceDefinition("web", "web", tags=(name,))
        checks = (CheckDefinition("http", "", "critical", "web"), CheckDefinition("disk", "", "critical"))
        world.done(Register(name, "10.0.0.1", services=(service,), checks=checks))
        world.done(UpdateCoordinates(((name, Coordinate()),)))
        world.session(f"s{number}")
        world.grant(AcquireLocks(f"s{number}", (WantedLock(name),)))
        world.run(AcquireLocks(f"s{number}", (WantedLock("n0"),)))
        world.done(KvPut(name, b"x"))


def steps(world: StateHarness, query: Query) -> int:
    """How many instructions SQLite runs for this query."""
    count = 0

    def counted() -> int:
        nonlocal count
        count += 1
        return 0

    connection = world.machine._rows.connection
    connection.set_progress_handler(counted, 1)
    try:
        world.ask(query, DENY_ALL)
    except CoorddError:
        pass
    finally:
        connection.set_progress_handler(None, 1)
    return count


def test_unauthenticated_request_costs_no_more_with_many_rows(
    world: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 10)
    world.done(RaiseFeatureLevel(world.term, 8))
    world.done(SetHistory(first_use=True))
    grow(world, 0, 20)
    asked = [
        one
        for one in (*QUERIES.values(), *MORE)
        if all(needed.granted(DENY_ALL) for needed in world.machine.required(one))
    ]
    before = [steps(world, one) for one in asked]
    grow(world, 20, 120)
    more = {
        str(one): (few, many)
        for one, few in zip(asked, before, strict=True)
        if (many := steps(world, one)) > 2 * few + 100
    }
    assert not more


def test_token_for_one_service_sees_no_other(world: StateHarness) -> None:
    services = tuple(ServiceDefinition(name, name) for name in ("web", "db"))
    world.done(Register("n1", "10.0.0.1", services=services))
    assert world.value(ListServices(), Authorizer([parse_rules('{"service": {"web": "read"}}')])) == ServiceNames(
        (("web", ()),)
    )
