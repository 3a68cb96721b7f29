"""Tests when the leader reaps drained nodes, and which drains it refuses."""

from typing import Any

import msgspec
import pytest

from coordd.messages import drain
from coordd.messages.client import AgentBeat, Read, ReadResult, Written
from coordd.messages.command import Done, Register, RegisterClient, ServiceDefinition, SetDrain
from coordd.messages.entry import decode_command
from coordd.messages.query import ListChecks
from coordd.server.requests.proposals import Proposals
from coordd.state.services import drains
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until


@pytest.mark.slow
def test_drain_of_a_whole_host_delays_reaping_and_an_election_does_not_extend_the_limit(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drains, "MAX_SPARED_S", 160)  # the harness reaps after 100 s
    server = make_server(1)
    for node in ("Whole", "instance"):
        server.write_all(Register(node, "10.1.1.1", services=(ServiceDefinition("web", "web"),)))
        server.request(AgentBeat(node))
    server.write_all(SetDrain("Whole", reason=""), SetDrain("instance", "web", ""))
    run_until(server, lambda: server.node.machine.nodes_alive() == {"Whole": False, "instance": False}, 30.0)
    server.advance(105.0)
    assert server.node.machine.nodes_alive() == {"Whole": False}
    server.restart()
    server.become_leader()
    server.advance(105.0)
    assert server.node.machine.nodes_alive() == {}


def reason_of(server: RequestHarness) -> str | None:
    checks = expect(ReadResult, server.request(Read(ListChecks("n1")))).value.checks
    return drain.reasons(info.check for info in checks).get("")


def outcome(server: RequestHarness, request: int) -> str:
    (reply,) = server.replies.to(request)
    result = reply.result if isinstance(reply, Written) else reply
    return "done" if isinstance(result, Done) else result.code


@pytest.fixture
def leader(server: RequestHarness) -> RequestHarness:
    server.write_all(Register("n1", "10.1.1.1"), Register("n2", "10.1.1.2"))
    return server


@pytest.mark.parametrize("second", [SetDrain("n1", reason="patching"), SetDrain("n1", if_reason="patching")])
def test_drain_that_is_not_yet_applied_is_protected(leader: RequestHarness, second: SetDrain) -> None:
    leader.peers_respond = False
    commands = SetDrain("n1", reason="bad RAM"), second, SetDrain("n2", reason="patching")
    first, same_batch, other_node = (leader.enqueue(write(command)) for command in commands)
    leader.run()
    later_batch = leader.write(second)
    leader.peers_respond = True
    run_until(leader, lambda: bool(leader.replies.to(other_node)))
    requests = first, same_batch, later_batch, other_node, leader.write(second)
    assert [outcome(leader, request) for request in requests] == ["done", "busy", "busy", "done", "conflict"]
    assert reason_of(leader) == "bad RAM"


def test_new_leader_protects_a_drain_that_it_inherits(leader: RequestHarness) -> None:
    leader.peers_respond = False
    leader.write(SetDrain("n1", reason="bad RAM"))
    leader.restart()
    leader.peers_respond = True
    leader.become_leader()
    assert outcome(leader, leader.write(SetDrain("n1", reason="patching"))) == "conflict"


@pytest.mark.parametrize("command", [SetDrain("n1", reason="patching"), SetDrain("n1", if_reason="patching")])
def test_retried_write_gets_its_first_result(leader: RequestHarness, command: SetDrain) -> None:
    leader.write_all(RegisterClient(id=7), SetDrain("n1", reason="patching"))
    first = leader.request(write(command, client=7, number=1, lowest=1))
    leader.write_all(SetDrain("n1", reason="bad RAM", force=True))
    assert leader.request(write(command, client=7, number=1, lowest=1)) == first
    assert (first.result.ok, reason_of(leader)) == (True, "bad RAM")


def test_conditions_of_a_drain_are_not_logged(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server of 0.9.0 stops at an entry with more fields."""
    entries, add = [], Proposals.add

    def record(self: Proposals, entry: bytes, *arguments: Any, **options: Any) -> None:
        entries.append(msgspec.msgpack.decode(decode_command(entry)[1]))
        add(self, entry, *arguments, **options)

    monkeypatch.setattr(Proposals, "add", record)
    leader.write_all(SetDrain("n1", reason="a", force=True), SetDrain("n1", if_reason="a"))
    assert entries == [["cD", "n1", "", "a"], ["cD", "n1", "", None]]
