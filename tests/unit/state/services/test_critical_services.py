"""The leader's deregistration of services that stay critical."""

import pytest

from coordd.messages import command as c
from coordd.messages import levels
from coordd.server.leader.expiry import CriticalServiceTimers
from coordd.state.services import health
from coordd.state.services.health import CriticalService
from tests.support.state.harness import StateHarness

LIMIT = '{"DeregisterCriticalServiceAfter":"1m30s"}'


def register(node: str, status: str, definition: str = LIMIT, service: str = "web") -> c.Register:
    check = c.CheckDefinition("c", "c", status, service)
    services = (c.ServiceDefinition("web", "web"),)
    return c.Register(
        node, "10.0.0.1", services=services, checks=(check,), check_details=(c.CheckDetails("c", definition),)
    )


def set_agent_status(state: StateHarness, node: str, status: str) -> None:
    state.done(c.SetNodeStatus(state.term, (c.NodeStatus(node, status),)))


def test_leader_deregisters_only_if_the_agent_is_dead(state: StateHarness) -> None:
    state.done(register("n1", "critical"))
    set_agent_status(state, "n1", "passing")
    assert state.machine.critical_services() == [], "a live agent deregisters its own services"
    set_agent_status(state, "n1", "critical")
    assert state.machine.critical_services() == [CriticalService("n1", "web", "c", 90.0)]
    state.done(register("n1", "passing"))
    assert state.machine.critical_services(), "the status from a dead agent is stale"
    state.done(c.Deregister("n1", "web"))
    assert state.machine.critical_services() == []


def test_external_node_needs_a_critical_check(state: StateHarness) -> None:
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


def test_each_service_has_its_own_timer() -> None:
    timers = CriticalServiceTimers()
    a, b, short = (
        CriticalService("n", "a", "c", 90),
        CriticalService("n", "b", "c", 90),
        CriticalService("n", "s", "c", 1),
    )
    timers.sync([a, short], 1000.0)
    timers.sync([a, b, short], 1050.0)
    assert timers.due(1059.9) == []
    assert timers.due(1060.0) == [c.Deregister("n", "s")], "the minimum is one minute"
    timers.sync([b], 1080.0)
    timers.sync([a, b], 1081.0)
    assert timers.due(1139.9) == []
    assert timers.due(1140.0) == [c.Deregister("n", "b")]
    assert timers.due(1171.0) == [c.Deregister("n", "a")]
    assert timers.due(2000.0) == []


def test_critical_service_lookup_uses_an_index(state: StateHarness) -> None:
    """A scan of all check definitions would stall the leader."""
    sql = f"EXPLAIN QUERY PLAN SELECT * FROM check_details {health._CRITICAL_WITHOUT_AGENT}"
    plan = [str(row[3]) for row in state.machine._connection.execute(sql)]
    assert any(step.startswith("SEARCH check_details") for step in plan), plan


@pytest.mark.parametrize("has_agent", [False, True])
def test_recovery_between_two_scans_restarts_the_timer(state: StateHarness, has_agent: bool) -> None:
    state.raise_level(levels.SUPPORTED)
    state.done(register("n1", "critical"))
    timers = CriticalServiceTimers()
    for now, statuses in ((0.0, ["critical"]), (80.0, ["passing", "critical"]), (160.0, ["critical"])):
        state.time += 80 * 10**9
        for status in statuses:
            set_agent_status(state, "n1", status) if has_agent else state.done(register("n1", status))
        changed_at = state.machine.critical_services_since()
        timers.sync(changed_at, now, changed_at)
    assert (timers.due(169.0), timers.due(170.0)) == ([], [c.Deregister("n1", "web")])
