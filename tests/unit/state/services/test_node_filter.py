"""`ListNodes.later` selects nodes by their later fields."""

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import InvalidError
from coordd.messages import levels
from coordd.messages.command import LaterFields, RaiseFeatureLevel, Register, ServiceDefinition
from coordd.messages.query import ListNodes, Nodes
from tests.unit.state.harness import StateHarness


def selected(world: StateHarness, *fields: tuple[str, str]) -> list[str]:
    result = world.machine.query(ListNodes(later=fields), ALLOW_ALL, "").value
    assert isinstance(result, Nodes)
    return [node.node for node in result.nodes]


def test_nodes_match_any_of_the_fields() -> None:
    world = StateHarness()
    world.done(Register("a", "10.0.0.1"))
    assert selected(world, ("zone", "x")) == []
    world.done(RaiseFeatureLevel(world.term, levels.SUPPORTED))
    for node, name, value in (("a", "etcd_scope", "tls"), ("b", "etcd_scope", "x"), ("c", "zone", "x")):
        world.done(Register(node, "10.0.0.1", later_fields=(LaterFields("node", "", {name: value}),)))
    of_service = (LaterFields("service", "web", {"zone": "x"}),)
    world.done(Register("d", "10.0.0.1", services=(ServiceDefinition("web", "web"),), later_fields=of_service))
    assert selected(world, ("etcd_scope", "tls"), ("zone", "x")) == ["a", "c"]
    assert selected(world) == ["a", "b", "c", "d"]
    with pytest.raises(InvalidError, match="too many node fields"):
        selected(world, *[("zone", "x")] * 9)
