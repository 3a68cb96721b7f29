"""The time of each check's last status change."""

import pytest

from coordd.messages.command import CheckDefinition, CheckStatus, Deregister, Register, ServiceDefinition
from coordd.messages.query import Checks, Health, ListChecks, ListServices, ServiceHealth, ServiceNames
from tests.support.state.harness import SECOND, StateHarness, rows


def report(state: StateHarness, status: CheckStatus, node: str = "n1", output: str = "") -> None:
    """Report a status for the check of `web`, ten seconds later."""
    state.time += 10 * SECOND
    check = CheckDefinition("http", "HTTP", status, "web", output)
    state.done(Register(node, "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=(check,)))


def since(state: StateHarness) -> list[int]:
    return [check.since // SECOND for check in state.get(Checks, ListChecks(times=True)).checks]


@pytest.fixture
def level_7(state: StateHarness) -> StateHarness:
    state.raise_level(7)
    return state


def test_only_a_status_change_updates_the_time(level_7: StateHarness) -> None:
    report(level_7, "passing")
    assert since(level_7) == [11]
    report(level_7, "passing", output="200 OK")
    assert since(level_7) == [11]
    report(level_7, "critical", output="refused")
    report(level_7, "critical", output="timed out")
    assert since(level_7) == [31]
    health = level_7.get(Health, ServiceHealth("web", times=True))
    assert health.entries[0].checks[0].since == 31 * SECOND
    assert since(level_7) != [0]
    plain = level_7.get(Health, ServiceHealth("web"))
    assert plain.entries[0].checks[0].since == 0  # The time is omitted unless requested.


def test_time_is_deleted_with_its_check(level_7: StateHarness) -> None:
    report(level_7, "passing")
    level_7.done(Deregister("n1", check_id="http"))
    assert rows(level_7.machine)["check_times"] == []


def test_no_time_is_recorded_below_level_7(state: StateHarness) -> None:
    report(state, "passing")
    report(state, "critical")
    state.raise_level(7)
    report(state, "critical", output="other")
    assert since(state) == [0]
    report(state, "passing")
    assert since(state) == [41]


def test_service_is_critical_since_its_last_instance_failed(level_7: StateHarness) -> None:
    def shown() -> tuple[str, int]:
        result = level_7.get(ServiceNames, ListServices(troubles=True))
        assert result.troubles is not None
        (service,) = result.troubles.services
        return service.status, service.since // SECOND

    report(level_7, "passing", "n1")
    report(level_7, "critical", "n2")
    assert shown() == ("warning", 21)
    report(level_7, "critical", "n1")
    assert shown() == ("critical", 31)
