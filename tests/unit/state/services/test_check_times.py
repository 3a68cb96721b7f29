"""Since when each check has its status."""

import pytest

from coordd.messages.command import (
    CheckDefinition,
    CheckStatus,
    Deregister,
    RaiseFeatureLevel,
    Register,
    ServiceDefinition,
)
from coordd.messages.query import Checks, Health, ListChecks, ListServices, ServiceHealth, ServiceNames
from tests.unit.state.harness import SECOND, StateHarness, rows


def report(state: StateHarness, status: CheckStatus, node: str = "n1", output: str = "") -> None:
    """Ten seconds later the check of `web` on the node has this status."""
    state.time += 10 * SECOND
    check = CheckDefinition("http", "HTTP", status, "web", output)
    state.done(Register(node, "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=(check,)))


def since(state: StateHarness) -> list[int]:
    return [one.since // SECOND for one in state.get(Checks, ListChecks(times=True)).checks]


@pytest.fixture
def newest(state: StateHarness) -> StateHarness:
    state.done(RaiseFeatureLevel(state.term, 7))
    return state


def test_only_another_status_changes_the_time(newest: StateHarness) -> None:
    report(newest, "passing")
    assert since(newest) == [11]
    report(newest, "passing", output="200 OK")
    assert since(newest) == [11]
    report(newest, "critical", output="refused")
    report(newest, "critical", output="timed out")
    assert since(newest) == [31]
    health = newest.get(Health, ServiceHealth("web", times=True))
    assert health.entries[0].checks[0].since == 31 * SECOND
    assert since(newest) != [0]
    plain = newest.get(Health, ServiceHealth("web"))
    assert plain.entries[0].checks[0].since == 0  # subscriptions of agents are not made longer


def test_the_time_goes_with_its_check(newest: StateHarness) -> None:
    report(newest, "passing")
    newest.done(Deregister("n1", check_id="http"))
    assert rows(newest.machine)["check_times"] == []


def test_before_the_feature_level_no_time_is_known(state: StateHarness) -> None:
    report(state, "passing")
    report(state, "critical")
    state.done(RaiseFeatureLevel(state.term, 7))
    report(state, "critical", output="other")
    assert since(state) == [0]
    report(state, "passing")
    assert since(state) == [41]


def test_a_service_is_down_since_its_last_instance_is(newest: StateHarness) -> None:
    def shown() -> tuple[str, int]:
        found = newest.get(ServiceNames, ListServices(troubles=True))
        assert found.troubles is not None
        (service,) = found.troubles.services
        return service.status, service.since // SECOND

    report(newest, "passing", "n1")
    report(newest, "critical", "n2")
    assert shown() == ("warning", 21)
    report(newest, "critical", "n1")
    assert shown() == ("critical", 31)
