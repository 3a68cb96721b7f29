"""Programs that bring services of another system register all on one node: one is found without a look at the others."""

import pytest

from coordd.messages.command import CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.query import ServiceHealth
from tests.unit.state.harness import StateHarness

INSTANCES = 20


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    for name in ("one", "many"):
        count = INSTANCES if name == "many" else 1
        services = tuple(ServiceDefinition(f"{name}-{n}", name) for n in range(count))
        checks = tuple(CheckDefinition(f"{one.id}:alive", "alive", "passing", one.id) for one in services)
        state.run(Register("k8s", "10.0.0.1", services=services, checks=checks))
    state.run(Register("k8s", "10.0.0.1", checks=(CheckDefinition("disk", "disk", "passing"),)))
    return state


def plans(state: StateHarness, look: object) -> list[str]:
    """How SQLite finds the checks that it is asked for meanwhile."""
    asked: list[str] = []
    connection = state.machine._connection
    connection.set_trace_callback(asked.append)
    look()  # type: ignore[operator]
    connection.set_trace_callback(None)
    found = [sql for sql in asked if sql.startswith("SELECT") and "FROM checks WHERE" in sql]
    return [
        str(row[3]) for sql in found for row in connection.execute(f"EXPLAIN QUERY PLAN {sql}") if "checks" in row[3]
    ]


@pytest.mark.parametrize(("name", "count"), [("one", 1), ("many", INSTANCES)])
def test_a_service_has_its_own_checks_and_the_nodes(state: StateHarness, name: str, count: int) -> None:
    entries = state.ask(ServiceHealth(name)).value.entries
    assert [[one.check.id for one in entry.checks] for entry in entries] == [
        sorted(["disk", f"{entry.service.service.id}:alive"]) for entry in entries
    ]
    assert len(entries) == count


@pytest.mark.parametrize("name", ["one", "many"])
def test_looking_at_a_service(state: StateHarness, name: str) -> None:
    assert set(plans(state, lambda: state.ask(ServiceHealth(name)))) == {
        "SEARCH checks USING INDEX checks_by_owner (<expr>=?)"
    }


def test_changing_and_removing_one(state: StateHarness) -> None:
    changed = Register("k8s", "10.0.0.1", services=(ServiceDefinition("one-0", "one", ("v2",)),))
    for command in (changed, Deregister("k8s", service_id="one-0")):
        found = plans(state, lambda command=command: state.run(command))
        assert found
        assert not [plan for plan in found if "checks_by_owner" not in plan]


def test_finding_one_by_an_id_in_any_spelling(state: StateHarness) -> None:
    command = Deregister("K8S", check_id="ONE-0:alive", external=True)
    assert plans(state, lambda: state.machine.known_ids(command)) == [
        "SEARCH checks USING PRIMARY KEY (node=? AND id=?)",
        "SEARCH checks USING COVERING INDEX checks_by_id (<expr>=?)",
    ]
    assert state.machine.known_ids(command) == Deregister("K8S", check_id="one-0:alive", external=True)
