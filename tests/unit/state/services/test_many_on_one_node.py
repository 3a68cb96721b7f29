"""Catalog sync tools register all services on one node, so finding one service must not scan the others."""

from collections.abc import Callable

import pytest

from coordd.messages.command import CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.query import ServiceHealth
from tests.support.state.harness import StateHarness

INSTANCES = 20


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    for name in ("one", "many"):
        count = INSTANCES if name == "many" else 1
        services = tuple(ServiceDefinition(f"{name}-{n}", name) for n in range(count))
        checks = tuple(CheckDefinition(f"{service.id}:alive", "alive", "passing", service.id) for service in services)
        state.run(Register("k8s", "10.0.0.1", services=services, checks=checks))
    state.run(Register("k8s", "10.0.0.1", checks=(CheckDefinition("disk", "disk", "passing"),)))
    return state


def plans(state: StateHarness, action: Callable[[], object]) -> list[str]:
    """Return SQLite's query plans for the reads of checks that `action` causes."""
    statements: list[str] = []
    connection = state.machine._connection
    connection.set_trace_callback(statements.append)
    action()
    connection.set_trace_callback(None)
    selects = [sql for sql in statements if sql.startswith("SELECT") and "FROM checks WHERE" in sql]
    return [
        str(row[3]) for sql in selects for row in connection.execute(f"EXPLAIN QUERY PLAN {sql}") if "checks" in row[3]
    ]


@pytest.mark.parametrize(("name", "count"), [("one", 1), ("many", INSTANCES)])
def test_instance_lists_its_own_checks_and_the_node_checks(state: StateHarness, name: str, count: int) -> None:
    entries = state.ask(ServiceHealth(name)).value.entries
    assert [[check.check.id for check in entry.checks] for entry in entries] == [
        sorted(["disk", f"{entry.service.service.id}:alive"]) for entry in entries
    ]
    assert len(entries) == count


@pytest.mark.parametrize("name", ["one", "many"])
def test_service_health_uses_the_owner_index(state: StateHarness, name: str) -> None:
    assert set(plans(state, lambda: state.ask(ServiceHealth(name)))) == {
        "SEARCH checks USING INDEX checks_by_owner (<expr>=?)"
    }


def test_update_and_removal_use_the_owner_index(state: StateHarness) -> None:
    changed = Register("k8s", "10.0.0.1", services=(ServiceDefinition("one-0", "one", ("v2",)),))
    for command in (changed, Deregister("k8s", service_id="one-0")):
        used = plans(state, lambda command=command: state.run(command))
        assert used
        assert not [plan for plan in used if "checks_by_owner" not in plan]


def test_case_insensitive_id_lookup_uses_an_index(state: StateHarness) -> None:
    command = Deregister("K8S", check_id="ONE-0:alive", external=True)
    assert plans(state, lambda: state.machine.known_ids(command)) == [
        "SEARCH checks USING PRIMARY KEY (node=? AND id=?)",
        "SEARCH checks USING COVERING INDEX checks_by_id (<expr>=?)",
    ]
    assert state.machine.known_ids(command) == Deregister("K8S", check_id="one-0:alive", external=True)
