"""Tests when the leader reaps drained nodes, and that a held upgrade refuses drains."""

import pytest
from msgspec.structs import replace

from coordd.messages import levels
from coordd.messages.client import AgentBeat, Error, UpgradeRequest
from coordd.messages.command import Register, ServiceDefinition, SetDrain
from coordd.state.services import drains
from coordd.types import server_name
from tests.support.server.builders import expect, hello, key, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until, upgrade


@pytest.mark.slow
def test_drain_of_a_whole_host_delays_reaping_and_an_election_does_not_extend_the_limit(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drains, "MAX_SPARED_S", 160)  # the harness reaps after 100 s
    server = make_server(1)
    upgrade(server)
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


def test_held_upgrade_refuses_a_drain(server: RequestHarness) -> None:
    upgrade(server, levels.DRAINS - 1)
    server.request(UpgradeRequest(hold=True))
    for peer in server.peers:
        server.levels.heard(key(server_name(peer)), replace(hello(peer), level=levels.SUPPORTED))
    server.write_all(Register("n1", "10.1.1.1"))
    refusal = expect(Error, server.request(write(SetDrain("n1", reason=""))))
    assert (refusal.code, "coordctl operator upgrade finalize" in refusal.text) == ("conflict", True)
