"""A follower acknowledges agents' heartbeats only while the leader echoes its responses."""

import pytest

from coordd.messages.client import AgentBeat, Error, HeartbeatAck
from coordd.messages.command import Register
from coordd.messages.peer import Heartbeat
from coordd.server.leader import heartbeats
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness

STEP_S, TIMEOUT_S, BATCH_S = 0.06, 5.0, 0.1


class Leader:
    """Sends heartbeats to the server, and echoes the responses that were sent `round_trip` seconds
    earlier and before `deaf_from`."""

    def __init__(self, server: RequestHarness, round_trip: float = 0.0, term: int = 5) -> None:
        self.server, self.round_trip, self.term = server, round_trip, term
        self.deaf_from = float("inf")
        self.answered_at: list[float] = []

    def run(self, seconds: float) -> None:
        server = self.server
        for _ in range(round(seconds / STEP_S)):
            server.now += STEP_S
            heard = sum(at <= min(server.now - self.round_trip, self.deaf_from) for at in self.answered_at)
            self.answered_at.append(server.now)
            heartbeat = Heartbeat(
                self.term,
                server.peers[0],
                server.me,
                session=1,
                commit=0,
                round=len(self.answered_at),
                heard=heard,
                election_timeout=10 * self.round_trip,
                heard_in=server.node.raft.replica.boot,
            )
            server.node.receive(heartbeat, server.now)


@pytest.fixture
def follower(server: RequestHarness) -> RequestHarness:
    server.write(Register("n1", "10.1.1.1"))
    return server


def test_follower_that_hears_the_leader_but_is_not_heard_rejects_heartbeats(follower: RequestHarness) -> None:
    leader = Leader(follower)
    leader.run(0.3)
    leader.deaf_from = follower.now
    leader.run(0.9)
    assert expect(HeartbeatAck, follower.request(AgentBeat("n1"))).interval_ms == 1_000
    leader.run(0.2)
    assert expect(Error, follower.request(AgentBeat("n1"))).code == "no-leader"
    leader.deaf_from = float("inf")
    leader.run(STEP_S)
    expect(HeartbeatAck, follower.request(AgentBeat("n1")))


@pytest.mark.parametrize("round_trip", [0.0, 0.1, 0.5, 1.2])
def test_long_round_trips_fail_no_heartbeat(follower: RequestHarness, round_trip: float) -> None:
    leader = Leader(follower, round_trip)
    leader.run(round_trip + 0.2)
    for _ in range(50):
        leader.run(STEP_S)
        expect(HeartbeatAck, follower.request(AgentBeat("n1")))


@pytest.mark.parametrize("interval_ms", [1_000, 1_666])
@pytest.mark.parametrize("round_trip", [0.0, 0.3])
def test_agent_is_rejected_in_time_to_reach_another_server(
    follower: RequestHarness, monkeypatch: pytest.MonkeyPatch, interval_ms: int, round_trip: float
) -> None:
    """In the worst case, the fault loses a heartbeat that was acknowledged one batch earlier."""
    leader = Leader(follower, round_trip)
    leader.run(1.0)
    leader.deaf_from = follower.now
    delivered_at = follower.now - BATCH_S - interval_ms / 1000
    monkeypatch.setattr(follower.duties, "_adapt_to_fleet", lambda *_: None)
    follower.duties.heartbeat_interval_ms = interval_ms
    while isinstance(reply := follower.request(AgentBeat("n1")), HeartbeatAck):
        assert follower.now + reply.interval_ms / 1000 < delivered_at + TIMEOUT_S - 0.5
        leader.run(STEP_S)


def test_only_a_follower_with_an_echo_of_the_current_leader_reaches_it(follower: RequestHarness) -> None:
    node = follower.node
    assert node.leading
    assert not node.reaches_leader(follower.now)
    Leader(follower).run(0.2)
    assert node.reaches_leader(follower.now)
    assert not node.reaches_leader(follower.now + 1.0)
    successor = Leader(follower, term=6)
    successor.run(STEP_S)
    assert not node.reaches_leader(follower.now)
    successor.run(STEP_S)
    assert node.reaches_leader(follower.now)


def test_heartbeat_that_does_not_fit_the_batch_is_rejected(
    follower: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    Leader(follower).run(0.2)
    monkeypatch.setattr(heartbeats, "_MAX_NODES", 0)
    assert expect(Error, follower.request(AgentBeat("n1"))).code == "busy"
