"""The lookups with which the leader follows the fleet."""

from coordd.messages.command import AgentRun, CheckStatus, Deregister, NodeStatus, Register, SetNodeStatus
from tests.support.state.harness import StateHarness


def test_nodes_are_found_by_their_lower_case_names(state: StateHarness) -> None:
    for node in ("Web", "db", "cache"):
        state.done(Register(node, "10.0.0.1"))
    assert state.machine.node_names() == ["Web", "cache", "db"]
    assert state.machine.nodes_alive(["web", "db", "absent"]) == {"Web": None, "db": None}
    assert state.machine.topic_floor == 0


def join(state: StateHarness, node: str, status: CheckStatus) -> None:
    state.done(Register(node, "10.0.0.2", f"id-{node}", run=AgentRun(f"run-{node}")))
    state.done(SetNodeStatus(state.term, (NodeStatus(node, status),)))


def test_only_nodes_with_a_live_agent_are_counted(state: StateHarness) -> None:
    state.done(Register("external", "10.0.0.1"))
    join(state, "h1", "passing")
    join(state, "h2", "critical")
    assert state.machine.agent_count == 1
    state.done(SetNodeStatus(state.term, (NodeStatus("h2", "passing"),)))
    assert state.machine.agent_count == 2
    for node in ("h1", "h2"):
        state.done(Deregister(node))
    assert state.machine.agent_count == 0


def test_cost_of_the_count_does_not_grow_with_dead_nodes(state: StateHarness) -> None:

    join(state, "h1", "passing")
    steps = state.sqlite_steps(lambda: state.machine.agent_count)
    for number in range(30):
        join(state, f"dead{number}", "critical")
    assert state.sqlite_steps(lambda: state.machine.agent_count) <= steps
    assert state.machine.agent_count == 1
