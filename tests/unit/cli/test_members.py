"""`coordctl members`: its cost grows with the number of agents, not of checks."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.query import Checks, NodeInfo, Query
from coordd.services.check_kinds import CONFLICT_CHECK, NODE_CHECK, SCRIPTS_OFF
from tests.unit.state.harness import StateHarness


@pytest.mark.filterwarnings("ignore:.*is deprecated and will be removed in Click 9:DeprecationWarning")  # typer uses it
def test_only_agent_checks_are_read() -> None:
    from coordd_cli.commands.members.cluster import _agents

    state = StateHarness()
    outputs = {NODE_CHECK: "alive", CONFLICT_CHECK: "two agents", "script": SCRIPTS_OFF}
    own = tuple(CheckDefinition(id, "", "passing", output=output) for id, output in outputs.items())
    many = tuple(CheckDefinition(f"c{number}", "", "passing", "web", "fine") for number in range(50))
    state.done(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=(*own, *many)))
    read: list[str] = []

    def answer(query: Query, kind: type, consistency: str) -> Any:
        result = state.value(query)
        if isinstance(result, Checks):
            read.extend(info.check.id for info in result.checks)
        return result

    notes: list[str] = []
    call = SimpleNamespace(link=SimpleNamespace(read=answer), render=SimpleNamespace(note=notes.append))
    (agent,) = _agents(cast(Any, call))
    assert (agent["name"], agent["state"]) == ("n1", "alive")
    assert notes == ["two agents", f"n1: check script is not run: {SCRIPTS_OFF}"]
    assert sorted(read) == sorted(outputs)
    state.close()


def test_hosts_with_the_same_address_are_named() -> None:
    from coordd_cli.commands.members.cluster import _same_addresses

    def node(name: str, address: str) -> NodeInfo:
        return NodeInfo(name, address, "", {}, {}, 1, 1)

    alone = [node("a", "10.0.0.1"), node("b", "10.0.0.2"), node("c", "127.0.0.1"), node("d", "127.0.0.1")]
    assert list(_same_addresses(alone)) == []
    (note,) = _same_addresses([*alone, node("e", "10.0.0.1")])
    assert note.startswith("a, e have the same address, 10.0.0.1")
