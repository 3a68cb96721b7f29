"""`Register.removed_checks`: one command replaces the checks of a service."""

import msgspec
import pytest

from coordd.messages.command import CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.query import Checks, ListChecks, ListSessions, ServiceHealth, Sessions
from coordd.state.services.catalog import MAX_PARTS
from tests.support.state.harness import StateHarness


def update(*checks: CheckDefinition, removed: tuple[str, ...]) -> Register:
    return Register("n1", "", skip_node_update=True, checks=checks, removed_checks=removed)


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    state.raise_level()
    services = (ServiceDefinition("web", "web"), ServiceDefinition("db", "db"))
    checks = tuple(CheckDefinition(f"{service.id}-old", "", "passing", service.id) for service in services)
    state.done(Register("n1", "10.0.0.1", services=services, checks=checks))
    return state


def test_checks_are_replaced_in_one_command(state: StateHarness) -> None:
    state.session(node="n1", service_checks=("web-old",))
    state.done(update(CheckDefinition("web-new", "", "critical", "web"), removed=("web-old", "web-old", "unknown")))
    assert [check.check.id for check in state.get(Checks, ListChecks()).checks] == ["db-old", "web-new"]
    assert state.get(Sessions, ListSessions()).sessions == ()


def test_removal_wakes_watchers(state: StateHarness) -> None:
    state.done(update(removed=("web-old",)))
    assert state.ask(ServiceHealth("web")).index == state.ask(ListChecks()).index == state.index


def test_invalid_removals_change_nothing(state: StateHarness) -> None:
    assert "missing check id" in state.failed(update(removed=("web-old", "")))
    assert "more than" in state.failed(update(removed=("web-old",) * (MAX_PARTS + 1)))


@pytest.mark.parametrize("check_id", ["db-old", "unknown"])
def test_removal_requires_the_permission_of_deregister(state: StateHarness, check_id: str) -> None:
    command = update(CheckDefinition("web-new", "", "critical", "web"), removed=(check_id,))
    required = state.machine.required
    alone = {*required(msgspec.structs.replace(command, removed_checks=()))}
    of_removal = {*required(Deregister("n1", check_id=check_id))}
    assert not of_removal <= alone
    assert {*required(command)} == alone | of_removal
