"""Tests that a lagging server does not count, and when the leader changes a server's status."""

from pathlib import Path

import msgspec
import pytest

from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.client import ClusterHealth, HealthRequest, Servers, ServersRequest
from coordd.messages.command import KvPut
from coordd.messages.peer import AppendEntries, HeartbeatResponse, RaftMessage
from coordd.messages.server_health import CURRENT_S, DEGRADED_S, FAILED_S, MAX_TRAILING_BYTES, RECOVERED_S, Problem
from coordd.server.health_port import find_obstacle
from tests.support.server import harness as support
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness, agreeing_response, receive_hellos

pytestmark = pytest.mark.slow


@pytest.fixture
def leader(tmp_path: Path) -> RequestHarness:
    server = RequestHarness(tmp_path, servers=3)
    server.become_leader()
    receive_hellos(server)
    server.advance(0.2)
    return server


def statuses(server: RequestHarness) -> list[str]:
    return [member.status for member in expect(Servers, server.request(ServersRequest())).servers]


def health_of_s2(server: RequestHarness) -> tuple[str, int]:
    """Return its problem, and the cluster's failure tolerance."""
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert health.servers[1].healthy is not bool(health.servers[1].problem)
    return health.servers[1].problem, health.failure_tolerance


def stall_s2(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make s2 answer heartbeats, but acknowledge no entries."""

    def respond(message: RaftMessage) -> RaftMessage | None:
        is_dropped = isinstance(message, AppendEntries) and message.receiver == server.peers[0]
        return None if is_dropped else agreeing_response(message)

    monkeypatch.setattr(support, "agreeing_response", respond)


def test_server_that_receives_a_snapshot_does_not_count(leader: RequestHarness) -> None:
    assert health_of_s2(leader) == ("", 1)
    assert leader.node.raft.replica.leading is not None
    leader.node.raft.replica.leading.peers[leader.peers[0]].await_snapshot()
    assert health_of_s2(leader) == (Problem.SNAPSHOT, 0)


def test_server_that_lacks_a_few_large_entries_does_not_count(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    stall_s2(leader, monkeypatch)
    leader.write_all(*(KvPut("k", bytes(MAX_TRAILING_BYTES // 20)) for _ in range(21)))
    assert health_of_s2(leader) == ("", 1)
    leader.advance(0.5)
    assert health_of_s2(leader) == (Problem.LAGGING, 0)


def test_entries_in_flight_are_not_lag(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    leader.write_all(SetAutopilot(Autopilot(max_trailing_logs=5)))
    stall_s2(leader, monkeypatch)
    leader.write_all(*(KvPut("k", b"") for _ in range(10)))
    leader.advance(0.15)
    assert health_of_s2(leader) == ("", 1)
    leader.advance(0.35)
    assert health_of_s2(leader) == (Problem.LAGGING, 0)


def test_server_without_a_state_does_not_count(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def respond(message: RaftMessage) -> RaftMessage | None:
        response = agreeing_response(message)
        if isinstance(response, HeartbeatResponse) and response.sender == leader.peers[0]:
            return msgspec.structs.replace(response, stateless=True)
        return response

    monkeypatch.setattr(support, "agreeing_response", respond)
    leader.advance(0.5)
    assert health_of_s2(leader) == (Problem.RESYNCING, 0)


def test_lag_counts_after_seconds_and_is_published_if_it_lasts(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    stall_s2(leader, monkeypatch)
    leader.write_all(KvPut("k", b""))
    leader.advance(CURRENT_S - 1)
    assert health_of_s2(leader) == ("", 1)
    leader.advance(2)
    assert (health_of_s2(leader), statuses(leader)) == ((Problem.LAGGING, 0), ["passing"] * 3)
    leader.advance(DEGRADED_S)
    assert statuses(leader) == ["passing", "warning", "passing"]


def test_short_silences_write_nothing(leader: RequestHarness) -> None:
    for _ in range(3):
        leader.links.unreachable = {leader.peers[0]}
        leader.advance(FAILED_S - 1)
        leader.links.unreachable = set()
        leader.advance(0.3)
    assert (statuses(leader), expect(Servers, leader.request(ServersRequest())).status_index) == (["passing"] * 3, 0)


def test_failure_outlasts_the_leader_and_ends_with_stable_health(leader: RequestHarness) -> None:
    failed = ["passing", "critical", "passing"]
    leader.links.unreachable = {leader.peers[0]}
    leader.advance(FAILED_S + 0.5)
    assert statuses(leader) == failed
    leader.depose()
    leader.advance(0.1)
    assert statuses(leader) == failed
    leader.become_leader()
    assert health_of_s2(leader) == (Problem.SILENT, 0)
    for _ in range(10):
        leader.advance(0.3)
        assert statuses(leader) == failed
    leader.links.unreachable = set()
    leader.advance(RECOVERED_S / 2)
    assert statuses(leader) == failed
    leader.advance(RECOVERED_S)
    assert statuses(leader) == ["passing"] * 3


def test_failed_server_that_answers_again_is_not_critical_while_it_lags(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.links.unreachable = {leader.peers[0]}
    stall_s2(leader, monkeypatch)
    leader.write_all(KvPut("k", b""))
    leader.advance(FAILED_S + 0.5)
    assert statuses(leader)[1] == "critical"
    leader.links.unreachable = set()
    leader.advance(RECOVERED_S)
    assert statuses(leader)[1] == "warning"


def test_server_with_a_full_disk_is_not_ready(leader: RequestHarness) -> None:
    assert find_obstacle(leader.node, leader.now) == ""
    leader.node.reserve.whole = False
    assert find_obstacle(leader.node, leader.now) == Problem.DISK_FULL
