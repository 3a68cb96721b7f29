"""After an offline restore, nodes don't fail while their agents are still finding the new cluster."""

import pytest

from coordd.access.builtin import JOIN
from coordd.access.host_proofs import FIELD, mark_of
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclEnrol, AclSetToken
from coordd.messages.archive import BeginRestore, FinishRestore, RestoreRows, SaveRequest, StateChunk
from coordd.messages.client import AgentBeat, Written
from coordd.messages.command import AclBootstrap, AgentRun, Done, LaterFields, Register
from coordd.server.leader import restore_grace
from coordd.state.backups.restore import offline_id
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until

pytestmark = pytest.mark.slow


def passing(server: RequestHarness) -> set[str]:
    return {node for node, is_alive in server.node.machine.nodes_alive().items() if is_alive}


def add_nodes(server: RequestHarness, *nodes: str) -> None:
    """Add passing nodes without an owner."""
    for node in nodes:
        marks = LaterFields("node", "", {FIELD: mark_of(f"proof-{node}")})
        server.write_all(Register(node, "10.1.1.1", node_id=f"id-{node}", later_fields=(marks,)))
        server.request(AgentBeat(node))
    run_until(server, lambda: passing(server) >= set(nodes))


def restore(server: RequestHarness, restore_id: str) -> None:
    opened = expect(StateChunk, server.request(SaveRequest()))
    chunks: list[RestoreRows] = []
    while data := expect(StateChunk, server.request(SaveRequest(opened.save, len(chunks) + 1))).data:
        chunks.append(RestoreRows(restore_id, len(chunks), data))
    run_until(server, lambda: server.node.machine.restore_leftovers() is None)
    server.write_all(BeginRestore(restore_id, opened.info), *chunks, FinishRestore(restore_id, len(chunks)))
    assert passing(server) == {"a", "B"}


def restart(server: RequestHarness, downtime: float = 0.0) -> None:
    server.now += downtime
    server.restart()
    server.become_leader()


@pytest.fixture
def server(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> RequestHarness:
    """Return the first leader of a restored cluster, with a grace period of a minute."""
    monkeypatch.setattr(restore_grace, "PERIOD_NS", 60 * 10**9)
    server = make_server(1)
    add_nodes(server, "a", "B")
    restore(server, offline_id(server.node.machine.state_time))
    restart(server, downtime=86_400)
    return server


def test_silent_nodes_fail_only_after_the_period(server: RequestHarness) -> None:
    server.advance(55)
    assert passing(server) == {"a", "B"}
    run_until(server, lambda: not passing(server), 12)


def test_leader_changes_neither_end_nor_restart_the_period(server: RequestHarness) -> None:
    for _ in range(2):
        server.advance(25)
        restart(server, downtime=3_600)
    server.advance(7)
    assert passing(server) == {"a", "B"}
    run_until(server, lambda: not passing(server), 25)


def test_later_leader_spares_no_node(server: RequestHarness) -> None:
    for _ in range(25):
        server.request(AgentBeat("a"))
        server.advance(3)
    restart(server)
    assert passing(server) == {"a"}
    run_until(server, lambda: not passing(server), 6)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_registered_node_gets_one_ordinary_timeout(server: RequestHarness, has_new_leader: bool) -> None:
    server.advance(9)
    server.write_all(Register("a", "10.1.1.1", node_id="id-a", run=AgentRun("run")))
    if has_new_leader:
        restart(server)
    server.advance(4)
    assert passing(server) == {"a", "B"}
    run_until(server, lambda: passing(server) == {"B"}, 2)


@pytest.mark.parametrize("name", ["B", "b"])
def test_new_host_takes_the_name_of_a_lost_host(server: RequestHarness, name: str) -> None:
    for _ in range(8):
        server.write(Register(name, "10.2.2.2", node_id="new", run=AgentRun("run")))
        server.advance(1)
    assert server.node.machine.lives_for(name, "new", "run")


@pytest.mark.parametrize(
    ("token", "proof", "is_running", "is_admitted"),
    [
        ("join", "proof-B", False, True),
        ("join", "proof-B", True, False),
        ("join", "proof-a", False, False),
        ("join", mark_of("proof-B"), False, False),
        ("root", "proof-B", False, False),
    ],
)
def test_only_enrolment_from_the_same_host_ends_the_period(
    server: RequestHarness, token: str, proof: str, is_running: bool, is_admitted: bool
) -> None:
    server.write_all(AclBootstrap("root", hash_of("root")))
    server.write_all(AclSetToken("join", hash_of("join"), method=JOIN), token="root")
    for _ in range(8):
        if is_running:
            server.request(AgentBeat("B"), token="root")
        server.advance(1)
        reply = server.request(write(AclEnrol("new", hash_of("new"), "b", proofs=(proof,))), token=token)
    assert isinstance(expect(Written, reply).result, Done) == is_admitted
    assert passing(server) == ({"a"} if is_admitted else {"a", "B"})


def test_catalog_registration_neither_gains_nor_ends_the_period(server: RequestHarness) -> None:
    add_nodes(server, "a", "new")
    server.advance(12)
    assert passing(server) == {"a", "B"}


def test_online_restore_spares_no_node(server: RequestHarness) -> None:
    restore(server, "online")
    restart(server)
    run_until(server, lambda: not passing(server), 6)
