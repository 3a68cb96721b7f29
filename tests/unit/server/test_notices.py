"""Tests the warnings that a server logs for operators, and how often it repeats them."""

from dataclasses import replace
from typing import Any, cast

import pytest

from coordd.messages.acl import AclConfigure
from coordd.messages.command import KvPut
from coordd.raft.events import Bootstrapped
from coordd.server.notices import Notices
from coordd.server.peers.foreign_clusters import Sighting
from coordd.types import Configuration, ServerId
from tests.support.server.harness import MakeNode, MakeServer, NodeHarness, member


class NoticesFixture:
    """`Notices` on a real node, with this object as its links, log and bootstrap driver."""

    def __init__(self, harness: NodeHarness) -> None:
        self.harness = harness
        self.knows_cluster = False
        self.refusal = ""
        self.step = "bootstrap one"
        self.lost: list[str] = []
        self.up: set[ServerId] = set()
        self.warnings: list[tuple[float, str]] = []
        self.start = harness.now
        self.cluster_id = "c1"
        self.deps = replace(harness.deps, links=cast(Any, self), log=cast(Any, self))
        self.notices = Notices(harness.node, self.deps, cast(Any, self), cast(Any, self))

    def next_step(self) -> str:
        return self.step

    def lost_names(self) -> list[str]:
        return self.lost

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(self.up.intersection(servers))

    def warning(self, event: str, **fields: Any) -> None:
        self.warnings.append((round(self.harness.now - self.start), event))

    error = warning

    def wait(self, seconds: int) -> None:
        for _ in range(seconds * 10):
            self.harness.now += 0.1
            self.notices.run_once(self.harness.now)


def test_leaderless_server_periodically_logs_unreachable_servers(make_node: MakeNode) -> None:
    fixture = NoticesFixture(make_node(3))
    fixture.wait(70)
    assert fixture.warnings == [(5, "no leader, can't reach s2, s3"), (65, "no leader, can't reach s2, s3")]
    fixture.up = {fixture.harness.peers[0]}
    fixture.wait(60)
    assert fixture.warnings[2:] == [(125, "no leader, can't reach s3")]


def test_election_alone_logs_no_notice(make_node: MakeNode) -> None:
    fixture = NoticesFixture(make_node(3))
    for _ in range(10):
        fixture.wait(4)
        fixture.harness.receive_heartbeats(1, 1)
        fixture.notices.run_once(fixture.harness.now)
    assert fixture.warnings == []


@pytest.mark.parametrize(("requested", "expected"), [(False, [(3, "bootstrap one")]), (True, [])])
def test_server_without_a_cluster_logs_the_next_step_once(
    make_node: MakeNode, requested: bool, expected: list[tuple[int, str]]
) -> None:
    harness = make_node(3, bootstrapped=False)
    harness.reconfigure(bootstrap=requested)
    fixture = NoticesFixture(harness)
    fixture.wait(100)
    assert fixture.warnings == expected
    fixture.knows_cluster, fixture.step = True, "join that one"
    fixture.wait(100)
    assert fixture.warnings == [*expected, (100, "join that one")]


def test_wait_for_the_bootstrap_does_not_count_as_time_without_a_leader(make_node: MakeNode) -> None:
    harness = make_node(3, bootstrapped=False)
    fixture = NoticesFixture(harness)
    fixture.wait(100)
    members = tuple(map(member, (harness.deps.me, *harness.peers)))
    harness.node.bootstrap(Bootstrapped(Configuration("c1", "test", members), False), harness.now)
    fixture.wait(10)
    assert [at for at, text in fixture.warnings if "no leader" in text] == [105]


def test_disabled_access_control_is_logged(make_server: MakeServer) -> None:
    """Disabling access control at run time is logged too."""
    server = make_server(1)
    fixture = NoticesFixture(server)
    for command, count in (
        (KvPut("a", b""), 1),
        (AclConfigure(), 1),
        (AclConfigure(disabled=True), 2),
        (AclConfigure("allow"), 2),
    ):
        server.clients.writes.propose(command, server.now)
        server.run()
        for _ in range(3):
            fixture.notices.run_once(server.now)
        assert len(fixture.warnings) == count, command
    assert all("everything is allowed" in event for _, event in fixture.warnings)


def test_other_cluster_is_logged_once_and_counted_until_it_is_silent(make_node: MakeNode) -> None:
    fixture = NoticesFixture(make_node(1, lead=True))
    fixture.deps.foreign_clusters.record("c1", "c2", Sighting("s9", 7, fixture.harness.now))
    fixture.wait(30)
    assert fixture.harness.metrics.foreign_clusters == 1
    fixture.wait(40)
    assert fixture.harness.metrics.foreign_clusters == 0
    assert sum("s9 belongs to c2" in text for _, text in fixture.warnings) == 1


def test_unresolvable_name_is_logged_once(make_node: MakeNode) -> None:
    fixture = NoticesFixture(make_node(1))
    fixture.harness.become_leader()
    for lost in (["s1: gone"], [], ["s1: gone"]):
        fixture.lost = lost
        fixture.wait(30)
    assert [text for _, text in fixture.warnings if "gone" in text] == ["s1: gone"] * 2
