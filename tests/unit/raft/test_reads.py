"""Tests of linearizable reads (rules 54-62): ReadIndex, follower reads and the leader lease."""

import pytest

from coordd.messages.peer import Heartbeat, ReadIndexRequest, ReadIndexResponse
from coordd.raft import events
from coordd.raft.settings import RaftSettings
from tests.support.raft.builders import ack, confirm_round, heartbeat_response, vote_request
from tests.support.raft.cluster import RaftCluster, T, establish_leader, sid, with_leader

LEASE = RaftSettings().lease_duration


# --- ReadIndex (rules 54 - 57) ----------------------------------------------------------------------------------------


def test_rule_54_read_starts_a_round_and_waits_for_a_quorum() -> None:
    cluster, leader = with_leader("abcde")
    before = leader.leading.round
    cluster.read("a", 1)
    assert leader.leading.round == before + 1
    assert [m.round for m in cluster.sent(Heartbeat)] == [before + 1] * 4
    confirm_round(cluster, "b")
    assert leader.reads == {}
    confirm_round(cluster, "c")
    assert leader.reads == {1: 1}


def test_rule_54_read_index_is_the_commit_index_at_acceptance() -> None:
    cluster, leader = with_leader()
    cluster.propose("a", "x")
    cluster.read("a", 1)
    cluster.settle()
    assert leader.replica.log.commit == 2
    assert leader.reads == {1: 1}
    cluster.read("a", 2)
    cluster.settle()
    assert leader.reads == {1: 1, 2: 2}


def test_rule_54_later_commit_does_not_move_the_read_index() -> None:
    cluster, leader = with_leader("abcde")
    cluster.read("a", 1)
    cluster.propose("a", "x")
    cluster.persist("a")
    ack(cluster, "bc", 2)
    assert leader.replica.log.commit == 2
    confirm_round(cluster, "bc")
    assert leader.reads == {1: 1}


def test_rule_54_responses_to_an_earlier_round_do_not_count() -> None:
    cluster, leader = with_leader()
    cluster.heartbeat("a")
    earlier = leader.leading.round
    cluster.read("a", 1)
    confirm_round(cluster, "bc", earlier)
    assert leader.reads == {}
    confirm_round(cluster, "b")
    assert leader.reads == {1: 1}


def test_rule_54_read_waits_for_the_first_commit_of_the_term() -> None:
    """As in etcd#7331, a new leader may not know yet what is committed."""
    cluster = RaftCluster(
        logs={name: [1, 1] for name in "abc"}, terms=dict.fromkeys("abc", 1), commits=dict.fromkeys("abc", 2)
    )
    leader = cluster.make_leader("a")
    cluster.persist("a")
    assert leader.replica.log.commit == 2
    cluster.read("a", 1)
    for _ in range(2):
        cluster.heartbeat("a")
        confirm_round(cluster, "bc")
    assert leader.reads == {}
    cluster.read("a", 2)
    ack(cluster, "b", 3)
    assert leader.reads == {}, "an earlier round proves nothing"
    confirm_round(cluster, "b")
    assert leader.reads == {1: 3, 2: 3}


def test_rule_55_response_for_an_earlier_read_does_not_confirm_a_later_one() -> None:
    """As etcd#20418 shows, responses must be matched by the leader's round, not by the read's ID."""
    cluster, leader = with_leader()
    cluster.read("a", 1)
    first = leader.leading.round
    late = heartbeat_response(cluster, "a", "c", first)
    confirm_round(cluster, "b")
    assert leader.reads.pop(1) == 1
    cluster.propose("a", "x")
    cluster.persist("a")
    ack(cluster, "b", 2)
    cluster.read("a", 1)
    cluster.receive(late)
    confirm_round(cluster, "b", first)
    assert leader.reads == {}, "a reused read ID needs its own round"
    confirm_round(cluster, "b")
    assert leader.reads == {1: 2}


def test_rule_55_round_numbers_increase_within_a_term() -> None:
    cluster, _ = with_leader()
    seen: list[int] = []
    for n in range(5):
        cluster.read("a", n)
        cluster.heartbeat("a")
        seen += [m.round for m in cluster.sent(Heartbeat, receiver="b")]
        cluster.settle()
    assert seen == sorted(set(seen))


def test_rule_56_round_confirms_only_reads_accepted_before_it() -> None:
    cluster, leader = with_leader()
    cluster.read("a", 1)
    sent = len(cluster.sent(Heartbeat))
    for n in (2, 3, 4):
        cluster.read("a", n)
    assert len(cluster.sent(Heartbeat)) == sent, "they wait for the round under way, then share one"
    first = leader.leading.round
    confirm_round(cluster, "b", first)
    assert leader.reads == {1: 1}
    assert leader.leading.round == first + 1
    confirm_round(cluster, "c", first)
    assert leader.reads == {1: 1}
    confirm_round(cluster, "c", first + 1)
    assert leader.reads == {1: 1, 2: 1, 3: 1, 4: 1}


def test_rule_56_periodic_heartbeat_confirms_waiting_reads() -> None:
    cluster, leader = with_leader()
    cluster.read("a", 1)
    cluster.read("a", 2)
    cluster.heartbeat("a")
    confirm_round(cluster, "b")
    assert leader.reads == {1: 1, 2: 1}


def test_rule_57_reads_fail_when_the_leader_steps_down() -> None:
    cluster, leader = with_leader()
    cluster.read("a", 1)
    cluster.receive(vote_request(9, "b", "a", (9, 9), transfer=True))
    assert leader.reads == {1: None}
    cluster.elect("a")
    confirm_round(cluster, "b", 99)
    assert leader.reads == {1: None}


def test_rule_57_reads_fail_when_the_leader_loses_its_quorum() -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    cluster.read("a", 1)
    cluster.run(2 * T)
    assert leader.reads == {1: None}


def test_pending_reads_are_bounded() -> None:
    cluster, leader = with_leader(settings=RaftSettings(max_reads=2))
    for n in (1, 2, 3):
        cluster.read("a", n)
    assert leader.reads == {3: None}
    cluster.settle()
    assert leader.reads == {1: 1, 2: 1, 3: None}
    cluster.isolate("b")
    for n in (1, 2, 3):
        cluster.read("b", n)
    assert cluster["b"].reads == {3: None}


def test_read_rounds_do_not_postpone_the_transfer_timeout() -> None:
    cluster, leader = with_leader()
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.step("a", events.TransferRequested(sid("c")))
    for n in range(30):
        cluster.advance(T / 20)
        cluster.read("a", n)
        cluster.settle()
        if leader.deadline <= cluster.now:
            cluster.tick("a")
    assert leader.leading.transfer is None


def test_rule_99_no_round_starts_while_the_disk_is_stalled() -> None:
    cluster, leader = with_leader()
    cluster.advance(RaftSettings().heartbeat_interval)
    cluster.tick("a", stalled=True)
    cluster.read("a", 1)
    assert cluster.network == []
    cluster.advance(RaftSettings().heartbeat_interval)
    cluster.tick("a")
    cluster.settle()
    assert leader.reads == {1: 1}


# --- reads from followers (rule 62) -----------------------------------------------------------------------------------


@pytest.mark.parametrize("reader", ["b", "d"])
def test_rule_62_follower_and_learner_request_a_read_index(reader: str) -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.read(reader, 7)
    (message,) = cluster.sent(ReadIndexRequest)
    assert (message.sender, message.receiver, message.term) == (reader, "a", leader.replica.term)
    cluster.deliver(ReadIndexRequest)
    assert cluster.sent(ReadIndexResponse) == []
    cluster.settle()
    assert cluster[reader].reads == {7: 1}
    assert leader.reads == {}


def test_rule_62_read_without_a_leader_must_be_retried() -> None:
    cluster = RaftCluster()
    cluster.read("b", 1)
    assert cluster["b"].reads == {1: None}


def test_rule_62_non_leader_refuses_a_read_index_request() -> None:
    cluster, _ = with_leader()
    cluster.receive(ReadIndexRequest(1, sid("b"), sid("c"), 5))
    assert [(m.receiver, m.request, m.index) for m in cluster.sent(ReadIndexResponse)] == [("b", 5, None)]


def test_rule_62_lost_read_index_request_fails_after_an_election_timeout() -> None:
    cluster, _ = with_leader()
    cluster.read("b", 1)
    cluster.drop(ReadIndexRequest)
    cluster.advance(T / 2)
    cluster.read("b", 2)
    cluster.drop(ReadIndexRequest)
    assert cluster["b"].deadline <= cluster.now + T / 2 + 1e-9
    cluster.heartbeat_round("a")
    cluster.advance(T / 2 - RaftSettings().heartbeat_interval)
    cluster.tick("b")
    assert cluster["b"].reads == {1: None}
    cluster.advance(T / 2)
    cluster.tick("b")
    assert cluster["b"].reads == {1: None, 2: None}


def test_rule_57_forwarded_reads_fail_when_the_leader_changes() -> None:
    cluster, _ = with_leader()
    cluster.read("b", 1)
    cluster.drop()
    cluster.elect("c")
    assert cluster["b"].reads == {1: None}


def test_unsolicited_read_index_response_is_ignored() -> None:
    cluster, _ = with_leader()
    cluster.receive(ReadIndexResponse(1, sid("a"), sid("b"), 5, 1))
    assert cluster["b"].reads == {}


# --- the lease (rules 58 - 61) ----------------------------------------------------------------------------------------


def test_rule_59_lease_counts_from_the_start_of_the_round() -> None:
    cluster, leader = with_leader()
    cluster.heartbeat("a")
    sent = cluster.now
    cluster.advance(LEASE / 2)
    confirm_round(cluster, "b")
    assert leader.raft.lease_valid(sent + LEASE - 1e-6)
    assert not leader.raft.lease_valid(sent + LEASE)


def test_rule_59_lease_is_shorter_than_leader_stickiness() -> None:
    assert RaftSettings().lease_duration < 0.9 * RaftSettings().election_timeout


def test_rule_59_late_response_to_an_old_round_does_not_extend_the_lease() -> None:
    cluster, leader = with_leader()
    first = cluster.now
    for _ in range(3):
        cluster.heartbeat("a")
    confirm_round(cluster, "b", leader.leading.round - 3)
    confirm_round(cluster, "c", leader.leading.round - 2)
    sent = first + RaftSettings().heartbeat_interval
    assert leader.leading.lease_until == pytest.approx(sent + LEASE)


def test_rule_54_no_lease_before_the_first_commit_of_the_term() -> None:
    cluster = RaftCluster()
    leader = cluster.make_leader("a")
    confirm_round(cluster, "b")
    assert not leader.raft.lease_valid(cluster.now)
    cluster.persist("a")
    ack(cluster, "b", 1)
    assert leader.raft.lease_valid(cluster.now)


def test_rule_58_lease_is_suspended_by_a_transfer_and_forfeited_by_timeout_now() -> None:
    cluster, leader = with_leader()
    cluster.propose("a", "x")
    cluster.step("a", events.TransferRequested(sid("b")))
    assert not leader.raft.lease_valid(cluster.now), "the transfer is in progress"
    cluster.persist("a")
    ack(cluster, "b", 2)
    assert leader.leading.lease_forfeited
    cluster.network.clear()
    for _ in range(7):
        cluster.heartbeat("a")
        confirm_round(cluster, "bc")
    assert leader.leading.transfer is None, "the transfer has timed out"
    assert not leader.raft.lease_valid(cluster.now), "TimeoutNow may still arrive"
    cluster.read("a", 1)
    confirm_round(cluster, "b")
    assert leader.reads == {1: 2}, "ReadIndex still works"


def test_rule_58_transfer_aborted_before_timeout_now_keeps_the_lease() -> None:
    cluster, leader = with_leader()
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.step("a", events.TransferRequested(sid("c")))
    cluster.run(2 * T)
    assert leader.leading.transfer is None
    assert leader.raft.lease_valid(cluster.now)


def test_rule_61_two_leaders_never_have_a_lease_at_once() -> None:
    for seed in range(10):
        cluster = RaftCluster("abcde", seed=seed)
        establish_leader(cluster)
        cluster.isolate("a")
        valid = []
        for _ in range(200):
            cluster.run(0.005)
            valid = [s.id for s in cluster.servers.values() if s.raft.lease_valid(cluster.now)]
            assert len(valid) <= 1, f"seed {seed}: {valid}"
        assert valid
        assert valid != ["a"]
