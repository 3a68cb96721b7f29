"""`coordctl members`: its notes, and a cost that grows with the number of agents, not of checks."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages.client import Info, ServerInfo
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.node_check import CONFLICT_CHECK
from coordd.messages.query import Checks, NodeInfo, Query
from coordd.services.check_kinds import NODE_CHECK, SCRIPTS_OFF
from coordd.types import ServerId
from coordd_cli.members.cluster import _agents, _cut_off, _same_addresses, _server_state
from tests.support.state.harness import StateHarness


def test_only_agent_checks_are_read() -> None:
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
    def node(name: str, address: str) -> NodeInfo:
        return NodeInfo(name, address, "", {}, {}, 1, 1)

    alone = [node("a", "10.0.0.1"), node("b", "10.0.0.2"), node("c", "127.0.0.1"), node("d", "127.0.0.1")]
    assert list(_same_addresses(alone)) == []
    (note,) = _same_addresses([*alone, node("e", "10.0.0.1")])
    assert note.startswith("a, e have the same address, 10.0.0.1")


@pytest.mark.parametrize(
    ("role_of_a", "metrics_of_b", "is_noted"),
    [
        ("leader", {"leader": ""}, True),
        ("leader", {"leader": "a#1"}, False),
        ("candidate", {"leader": ""}, False),  # the whole cluster has no leader
        ("leader", {}, False),  # the token may not read the metrics
        ("leader", {"leader": "", "server": "b#2"}, False),  # a server that lost its data has its own note
    ],
)
def test_server_without_a_leader_is_noted_if_another_leads(
    role_of_a: str, metrics_of_b: dict[str, Any], is_noted: bool
) -> None:
    servers = [ServerInfo(ServerId(f"{name}#1"), "", "", name, voter=True, leader=False) for name in "abc"]
    notes = _cut_off(servers, {"a": Info({"role": role_of_a}), "b": Info(metrics_of_b)})
    assert [note.partition(": check")[0] for note in notes] == ["b: cut off from the leader a"] * is_noted


@pytest.mark.parametrize(
    ("status", "state"), [("", "alive"), ("passing", "alive"), ("warning", "unhealthy"), ("critical", "failed")]
)
def test_server_that_answers_has_the_leaders_status(status: str, state: str) -> None:
    server = ServerInfo(ServerId("a#1"), "", "", "key", voter=True, leader=False, status=status)
    assert _server_state(server, {"key": Info({"server": "a#1"})}) == state


@pytest.mark.parametrize(
    ("member", "is_own"), [("delta#1", True), ("delta#0", True), ("gamma#1", False), ("seed", True)]
)
def test_answer_belongs_to_the_member_with_the_senders_name(member: str, is_own: bool) -> None:
    server = ServerInfo(ServerId(member), "", "", "key", voter=True, leader=False)
    assert Info({"server": "delta#1"}).is_from(server) is is_own
