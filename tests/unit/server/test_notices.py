"""What a server tells an operator in its log, and how often."""

from typing import Any, cast

import pytest

from coordd.messages.acl import AclConfigure
from coordd.messages.command import RaiseFeatureLevel
from coordd.server.notices import Notices
from coordd.types import ServerId
from tests.unit.server.support import MakeDesk, MakeWorld, World, ports


class Room:
    """Notices beside a real node, s1 of three."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.bootstrap_asked = False
        self.knows_cluster = False
        self.bootstrap_refusal = ""
        self.overview = self
        self.step = "found one"
        self.lost: list[str] = []
        self.up: set[ServerId] = set()
        self.said: list[tuple[float, str]] = []
        self.began = world.now
        self.notices = Notices(world.node, ports(links=self, log=self, delegated_acl=None), cast(Any, self))

    def next_step(self) -> str:
        return self.step

    def lost_names(self) -> list[str]:
        return self.lost

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(self.up.intersection(servers))

    def warning(self, event: str, **facts: Any) -> None:
        self.said.append((round(self.world.now - self.began), event))

    def wait(self, seconds: int) -> None:
        for _ in range(seconds * 10):
            self.world.now += 0.1
            self.notices.turn(self.world.now)


def test_leaderless_server_periodically_logs_unreachable_servers(make_world: MakeWorld) -> None:
    room = Room(make_world(3))
    room.wait(70)
    assert room.said == [(5, "no leader, can't reach s2, s3"), (65, "no leader, can't reach s2, s3")]
    room.up = {room.world.peers[0]}
    room.wait(60)
    assert room.said[2:] == [(125, "no leader, can't reach s3")]


def test_election_alone_logs_no_notice(make_world: MakeWorld) -> None:
    room = Room(make_world(3))
    for _ in range(10):
        room.wait(4)
        room.world.hear(1, 1)
        room.notices.turn(room.world.now)
    assert room.said == []


@pytest.mark.parametrize(("asked", "expected"), [(False, [(3, "found one")]), (True, [])])
def test_a_server_without_a_cluster_says_once_what_is_to_be_done(
    make_world: MakeWorld, asked: bool, expected: list[tuple[int, str]]
) -> None:
    room = Room(make_world(3, bootstrapped=False))
    room.bootstrap_asked = asked
    room.wait(100)
    assert room.said == expected
    room.knows_cluster, room.step = True, "join that one"
    room.wait(100)
    assert room.said == [*expected, (100, "join that one")]


def test_whenever_access_control_is_off_the_log_says_so(make_desk: MakeDesk) -> None:
    """Also where it is switched off while the server runs."""
    desk = make_desk(1)
    room = Room(desk.world)
    term = desk.world.node.raft.replica.term
    for command, warnings in (
        (RaiseFeatureLevel(term, 5), 1),
        (AclConfigure(), 1),
        (AclConfigure(disabled=True), 2),
        (AclConfigure("allow"), 2),
    ):
        desk.side.writes.propose(command, desk.now)
        desk.run()
        for _ in range(3):
            room.notices.turn(desk.now)
        assert len(room.said) == warnings, command
    assert all("everything is allowed" in said for _, said in room.said)


def test_unresolvable_name_is_logged_once(make_world: MakeWorld) -> None:
    room = Room(make_world(1))
    room.world.lead()
    for lost in (["s1: gone"], [], ["s1: gone"]):
        room.lost = lost
        room.wait(30)
    assert [text for _, text in room.said if "gone" in text] == ["s1: gone"] * 2
