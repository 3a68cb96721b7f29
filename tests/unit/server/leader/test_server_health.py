"""Which servers are healthy, and when a dead one is taken out (rule 77)."""

from pathlib import Path

import msgspec
import pytest

from coordd.messages.autopilot import Autopilot
from coordd.messages.peer import RaftMessage
from coordd.raft.events import AddServer, ChangeRequested, ReplaceVoter
from coordd.server.consensus.disk_space import without_space
from coordd.server.leader.autopilot import DEAD_SECONDS, MIN_SILENCE, REPLACED_SECONDS
from tests.unit.server import support
from tests.unit.server.builders import sid
from tests.unit.server.leader.health_harness import Cluster
from tests.unit.server.support import agreeing_response, member


def test_a_silent_server_is_not_healthy(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    cluster.advance(5)
    report = cluster.watch.report(cluster.harness.now)
    assert (report.healthy, report.failure_tolerance, cluster.health()) == (True, 1, [True] * 3)
    assert min(one.stable_ms for one in report.servers) > 4_000
    assert {one.last_index for one in report.servers} == {cluster.harness.node.raft.replica.log.last}
    cluster.advance(1, cluster.harness.peers[0])
    report = cluster.watch.report(cluster.harness.now)
    assert (report.healthy, report.failure_tolerance, cluster.health()) == (False, 0, [True, False, True])
    assert report.servers[1].stable_ms == 0
    assert report.servers[1].contact_ms >= 1_000


def test_a_server_without_space_is_not_healthy_and_a_standby_takes_its_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It answers, and has all entries so far. It is not removed for that."""
    cluster = Cluster(tmp_path, 3)
    full, standby = cluster.harness.peers[0], msgspec.structs.replace(member(sid("s4"), voter=False), standby=True)
    cluster.harness.node.change(ChangeRequested(AddServer(standby)), cluster.harness.now)
    cluster.advance(MIN_SILENCE + 10)

    def answer(message: RaftMessage) -> RaftMessage | None:
        found = agreeing_response(message)
        return without_space(found) if found is not None and message.receiver == full else found

    monkeypatch.setattr(support, "agreeing_response", answer)
    cluster.advance(MIN_SILENCE)
    assert cluster.health() == [True, False, True, True]
    assert [one.text for one in cluster.watch.advice(cluster.harness.now)] == [
        "s2 has had a full disk for 5 s: a standby takes its place after 10 s"
    ]
    cluster.advance(6)
    assert cluster.watch.advice(cluster.harness.now)[0].change == ReplaceVoter(full, standby.id)
    monkeypatch.undo()
    cluster.advance(1)
    assert cluster.health() == [True] * 4


def test_a_leader_without_space_is_not_healthy(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    cluster.advance(1)
    cluster.harness.node.reserve.whole = False
    cluster.advance(1)
    assert cluster.health() == [False]


def test_a_dead_voter_is_taken_out_once_it_was_replaced(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    dead = cluster.harness.peers[0]
    cluster.advance(5, dead)
    cluster.join("s4", dead)
    cluster.advance(REPLACED_SECONDS - 20, dead)
    assert cluster.dead() is None
    cluster.advance(20, dead)
    assert cluster.dead() == dead
    cluster.advance(1)
    assert cluster.dead() is None


def test_standby_replaces_only_one_voter(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 5)
    first, second = cluster.harness.peers[:2]
    standby = msgspec.structs.replace(member(sid("s6"), voter=False), standby=True)
    cluster.harness.node.change(ChangeRequested(AddServer(standby)), cluster.harness.now)
    cluster.advance(5)
    cluster.advance(5, first, second)
    cluster.harness.node.change(ChangeRequested(ReplaceVoter(first, standby.id)), cluster.harness.now)
    cluster.advance(REPLACED_SECONDS + 5, first, second)
    assert [one.voter for one in cluster.watch.report(cluster.harness.now).servers] == [
        True,
        False,
        True,
        True,
        True,
        True,
    ]
    assert cluster.dead() is None, "five voters are wanted, so four are no reason to remove one"


def test_without_a_replacement_it_takes_days(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 4)
    dead = cluster.harness.peers[0]
    cluster.advance(REPLACED_SECONDS * 2, dead)
    assert cluster.dead() is None
    assert cluster.dead_at(cluster.harness.now + DEAD_SECONDS) is None, "the others have not been heard either"
    cluster.silent_since(dead, DEAD_SECONDS)
    assert cluster.dead() == dead


@pytest.mark.parametrize(
    ("servers", "silent", "settings"),
    [
        (4, 1, Autopilot(cleanup_dead_servers=False)),
        (3, 1, Autopilot()),
        (4, 1, Autopilot(min_quorum=4)),
        (4, 1, Autopilot(stabilization_ms=3_600_000)),
        (5, 2, Autopilot(min_quorum=4)),
    ],
)
def test_and_else_it_stays(tmp_path: Path, servers: int, silent: int, settings: Autopilot) -> None:
    cluster = Cluster(tmp_path, servers, settings)
    dead = cluster.harness.peers[:silent]
    cluster.advance(20, *dead)
    for one in dead:
        cluster.silent_since(one, DEAD_SECONDS)
    assert cluster.dead() is None


def test_a_voter_that_dies_as_it_joins_is_not_its_own_replacement(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    cluster.advance(5)
    cluster.join("s4")
    joined = sid("s4")
    cluster.silent_since(joined, 5.0)  # it was heard last just before the change was seen
    cluster.advance(REPLACED_SECONDS, joined)
    assert cluster.dead() is None


def test_no_server_is_removed_for_the_time_that_the_leader_was_stalled(tmp_path: Path) -> None:
    """Its host was suspended, and the others with it. Answers of some were already here."""
    cluster = Cluster(tmp_path, 4)
    cluster.advance(20)
    cluster.harness.now += DEAD_SECONDS
    for peer in cluster.harness.peers[:2]:
        cluster.silent_since(peer, -DEAD_SECONDS)
    cluster.watch.turn(cluster.harness.now)
    assert cluster.dead() is None
    cluster.advance(REPLACED_SECONDS + 5, cluster.harness.peers[2])
    assert cluster.dead() == cluster.harness.peers[2]
