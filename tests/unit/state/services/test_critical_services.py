"""Which services the leader may deregister, and when it does."""

import pytest

from coordd.messages.command import (
    CheckDefinition,
    CheckDetails,
    Deregister,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.server.leader.expiry import CriticalServiceTimers
from coordd.state.services import health
from coordd.state.services.health import CriticalService
from tests.unit.state.harness import StateHarness

LIMIT = '{"DeregisterCriticalServiceAfter":"1m30s"}'


def register(node: str, status: str, definition: str = LIMIT, service: str = "web") -> Register:
    check = CheckDefinition("c", "c", status, service)  # type: ignore[arg-type]
    services = (ServiceDefinition("web", "web"),)
    return Register(
        node, "10.0.0.1", services=services, checks=(check,), check_details=(CheckDetails("c", definition),)
    )


def agent_is(state: StateHarness, node: str, status: str) -> None:
    state.done(SetNodeStatus(state.term, (NodeStatus(node, status),)))  # type: ignore[arg-type]


def test_the_agent_must_be_gone(state: StateHarness) -> None:
    state.done(register("n1", "critical"))
    agent_is(state, "n1", "passing")
    assert state.machine.critical_services() == [], "it does so itself"
    agent_is(state, "n1", "critical")
    assert state.machine.critical_services() == [CriticalService("n1", "web", "c", 90.0)]
    state.done(register("n1", "passing"))
    assert state.machine.critical_services(), "nobody has looked at the service since"
    state.done(Deregister("n1", "web"))
    assert state.machine.critical_services() == []


def test_where_no_agent_ever_was_the_check_itself_must_be_critical(state: StateHarness) -> None:
    state.done(register("n1", "critical"))
    assert state.machine.critical_services() == [CriticalService("n1", "web", "c", 90.0)]
    state.done(register("n1", "passing"))
    assert state.machine.critical_services() == []


@pytest.mark.parametrize(
    ("definition", "service"),
    [("", "web"), ('{"HTTP":"x"}', "web"), ('{"DeregisterCriticalServiceAfter":"soon"}', "web"), (LIMIT, "")],
)
def test_without_a_limit_or_a_service_nothing_is_deregistered(
    state: StateHarness, definition: str, service: str
) -> None:
    state.done(register("n1", "critical", definition, service))
    assert state.machine.critical_services() == []


def test_each_service_has_its_whole_time() -> None:
    timers = CriticalServiceTimers()
    a, b, short = (
        CriticalService("n", "a", "c", 90),
        CriticalService("n", "b", "c", 90),
        CriticalService("n", "s", "c", 1),
    )
    timers.sync([a, short], 1000.0)
    timers.sync([a, b, short], 1050.0)
    assert timers.due(1059.9) == []
    assert timers.due(1060.0) == [Deregister("n", "s")], "a minute is the least"
    timers.sync([b], 1080.0)
    timers.sync([a, b], 1081.0)
    assert timers.due(1139.9) == []
    assert timers.due(1140.0) == [Deregister("n", "b")]
    assert timers.due(1171.0) == [Deregister("n", "a")]
    assert timers.due(2000.0) == []


def test_what_is_not_critical_takes_no_time(state: StateHarness) -> None:
    """There may be very many definitions, and the leader answers nobody meanwhile."""
    sql = f"EXPLAIN QUERY PLAN SELECT * FROM check_details {health._CRITICAL_WITHOUT_AGENT}"
    plan = [str(row[3]) for row in state.machine._connection.execute(sql)]
    assert any(step.startswith("SEARCH check_details") for step in plan), plan
