"""`ListNodes.later` selects nodes by their later fields."""

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import InvalidError
from coordd.messages.command import LaterFields, Register, ServiceDefinition
from coordd.messages.query import ListNodes, Nodes
from tests.support.state.harness import StateHarness


def selected(state: StateHarness, *fields: tuple[str, str]) -> list[str]:
    result = state.machine.query(ListNodes(later=fields), ALLOW_ALL, "").value
    assert isinstance(result, Nodes)
    return [node.node for node in result.nodes]


def test_nodes_match_any_of_the_fields(state: StateHarness) -> None:
    state.done(Register("a", "10.0.0.1"))
    assert selected(state, ("zone", "x")) == []
    state.raise_level()
    for node, name, value in (("a", "etcd_scope", "tls"), ("b", "etcd_scope", "x"), ("c", "zone", "x")):
        state.done(Register(node, "10.0.0.1", later_fields=(LaterFields("node", "", {name: value}),)))
    of_service = (LaterFields("service", "web", {"zone": "x"}),)
    state.done(Register("d", "10.0.0.1", services=(ServiceDefinition("web", "web"),), later_fields=of_service))
    assert selected(state, ("etcd_scope", "tls"), ("zone", "x")) == ["a", "c"]
    assert selected(state) == ["a", "b", "c", "d"]
    with pytest.raises(InvalidError, match="too many node fields"):
        selected(state, *[("zone", "x")] * 9)
