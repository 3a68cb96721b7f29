"""Tests of the adaptive election timeout. Leases always use its floor (rules 16, 25, 59, 61)."""

import pytest

from coordd.messages.peer import Heartbeat, HeartbeatResponse, RequestVote
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from coordd.raft.timing import Timing
from tests.support.raft.builders import SESSION, heartbeat_response, vote_granted, vote_request
from tests.support.raft.cluster import RaftCluster, sid, with_leader

FLOOR, CEILING, HEARTBEAT = 0.3, 3.0, 0.06
LEASE = RaftSettings().lease_duration


def timing() -> Timing:
    return Timing(FLOOR, CEILING, HEARTBEAT)


def trips(subject: Timing, trip: float, count: int = 16, now: float = 0.0) -> float:
    """Record heartbeat rounds that a quorum confirms after `trip` seconds. Return the time afterwards."""
    for _ in range(count):
        now += HEARTBEAT
        subject.confirmed(trip, now)
        subject.announce(now)
    return now


def writes(subject: Timing, took: float, count: int = 200, now: float = 0.0, first: int = 1) -> float:
    for sequence in range(first, first + count):
        subject.handed_over(sequence, now)
        now += took
        subject.durable(sequence, now)
    return now


# --- measurement ---


def test_timeout_is_ten_quorum_round_trips_rounded_up() -> None:
    subject = timing()
    trips(subject, 0.08)
    assert subject.election_timeout == pytest.approx(0.825)  # 0.8, rounded up to a quarter of the floor


def test_timeout_is_five_times_the_slow_writes() -> None:
    subject = timing()
    writes(subject, 0.01, 194)
    writes(subject, 0.2, 6, 10.0, 195)
    assert subject.election_timeout == pytest.approx(1.05)


@pytest.mark.parametrize(("usual", "expected"), [(0.01, FLOOR), (0.2, 1.05)])
def test_disk_stall_expires_without_writes_but_a_slow_disk_does_not(usual: float, expected: float) -> None:
    subject = timing()
    now = writes(subject, 0.7, 3, writes(subject, usual, 197), 198)
    announced = [subject.announce(now + seconds) for seconds in range(660)]
    assert (announced[240], announced[-1]) == (CEILING, pytest.approx(expected))


def test_disk_stall_of_a_follower_expires() -> None:
    cluster = RaftCluster()
    server = cluster["b"].replica
    now = writes(server.timing, 0.7, 3, writes(server.timing, 0.01, 197), 198)
    assert server.election_timeout > 1
    cluster.now = now + 600
    cluster.receive(Heartbeat(1, sid("a"), sid("b"), SESSION, 0, 1, election_timeout=0.6))
    assert server.election_timeout == pytest.approx(0.6)


@pytest.mark.parametrize("slow", [0.5, 1e9, float("inf"), float("nan")])
def test_timeout_stays_within_its_bounds(slow: float) -> None:
    subject = timing()
    trips(subject, slow)
    assert FLOOR <= subject.election_timeout <= CEILING
    subject.heard_leader(slow)
    assert FLOOR <= subject.election_timeout <= CEILING
    subject.became_leader()
    assert FLOOR <= subject.announce(0.0) <= CEILING
    subject.heard_leader(0.000_001)
    assert subject.election_timeout == FLOOR
    assert Timing(FLOOR, 0.1, HEARTBEAT).announce(0.0) == FLOOR


def test_timeout_ignores_too_few_measurements() -> None:
    subject = timing()
    trips(subject, 0.2, 3)
    writes(subject, 0.2, 19)
    assert subject.election_timeout == FLOOR


def test_timeout_ignores_rare_outliers() -> None:
    subject = timing()
    now = trips(subject, 0.001)
    trips(subject, 0.2, 3, now)
    now = writes(subject, 0.01, 198)
    writes(subject, 2.0, 2, now, 199)
    assert subject.election_timeout == FLOOR


def test_write_latency_excludes_queueing_and_counts_a_group_once() -> None:
    subject = timing()
    now = 0.0
    for first in range(1, 401, 2):
        subject.handed_over(first, now)
        subject.handed_over(first + 1, now)
        subject.handed_over(first + 2, now) if first == 399 else None
        now += 0.05
        subject.durable(first + 1, now)
    assert subject.election_timeout == FLOOR
    subject.durable(300, now)  # nothing new
    pending = timing()
    for sequence in range(1, 101):
        pending.handed_over(sequence, 0.0)
    for sequence in range(1, 101):
        pending.durable(sequence, sequence * 0.05)  # each waited for the one before
    assert pending.election_timeout == FLOOR


def test_read_rounds_do_not_displace_heartbeat_measurements() -> None:
    subject = timing()
    now = trips(subject, 0.08)
    for _ in range(1000):
        now += 0.000_01
        subject.confirmed(0.000_1, now)
    subject.announce(now)
    assert subject.election_timeout == pytest.approx(0.825)


# --- hysteresis -------------------------------------------------------------------------------------------------------


def test_timeout_rises_at_once_and_falls_after_a_delay() -> None:
    subject = timing()
    now = trips(subject, 0.08)
    end = trips(subject, 0.001, int(29 / HEARTBEAT), now)
    assert subject.election_timeout == pytest.approx(0.825)
    end = trips(subject, 0.001, int(3 / HEARTBEAT), end)
    assert subject.election_timeout == FLOOR
    trips(subject, 0.08, 6, end)
    assert subject.election_timeout == pytest.approx(0.825)


def test_timeout_falls_only_to_the_recent_maximum() -> None:
    subject = timing()
    now = trips(subject, 0.2)
    now = trips(subject, 0.001, int(20 / HEARTBEAT), now)
    now = trips(subject, 0.05, int(1 / HEARTBEAT), now)
    now = trips(subject, 0.001, int(11 / HEARTBEAT), now)
    assert subject.election_timeout == pytest.approx(0.525)


def test_new_leader_continues_from_the_timeout_that_it_received() -> None:
    subject = timing()
    subject.heard_leader(1.5)
    subject.became_leader()
    assert subject.announce(1.0) == 1.5
    now = trips(subject, 0.001, int(29 / HEARTBEAT), 1.0)
    assert subject.election_timeout == 1.5
    trips(subject, 0.001, int(3 / HEARTBEAT), now)
    assert subject.election_timeout == FLOOR


# --- in the core ------------------------------------------------------------------------------------------------------


def slow_network(cluster: RaftCluster, trip: float, rounds: int = 40) -> None:
    """Run heartbeat rounds whose responses take `trip` seconds."""
    leader = cluster["a"]
    in_flight: list[tuple[float, HeartbeatResponse]] = []
    for _ in range(rounds):
        cluster.advance(HEARTBEAT)
        while in_flight and in_flight[0][0] <= cluster.now:
            cluster.receive(in_flight.pop(0)[1])
        cluster.tick("a")
        cluster.deliver(Heartbeat)
        in_flight += [(cluster.now + trip, answer) for answer in cluster.sent(HeartbeatResponse)]
        cluster.network.clear()
    assert leader.role is Role.LEADER


def answers_pre_vote_after(cluster: RaftCluster, seconds: float) -> bool:
    cluster.advance(seconds)
    cluster.network.clear()
    cluster.receive_and_persist(vote_request(2, "c", "b", pre=True))
    return bool(cluster.pending(sender="b"))


def test_leader_sends_its_timeout_and_all_followers_use_it() -> None:
    cluster, leader = with_leader()
    slow_network(cluster, 0.15)
    assert leader.replica.election_timeout == pytest.approx(1.8)  # answers are seen at the next heartbeat
    for name in "bc":
        r = cluster[name].replica
        assert r.election_timeout == pytest.approx(1.8)
        assert r.leader_contact + 1.8 <= r.election_due < r.leader_contact + 3.6


def test_rule_25_stickiness_lasts_for_the_current_timeout_and_at_least_the_floor() -> None:
    cluster = RaftCluster()
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 1, election_timeout=1.2))
    assert [answers_pre_vote_after(cluster, seconds) for seconds in (0.5, 0.6, 0.2)] == [False, False, True]
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 2, election_timeout=0.01))
    assert not answers_pre_vote_after(cluster, FLOOR - 0.01)


def test_rule_16_25_slow_local_disk_extends_the_timeout_but_not_stickiness() -> None:
    """Peers don't know that this server's disk is slow. If it ignored candidates for longer, it could block their
    election."""
    cluster = RaftCluster()
    server = cluster["b"].replica
    now = writes(server.timing, 0.2)
    assert server.election_timeout == pytest.approx(1.05)
    cluster.now = max(cluster.now, now)
    cluster.receive(Heartbeat(1, sid("a"), sid("b"), SESSION, 0, 1, election_timeout=0.6))
    assert server.election_due >= cluster.now + 1.05
    assert [answers_pre_vote_after(cluster, seconds) for seconds in (0.59, 0.02)] == [False, True]


def test_rule_59_longer_timeout_does_not_extend_the_lease() -> None:
    """After a restart, a follower honours a lease only for its configured floor."""
    cluster, leader = with_leader()
    slow_network(cluster, 0.15)
    cluster.heartbeat("a")
    sent = cluster.now
    for peer in "bc":
        cluster.receive(heartbeat_response(cluster, "a", peer, leader.leading.round, promise=1.8))
    assert leader.leading.lease_until == pytest.approx(sent + LEASE)


@pytest.mark.parametrize(("promise", "share"), [(0.15, 0.5), (0.0, 0.0), (9.0, 1.0)])
def test_rule_59_lease_is_bounded_by_the_followers_grants(promise: float, share: float) -> None:
    """Settings differ between servers during a rolling change."""
    cluster, leader = with_leader()
    cluster.heartbeat("a")
    cluster.receive(heartbeat_response(cluster, "a", "b", leader.leading.round, promise=promise))
    assert leader.leading.lease_until == pytest.approx(cluster.now + LEASE * share)


def test_rule_59_follower_grants_only_a_share_of_its_own_floor() -> None:
    """After a restart, the follower honours a lease only for its own minimum election timeout (rule 61), so it must
    promise no more."""
    cluster = RaftCluster()
    cluster.receive(Heartbeat(1, sid("a"), sid("b"), SESSION, 0, 1, election_timeout=1.2))
    (answer,) = cluster.sent(HeartbeatResponse)
    assert answer.promise == cluster.settings.promise == pytest.approx(0.6 * FLOOR)
    assert cluster["b"].replica.election_timeout == pytest.approx(1.2)


def test_check_quorum_uses_the_adapted_timeout() -> None:
    cluster, leader = with_leader()
    slow_network(cluster, 0.15)
    cluster.network.clear()
    began = cluster.now
    while leader.role is Role.LEADER:
        cluster.heartbeat("a")
    assert 1.8 - 4 * HEARTBEAT < cluster.now - began < 1.8 + 2 * HEARTBEAT


def test_late_vote_extends_the_timeout_until_a_leader_is_heard() -> None:
    """Otherwise no election could succeed where a round trip takes longer than the floor."""
    cluster = RaftCluster()
    candidate = cluster.make_candidate("b")
    began = cluster.now
    cluster.now = candidate.replica.election_due
    cluster.tick("b")
    assert (candidate.role, candidate.replica.election_timeout) == (Role.PRE_CANDIDATE, FLOOR)
    cluster.receive(vote_granted(candidate.replica.term, "a", "b"))
    took = cluster.now - began
    assert 1.5 * took <= candidate.replica.election_timeout <= 1.5 * took + FLOOR / 4 + 1e-9
    cluster.receive(Heartbeat(candidate.replica.term, sid("a"), sid("b"), SESSION, 0, 1))
    assert candidate.replica.election_timeout == FLOOR


def test_vote_for_a_request_of_an_earlier_boot_is_not_measured() -> None:
    cluster = RaftCluster()
    candidate = cluster.make_candidate("b")
    term = candidate.replica.term
    cluster.persist("b")
    cluster.restart("b")
    candidate = cluster["b"]
    cluster.campaign("b")
    assert (candidate.role, candidate.replica.vote) == (Role.PRE_CANDIDATE, candidate.id)
    cluster.receive(vote_granted(term, "a", "b"))
    assert candidate.replica.election_timeout == FLOOR


def test_cluster_with_a_round_trip_above_the_floor_keeps_a_leader() -> None:
    cluster = RaftCluster()
    delayed: list[tuple[float, object]] = []
    leaders: list[str] = []
    trip = 0.5
    end = cluster.now + 60.0
    while cluster.now < end:
        cluster.advance(0.01)
        for server in cluster.servers.values():
            cluster.persist(str(server.id))
            if server.deadline <= cluster.now:
                cluster.tick(str(server.id))
        delayed += [(cluster.now + trip / 2, message) for message in cluster.network]
        cluster.network.clear()
        while delayed and delayed[0][0] <= cluster.now:
            cluster.receive(delayed.pop(0)[1])
        leaders += [str(s.id) for s in cluster.servers.values() if s.role is Role.LEADER][:1]
    assert len(leaders) > 4000
    assert len(set(leaders[-4000:])) == 1
    assert {server.replica.election_timeout for server in cluster.servers.values()} == {CEILING}
    assert not [m for m in cluster.network if isinstance(m, RequestVote)]
