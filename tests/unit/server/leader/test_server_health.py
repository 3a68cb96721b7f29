"""Tests which servers count as healthy, and when a dead one is removed (rule 77)."""

from pathlib import Path

import msgspec
import pytest

from coordd.messages.autopilot import Autopilot
from coordd.messages.peer import RaftMessage
from coordd.raft.events import AddServer, ChangeRequested, ReplaceVoter
from coordd.raft.timing import Timing
from coordd.server.consensus.disk_space import without_space
from coordd.server.leader.autopilot import DEAD_S, MIN_SILENCE, REPLACED_S
from tests.support.server import harness as support
from tests.support.server.builders import sid
from tests.support.server.harness import agreeing_response, member
from tests.unit.server.leader.health_harness import HealthFixture

pytestmark = pytest.mark.slow


def test_silent_server_is_not_healthy(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 3)
    fixture.run_for(5)
    report = fixture.report()
    assert (report.healthy, report.failure_tolerance, fixture.health()) == (True, 1, [True] * 3)
    assert min(server.stable_ms for server in report.servers) > 4_000
    assert {server.last_index for server in report.servers} == {fixture.node.raft.replica.log.last}
    fixture.run_for(1, fixture.peers[0])
    report = fixture.report()
    assert (report.healthy, report.failure_tolerance, fixture.health()) == (False, 0, [True, False, True])
    assert report.servers[1].stable_ms == 0
    assert report.servers[1].contact_ms >= 1_000


def test_standby_replaces_a_dead_voter_with_a_slow_heartbeat(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 3)
    replica, dead = fixture.node.raft.replica, fixture.peers[0]
    replica.settings = msgspec.structs.replace(replica.settings, heartbeat_interval=0.5)
    replica.timing = Timing(2.5, 2.5, 0.5)
    standby = msgspec.structs.replace(member(sid("s4"), voter=False), standby=True)
    fixture.node.change(ChangeRequested(AddServer(standby)), fixture.now)
    fixture.run_for(2)
    fixture.run_for(11, dead)
    assert fixture.health() == [True, False, True, True]
    assert fixture.watch.advice(fixture.now)[0].change == ReplaceVoter(dead, standby.id)


def test_server_without_space_is_unhealthy_and_replaced_by_a_standby(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It still responds and has all entries, so it is not removed."""
    fixture = HealthFixture(tmp_path, 3)
    full, standby = fixture.peers[0], msgspec.structs.replace(member(sid("s4"), voter=False), standby=True)
    fixture.node.change(ChangeRequested(AddServer(standby)), fixture.now)
    fixture.run_for(MIN_SILENCE + 10)

    def respond(message: RaftMessage) -> RaftMessage | None:
        response = agreeing_response(message)
        return without_space(response) if response is not None and message.receiver == full else response

    monkeypatch.setattr(support, "agreeing_response", respond)
    fixture.run_for(MIN_SILENCE)
    assert fixture.health() == [True, False, True, True]
    assert [advice.text for advice in fixture.watch.advice(fixture.now)] == [
        "s2 has had a full disk for 5 s: a standby takes its place after 10 s"
    ]
    fixture.run_for(6)
    assert fixture.watch.advice(fixture.now)[0].change == ReplaceVoter(full, standby.id)
    monkeypatch.undo()
    fixture.run_for(1)
    assert fixture.health() == [True] * 4


def test_leader_without_space_is_not_healthy(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 1)
    fixture.run_for(1)
    fixture.node.reserve.whole = False
    fixture.run_for(1)
    assert fixture.health() == [False]


def test_dead_voter_is_removed_after_it_was_replaced(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 3)
    dead = fixture.peers[0]
    fixture.run_for(5, dead)
    fixture.join("s4", dead)
    fixture.run_for(REPLACED_S - 20, dead)
    assert fixture.dead() is None
    fixture.run_for(20, dead)
    assert fixture.dead() == dead
    fixture.run_for(1)
    assert fixture.dead() is None


def test_standby_replaces_only_one_voter(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 5)
    first, second = fixture.peers[:2]
    standby = msgspec.structs.replace(member(sid("s6"), voter=False), standby=True)
    fixture.node.change(ChangeRequested(AddServer(standby)), fixture.now)
    fixture.run_for(5)
    fixture.run_for(5, first, second)
    fixture.node.change(ChangeRequested(ReplaceVoter(first, standby.id)), fixture.now)
    fixture.run_for(REPLACED_S + 5, first, second)
    assert [server.voter for server in fixture.report().servers] == [True, False] + [True] * 4
    assert fixture.dead() is None, "a removal would leave four of the five voters"


def test_dead_voter_without_a_replacement_is_removed_after_days(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 4)
    dead = fixture.peers[0]
    fixture.run_for(REPLACED_S * 2, dead)
    assert fixture.dead() is None
    assert fixture.dead_at(fixture.now + DEAD_S) is None, "the others have not been heard either"
    fixture.silent_since(dead, DEAD_S)
    assert fixture.dead() == dead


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
def test_dead_voter_stays_if_a_setting_or_the_quorum_forbids_removal(
    tmp_path: Path, servers: int, silent: int, settings: Autopilot
) -> None:
    fixture = HealthFixture(tmp_path, servers, settings)
    dead = fixture.peers[:silent]
    fixture.run_for(20, *dead)
    for server in dead:
        fixture.silent_since(server, DEAD_S)
    assert fixture.dead() is None


def test_voter_that_dies_as_it_joins_is_not_its_own_replacement(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path, 3)
    fixture.run_for(5)
    fixture.join("s4")
    joined = sid("s4")
    fixture.silent_since(joined, 5.0)  # its last contact was just before the change
    fixture.run_for(REPLACED_S, joined)
    assert fixture.dead() is None


def test_no_server_is_removed_for_the_time_that_the_leader_was_stalled(tmp_path: Path) -> None:
    """The leader's host and the others were suspended, and some responses had already arrived."""
    fixture = HealthFixture(tmp_path, 4)
    fixture.run_for(20)
    fixture.now += DEAD_S
    for peer in fixture.peers[:2]:
        fixture.silent_since(peer, -DEAD_S)
    fixture.watch.run_once(fixture.now)
    assert fixture.dead() is None
    fixture.run_for(REPLACED_S + 5, fixture.peers[2])
    assert fixture.dead() == fixture.peers[2]
