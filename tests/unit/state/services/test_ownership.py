"""Ownership of a node by an agent: restarts, renamed hosts, cloned disks, and two agents with one name."""

import msgspec
import pytest

from coordd.messages.command import AgentRun, Deregister, NodeStatus, Register, ServiceDefinition, SetNodeStatus
from coordd.messages.query import ListNodes, Nodes
from tests.support.state.harness import StateHarness, with_rules

WEB = ServiceDefinition("web", "web")
FIRST, SECOND, COPY = AgentRun("run1"), AgentRun("run2", ("run1",)), AgentRun("copy", ("run1",))
"""`SECOND` and `COPY` both claim to have inherited the data directory of `FIRST`."""
STILL_FIRST = AgentRun("run1", insists=True)


@pytest.fixture
def state(state: StateHarness) -> StateHarness:
    """Return a state in which the live agent `FIRST` owns `h1`."""
    claim(state, "h1", FIRST)
    state.done(SetNodeStatus(state.term, (NodeStatus("h1", "passing"),)))
    return state


def claim(state: StateHarness, node: str, run: AgentRun, node_id: str = "id-1", address: str = "10.0.0.1") -> None:
    state.done(Register(node, address, node_id, services=(WEB,), run=run))


def refused(state: StateHarness, node: str, run: AgentRun, node_id: str = "id-1", address: str = "10.0.0.2") -> str:
    return state.failed(Register(node, address, node_id, services=(WEB,), run=run), "conflict")


def nodes(state: StateHarness) -> dict[str, str]:
    return {node.node: node.address for node in state.get(Nodes, ListNodes()).nodes}


def dies(state: StateHarness, node: str = "h1") -> None:
    state.done(SetNodeStatus(state.term, (NodeStatus(node, "critical"),)))


def test_agent_that_registers_again_changes_nothing(state: StateHarness) -> None:
    before = state.content()
    claim(state, "h1", FIRST)
    assert state.content() == before


def test_agent_without_a_node_id_replaces_no_other_node(state: StateHarness) -> None:
    claim(state, "h2", AgentRun("run2"), node_id="")
    claim(state, "h3", AgentRun("run3", ("run2",)), node_id="")
    assert set(nodes(state)) == {"h1", "h2", "h3"}


def test_another_agent_with_the_same_name_waits_until_the_first_is_dead(state: StateHarness) -> None:
    text = refused(state, "h1", AgentRun("other"), "id-2")
    assert text.startswith("node 'h1' belongs to the agent at 10.0.0.1, not to the one at 10.0.0.2;")
    assert "the setting node" in text
    state.failed(Deregister("h1", service_id="web", run="other"), "conflict")
    dies(state)
    claim(state, "h1", AgentRun("other"), "id-2", "10.0.0.2")
    state.done(SetNodeStatus(state.term, (NodeStatus("h1", "passing"),)))
    refused(state, "h1", FIRST)


def test_original_agent_reclaims_its_node_from_a_cloned_disk(state: StateHarness) -> None:
    claim(state, "h1", COPY, address="10.0.0.2")  # looks like a restart
    refused(state, "h1", FIRST)  # This could be a delayed command from a dead process.
    claim(state, "h1", STILL_FIRST)
    assert nodes(state) == {"h1": "10.0.0.1"}
    assert "remove the file node-id" in refused(state, "h1", COPY)
    refused(state, "h1", AgentRun("copy2", ("copy",)))
    claim(state, "h1", SECOND)
    refused(state, "h1", msgspec.structs.replace(COPY, insists=True))


def test_renamed_clone_does_not_keep_the_original_node(state: StateHarness) -> None:
    claim(state, "h2", COPY, address="10.0.0.2")  # looks like a renamed host
    claim(state, "h1", STILL_FIRST)
    assert nodes(state) == {"h1": "10.0.0.1"}
    assert "node 'h1' belongs to the agent at 10.0.0.1" in refused(state, "h2", COPY)
    claim(state, "h2", AgentRun("new"), "id-2", "10.0.0.2")  # with an identity of its own
    assert set(nodes(state)) == {"h1", "h2"}


def test_only_the_owner_removes_services(state: StateHarness) -> None:
    claim(state, "h1", SECOND)
    assert "another agent" in state.failed(Deregister("h1", service_id="web", run="run1"), "conflict")
    assert "another agent" in state.failed(Deregister("h1", run="run1"), "conflict")
    state.done(Deregister("h1", service_id="web", run="run2"))
    state.done(Deregister("h1"))  # an operator, or the leader
    assert not nodes(state)
    claim(state, "h1", FIRST)


def test_agents_without_a_run_id_are_treated_as_before(state: StateHarness) -> None:
    state.done(Register("h1", "10.0.0.1", "id-1", services=(WEB,)))
    text = state.failed(Register("h1", "10.0.0.2", "id-2"), "conflict")
    assert text == "node name 'h1' is reserved by node id 'id-1'"
    state.done(Register("old", "10.0.0.3", "id-3"))
    claim(state, "old", AgentRun("upgraded"), "id-3")


def test_only_a_run_that_takes_the_node_needs_permission_for_it(state: StateHarness) -> None:
    """An agent can thus register a service with a token that may write only that service."""

    def needed(run: AgentRun) -> set[str]:
        command = Register("h1", "10.0.0.1", "id-1", services=(WEB,), skip_node_update=True, run=run)
        return {permission.resource for permission in state.machine.required(command)}

    assert needed(FIRST) == {"service"}
    assert needed(SECOND) == {"service", "node"}


def test_only_the_owners_heartbeats_keep_a_node_alive(state: StateHarness) -> None:
    lives_for = state.machine.lives_for
    assert lives_for("h1", "id-1", "run1") is True
    assert lives_for("h1", "id-1", "run2") is False
    assert lives_for("h1", "id-2", "run1") is False
    assert lives_for("h1", "id-1", "") is True, "an agent without a run id is identified by its node id"
    assert lives_for("h2", "id-2", "run1") is None, "there is no such node"


def test_node_without_a_run_id_must_register_again_from_level_2(
    state: StateHarness,
) -> None:
    state.done(Register("old", "10.0.0.3", "id-3"))
    assert state.machine.lives_for("old", "id-3", "run3") is True
    state.raise_level(2)
    assert state.machine.lives_for("old", "id-3", "run3") is None
    claim(state, "old", AgentRun("run3"), "id-3")
    assert state.machine.lives_for("old", "id-3", "run3") is True


def test_invalid_run_ids_fail(state: StateHarness) -> None:
    state.failed(Register("h1", "1", "id-1", run=AgentRun("")))
    state.failed(Register("h1", "1", "id-1", run=AgentRun("x", tuple(map(str, range(17))))))


def test_agent_changes_the_case_of_its_name_from_level_13_on(state: StateHarness) -> None:
    state.raise_level(12)
    assert "another spelling" in refused(state, "H1", SECOND)
    state.raise_level(13)
    claim(state, "H1", SECOND)
    assert list(nodes(state)) == ["H1"]
    assert state.machine.lives_for("H1", "id-1", SECOND.id)


def test_replacement_host_takes_another_spelling_once_the_node_is_dead(state: StateHarness) -> None:
    state.raise_level(13)
    successor = AgentRun("successor")
    assert "deregister it first" in refused(state, "H1", successor, "id-2")
    dies(state)
    state.failed(Register("H1", "10.0.0.2"), "conflict")
    claim(state, "H1", successor, "id-2")
    assert list(nodes(state)) == ["H1"]
    refused(state, "h1", STILL_FIRST)


def test_agent_does_not_replace_an_external_node_of_another_spelling(state: StateHarness) -> None:
    state.raise_level(13)
    state.done(Register("db", "10.0.0.9", external=True))
    assert "another spelling" in refused(state, "DB", AgentRun("other"), "id-2")


def test_token_for_the_new_spelling_may_replace_the_node(state: StateHarness) -> None:
    state.raise_level(13)
    authorizer = with_rules('{"node": {"H1": "write"}}')
    required = state.machine.required(Register("H1", "10.0.0.1", "id-1", run=SECOND))
    assert {permission.name for permission in required} == {"h1", "H1"}
    assert all(permission.granted(authorizer) for permission in required)
