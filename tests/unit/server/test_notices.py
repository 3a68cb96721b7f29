"""What a server tells an operator in its log, and how often."""

from typing import Any, cast

import pytest

from coordd.messages.acl import AclConfigure
from coordd.messages.command import RaiseFeatureLevel
from coordd.server.notices import Notices
from coordd.types import ServerId
from tests.unit.server.support import MakeNode, MakeServer, NodeHarness, partial_deps


class Room:
    """Notices beside a real node, s1 of three."""

    def __init__(self, harness: NodeHarness) -> None:
        self.harness = harness
        self.bootstrap_asked = False
        self.knows_cluster = False
        self.bootstrap_refusal = ""
        self.overview = self
        self.step = "found one"
        self.lost: list[str] = []
        self.up: set[ServerId] = set()
        self.said: list[tuple[float, str]] = []
        self.began = harness.now
        self.notices = Notices(harness.node, partial_deps(links=self, log=self, delegated_acl=None), cast(Any, self))

    def next_step(self) -> str:
        return self.step

    def lost_names(self) -> list[str]:
        return self.lost

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(self.up.intersection(servers))

    def warning(self, event: str, **facts: Any) -> None:
        self.said.append((round(self.harness.now - self.began), event))

    def wait(self, seconds: int) -> None:
        for _ in range(seconds * 10):
            self.harness.now += 0.1
            self.notices.turn(self.harness.now)


def test_leaderless_server_periodically_logs_unreachable_servers(make_node: MakeNode) -> None:
    room = Room(make_node(3))
    room.wait(70)
    assert room.said == [(5, "no leader, can't reach s2, s3"), (65, "no leader, can't reach s2, s3")]
    room.up = {room.harness.peers[0]}
    room.wait(60)
    assert room.said[2:] == [(125, "no leader, can't reach s3")]


def test_election_alone_logs_no_notice(make_node: MakeNode) -> None:
    room = Room(make_node(3))
    for _ in range(10):
        room.wait(4)
        room.harness.receive_heartbeats(1, 1)
        room.notices.turn(room.harness.now)
    assert room.said == []


@pytest.mark.parametrize(("asked", "expected"), [(False, [(3, "found one")]), (True, [])])
def test_a_server_without_a_cluster_says_once_what_is_to_be_done(
    make_node: MakeNode, asked: bool, expected: list[tuple[int, str]]
) -> None:
    room = Room(make_node(3, bootstrapped=False))
    room.bootstrap_asked = asked
    room.wait(100)
    assert room.said == expected
    room.knows_cluster, room.step = True, "join that one"
    room.wait(100)
    assert room.said == [*expected, (100, "join that one")]


def test_whenever_access_control_is_off_the_log_says_so(make_server: MakeServer) -> None:
    """Also where it is switched off while the server runs."""
    server = make_server(1)
    room = Room(server)
    term = server.node.raft.replica.term
    for command, warnings in (
        (RaiseFeatureLevel(term, 5), 1),
        (AclConfigure(), 1),
        (AclConfigure(disabled=True), 2),
        (AclConfigure("allow"), 2),
    ):
        server.clients.writes.propose(command, server.now)
        server.run()
        for _ in range(3):
            room.notices.turn(server.now)
        assert len(room.said) == warnings, command
    assert all("everything is allowed" in said for _, said in room.said)


def test_unresolvable_name_is_logged_once(make_node: MakeNode) -> None:
    room = Room(make_node(1))
    room.harness.become_leader()
    for lost in (["s1: gone"], [], ["s1: gone"]):
        room.lost = lost
        room.wait(30)
    assert [text for _, text in room.said if "gone" in text] == ["s1: gone"] * 2
