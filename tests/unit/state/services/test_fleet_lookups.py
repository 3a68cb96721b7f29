"""The lookups with which the leader follows the fleet."""

from coordd.messages.command import AgentRun, Deregister, Register
from tests.unit.state.world import World


def test_nodes_are_found_by_their_lower_case_names(world: World) -> None:
    for node in ("Web", "db", "cache"):
        world.done(Register(node, "10.0.0.1"))
    assert world.machine.node_names() == ["Web", "cache", "db"]
    assert world.machine.nodes_alive(["web", "db", "absent"]) == {"Web": None, "db": None}
    assert world.machine.topic_floor == 0


def test_only_nodes_with_an_agent_are_counted(world: World) -> None:
    world.done(Register("external", "10.0.0.1"))
    world.done(Register("h1", "10.0.0.2", "id-1", run=AgentRun("run1")))
    assert world.machine.agent_count == 1
    world.done(Deregister("h1"))
    assert world.machine.agent_count == 0
