"""The lookups with which the leader follows the fleet."""

from coordd.messages.command import AgentRun, CheckStatus, Deregister, NodeStatus, Register, SetNodeStatus
from tests.unit.state.harness import StateHarness


def test_nodes_are_found_by_their_lower_case_names(world: StateHarness) -> None:
    for node in ("Web", "db", "cache"):
        world.done(Register(node, "10.0.0.1"))
    assert world.machine.node_names() == ["Web", "cache", "db"]
    assert world.machine.nodes_alive(["web", "db", "absent"]) == {"Web": None, "db": None}
    assert world.machine.topic_floor == 0


def join(world: StateHarness, node: str, status: CheckStatus) -> None:
    world.done(Register(node, "10.0.0.2", f"id-{node}", run=AgentRun(f"run-{node}")))
    world.done(SetNodeStatus(world.term, (NodeStatus(node, status),)))


def test_only_nodes_with_a_live_agent_are_counted(world: StateHarness) -> None:
    world.done(Register("external", "10.0.0.1"))
    join(world, "h1", "passing")
    join(world, "h2", "critical")
    assert world.machine.agent_count == 1
    world.done(SetNodeStatus(world.term, (NodeStatus("h2", "passing"),)))
    assert world.machine.agent_count == 2
    for node in ("h1", "h2"):
        world.done(Deregister(node))
    assert world.machine.agent_count == 0


def test_cost_of_the_count_does_not_grow_with_dead_nodes(world: StateHarness) -> None:
    def steps_of_count() -> int:
        steps: list[None] = []
        world.machine._connection.set_progress_handler(lambda: steps.append(None), 1)
        assert world.machine.agent_count == 1
        world.machine._connection.set_progress_handler(None, 1)
        return len(steps)

    join(world, "h1", "passing")
    steps = steps_of_count()
    for number in range(30):
        join(world, f"dead{number}", "critical")
    assert steps_of_count() <= steps
