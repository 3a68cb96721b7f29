"""Whose a node is: restarts, renamed hosts, successors, copies of a disk, and two agents with one name."""

import msgspec
import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import parse_rules
from coordd.messages.command import (
    AgentRun,
    Deregister,
    NodeStatus,
    RaiseFeatureLevel,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.query import ListNodes, Nodes
from tests.unit.state.harness import StateHarness

WEB = ServiceDefinition("web", "web")
FIRST, SECOND, COPY = AgentRun("run1"), AgentRun("run2", ("run1",)), AgentRun("copy", ("run1",))
"""`SECOND` and `COPY` both say that they had the data folder of `FIRST`."""
STILL_FIRST = AgentRun("run1", insists=True)


@pytest.fixture
def world(world: StateHarness) -> StateHarness:
    """`h1` belongs to `FIRST`, which lives."""
    claim(world, "h1", FIRST)
    world.done(SetNodeStatus(world.term, (NodeStatus("h1", "passing"),)))
    return world


def claim(world: StateHarness, node: str, run: AgentRun, node_id: str = "id-1", address: str = "10.0.0.1") -> None:
    world.done(Register(node, address, node_id, services=(WEB,), run=run))


def refused(world: StateHarness, node: str, run: AgentRun, node_id: str = "id-1", address: str = "10.0.0.2") -> str:
    return world.failed(Register(node, address, node_id, services=(WEB,), run=run), "conflict")


def nodes(world: StateHarness) -> dict[str, str]:
    return {one.node: one.address for one in world.get(Nodes, ListNodes()).nodes}


def dies(world: StateHarness, node: str = "h1") -> None:
    world.done(SetNodeStatus(world.term, (NodeStatus(node, "critical"),)))


def test_an_agent_that_registers_again_changes_nothing(world: StateHarness) -> None:
    before = world.content()
    claim(world, "h1", FIRST)
    assert world.content() == before


def test_an_agent_without_a_node_id_takes_no_other_node_along(world: StateHarness) -> None:
    claim(world, "h2", AgentRun("run2"), node_id="")
    claim(world, "h3", AgentRun("run3", ("run2",)), node_id="")
    assert set(nodes(world)) == {"h1", "h2", "h3"}


def test_another_agent_with_the_same_name_waits_until_the_first_is_dead(world: StateHarness) -> None:
    text = refused(world, "h1", AgentRun("other"), "id-2")
    assert text.startswith("node 'h1' belongs to the agent at 10.0.0.1, which lives; the one at 10.0.0.2 is left out.")
    assert "the setting node" in text
    world.failed(Deregister("h1", service_id="web", run="other"), "conflict")
    dies(world)
    claim(world, "h1", AgentRun("other"), "id-2", "10.0.0.2")
    world.done(SetNodeStatus(world.term, (NodeStatus("h1", "passing"),)))
    refused(world, "h1", FIRST)


def test_the_original_takes_its_node_back_from_a_copy_of_its_disk(world: StateHarness) -> None:
    claim(world, "h1", COPY, address="10.0.0.2")  # looks like a restart
    refused(world, "h1", FIRST)  # it may be a late command of a run that is dead
    claim(world, "h1", STILL_FIRST)
    assert nodes(world) == {"h1": "10.0.0.1"}
    assert "remove the file node-id" in refused(world, "h1", COPY)
    refused(world, "h1", AgentRun("copy2", ("copy",)))
    claim(world, "h1", SECOND)
    refused(world, "h1", msgspec.structs.replace(COPY, insists=True))


def test_a_copy_under_another_name_does_not_keep_the_originals_node(world: StateHarness) -> None:
    claim(world, "h2", COPY, address="10.0.0.2")  # looks like a renamed host
    claim(world, "h1", STILL_FIRST)
    assert nodes(world) == {"h1": "10.0.0.1"}
    assert "node 'h1' belongs to the agent at 10.0.0.1" in refused(world, "h2", COPY)
    claim(world, "h2", AgentRun("new"), "id-2", "10.0.0.2")  # with an identity of its own
    assert set(nodes(world)) == {"h1", "h2"}


def test_only_the_owner_removes_services(world: StateHarness) -> None:
    claim(world, "h1", SECOND)
    assert "another agent" in world.failed(Deregister("h1", service_id="web", run="run1"), "conflict")
    assert "another agent" in world.failed(Deregister("h1", run="run1"), "conflict")
    world.done(Deregister("h1", service_id="web", run="run2"))
    world.done(Deregister("h1"))  # an operator, or the leader
    assert not nodes(world)
    claim(world, "h1", FIRST)


def test_agents_without_a_run_id_are_treated_as_before(world: StateHarness) -> None:
    world.done(Register("h1", "10.0.0.1", "id-1", services=(WEB,)))
    text = world.failed(Register("h1", "10.0.0.2", "id-2"), "conflict")
    assert text == "node name 'h1' is reserved by node id 'id-1'"
    world.done(Register("old", "10.0.0.3", "id-3"))
    claim(world, "old", AgentRun("upgraded"), "id-3")


def test_only_a_run_that_takes_the_node_needs_permission_for_it(world: StateHarness) -> None:
    """So an agent registers a service in the name of who may write that alone."""

    def needed(run: AgentRun) -> set[str]:
        command = Register("h1", "10.0.0.1", "id-1", services=(WEB,), skip_node_update=True, run=run)
        return {one.resource for one in world.machine.required(command)}

    assert needed(FIRST) == {"service"}
    assert needed(SECOND) == {"service", "node"}


def test_which_agent_speaks_for_a_node(world: StateHarness) -> None:
    """The beats of any other agent do not keep it alive."""
    lives_for = world.machine.lives_for
    assert lives_for("h1", "id-1", "run1") is True
    assert lives_for("h1", "id-1", "run2") is False
    assert lives_for("h1", "id-2", "run1") is False
    assert lives_for("h1", "id-1", "") is True, "an agent that tells no run is known by its node id"
    assert lives_for("h2", "id-2", "run1") is None, "there is no such node"


def test_a_node_from_before_there_were_runs_is_registered_again_once_the_cluster_knows_them(
    world: StateHarness,
) -> None:
    world.done(Register("old", "10.0.0.3", "id-3"))
    assert world.machine.lives_for("old", "id-3", "run3") is True
    world.done(RaiseFeatureLevel(world.term, 2))
    assert world.machine.lives_for("old", "id-3", "run3") is None
    claim(world, "old", AgentRun("run3"), "id-3")
    assert world.machine.lives_for("old", "id-3", "run3") is True


def test_limits(world: StateHarness) -> None:
    world.failed(Register("h1", "1", "id-1", run=AgentRun("")))
    world.failed(Register("h1", "1", "id-1", run=AgentRun("x", tuple(map(str, range(17))))))


def test_agent_changes_the_case_of_its_name_from_level_13_on(world: StateHarness) -> None:
    world.done(RaiseFeatureLevel(world.term, 12))
    assert "another spelling" in refused(world, "H1", SECOND)
    world.done(RaiseFeatureLevel(world.term, 13))
    claim(world, "H1", SECOND)
    assert list(nodes(world)) == ["H1"]
    assert world.machine.lives_for("H1", "id-1", SECOND.id)


def test_replacement_host_takes_another_spelling_once_the_node_is_dead(world: StateHarness) -> None:
    world.done(RaiseFeatureLevel(world.term, 13))
    successor = AgentRun("successor")
    assert "deregister it first" in refused(world, "H1", successor, "id-2")
    dies(world)
    world.failed(Register("H1", "10.0.0.2"), "conflict")
    claim(world, "H1", successor, "id-2")
    assert list(nodes(world)) == ["H1"]
    refused(world, "h1", STILL_FIRST)


def test_agent_does_not_replace_an_external_node_of_another_spelling(world: StateHarness) -> None:
    world.done(RaiseFeatureLevel(world.term, 13))
    world.done(Register("db", "10.0.0.9", external=True))
    assert "another spelling" in refused(world, "DB", AgentRun("other"), "id-2")


def test_token_for_the_new_spelling_may_replace_the_node(world: StateHarness) -> None:
    world.done(RaiseFeatureLevel(world.term, 13))
    authorizer = Authorizer([parse_rules('{"node": {"H1": "write"}}')])
    required = world.machine.required(Register("H1", "10.0.0.1", "id-1", run=SECOND))
    assert {permission.name for permission in required} == {"h1", "H1"}
    assert all(permission.granted(authorizer) for permission in required)
