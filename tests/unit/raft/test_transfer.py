"""Tests of leadership transfer (rules 87-90)."""

import msgspec
import pytest

from coordd.messages.peer import AppendEntries, RequestVote, TimeoutNow, VoteResponse
from coordd.raft import events
from coordd.raft.output import Accepted, Output, Refusal, Role
from tests.support.raft.builders import accepted, ack, timeout_now, vote_granted, vote_refused, vote_request
from tests.support.raft.cluster import RaftCluster, T, member, sid, with_leader


def transfer(cluster: RaftCluster, target: str | None = None, leader: str = "a") -> Output:
    return cluster.step(leader, events.TransferRequested(sid(target) if target else None))


def test_rule_87_up_to_date_target_gets_timeout_now_at_once() -> None:
    cluster, leader = with_leader()
    assert transfer(cluster, "b").transfer == "b"
    assert cluster.sent(TimeoutNow) == [timeout_now(1, "a", "b")]
    cluster.settle()
    assert (cluster["b"].role, leader.role, leader.replica.leader) == (Role.LEADER, Role.FOLLOWER, "b")
    assert cluster["b"].replica.term == 2


def test_rule_87_lagging_target_gets_timeout_now_once_its_log_is_durable() -> None:
    cluster, leader = with_leader()
    cluster.propose("a", "x")
    transfer(cluster, "b")
    cluster.deliver(AppendEntries)
    assert cluster.sent(TimeoutNow) == []
    assert leader.replica.log.last == 2
    cluster.persist("b")
    cluster.deliver()
    assert [m.receiver for m in cluster.sent(TimeoutNow)] == ["b"]
    cluster.settle()
    assert cluster["b"].role is Role.LEADER


def test_rule_87_timeout_now_is_sent_once() -> None:
    cluster, _ = with_leader()
    transfer(cluster, "b")
    cluster.heartbeat("a")
    ack(cluster, "b", 1)
    assert len(cluster.sent(TimeoutNow)) == 1


def test_rule_87_proposals_are_refused_during_a_transfer() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    cluster.propose("a", "x")
    transfer(cluster, "b")
    assert cluster.propose("a", "y").proposal is Refusal.TRANSFERRING
    assert leader.replica.log.last == 2


def test_rule_87_89_transfer_is_aborted_after_an_election_timeout() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    cluster.run(T * 0.9)
    assert cluster.propose("a", "x").proposal is Refusal.TRANSFERRING
    cluster.run(T * 0.3)
    assert leader.role is Role.LEADER
    assert "transfer failed" in leader.log_events
    assert cluster.propose("a", "x").proposal == Accepted(2, 1, 1)
    assert transfer(cluster, "c").transfer == "c"


@pytest.mark.parametrize("target", ["a", "d", "z"])
def test_rule_87_target_must_be_another_voter(target: str) -> None:
    """See consul#7031 for a transfer to a learner."""
    cluster, leader = with_leader(learners=("d",))
    assert transfer(cluster, target).transfer is Refusal.NO_TARGET
    assert leader.leading.transfer is None


def test_follower_refuses_a_transfer() -> None:
    cluster, _ = with_leader()
    assert transfer(cluster, "c", "b").transfer is Refusal.NOT_LEADER


def test_second_transfer_is_accepted_only_for_the_same_target() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    deadline = leader.leading.transfer
    cluster.advance(T / 2)
    assert transfer(cluster, "b").transfer == "b"
    assert transfer(cluster).transfer == "b"
    assert transfer(cluster, "c").transfer is Refusal.TRANSFERRING
    assert leader.leading.transfer is deadline, "not prolonged"


def test_rule_90_default_target_has_the_longest_log() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x")
    ack(cluster, "b", 2)
    assert transfer(cluster).transfer == "b"


def test_rule_90_silent_and_resyncing_followers_are_not_chosen() -> None:
    cluster, leader = with_leader("abcde", ("f",))
    cluster.propose("a", "x")
    cluster.persist("a")
    ack(cluster, "e", 2)
    cluster.advance(2 * T)
    cluster.receive(msgspec.structs.replace(accepted(cluster, "a", "d", 2, refilling=True), boot=2))
    ack(cluster, "bc", 1)
    assert transfer(cluster).transfer == "c"
    assert leader.leading.transfer is not None


def test_rule_87_111_resyncing_target_gets_no_timeout_now() -> None:
    cluster, leader = with_leader()
    leader.progress("b").resyncing = True
    transfer(cluster, "b")
    assert cluster.sent(TimeoutNow) == []


# --- the target's campaign (rule 88) ---


def test_rule_88_target_skips_the_pre_vote_and_overrides_stickiness() -> None:
    cluster, _ = with_leader()
    cluster.receive(timeout_now(1, "a", "b"))
    assert (cluster["b"].role, cluster["b"].replica.term) == (Role.CANDIDATE, 2)
    assert cluster.sent(RequestVote) == [], "not before the vote is durable"
    cluster.persist("b")
    requests = cluster.sent(RequestVote)
    assert [(m.receiver, m.pre, m.transfer) for m in requests] == [("a", False, True), ("c", False, True)]
    cluster.deliver(RequestVote, receiver="c")
    cluster.persist("c")
    assert cluster.sent(VoteResponse) == [vote_granted(2, "c", "b")]


def test_rule_88_timeout_now_is_valid_for_one_campaign() -> None:
    cluster, _ = with_leader()
    cluster.receive(timeout_now(1, "a", "b"))
    cluster.campaign("b")
    assert cluster.sent(RequestVote) == [], "the own vote is not durable yet"
    cluster.persist("b")
    cluster.network.clear()
    cluster.campaign("b")
    assert [(m.pre, m.transfer) for m in cluster.sent(RequestVote)] == [(True, False)] * 2
    cluster.network.clear()
    cluster.make_candidate("b")
    assert [(m.pre, m.transfer) for m in cluster.sent(RequestVote)] == [(False, False)] * 2


def test_rule_88_timeout_now_is_forgotten_on_becoming_a_follower_again() -> None:
    cluster, _ = with_leader()
    cluster.receive(timeout_now(1, "a", "b"))
    cluster.receive(vote_refused(2, "a", "b"))
    cluster.receive(vote_refused(2, "c", "b"))
    assert cluster["b"].role is Role.FOLLOWER
    cluster.make_candidate("b")
    assert not any(m.transfer for m in cluster.sent(RequestVote) if m.term > 2)


def test_rule_88_forced_vote_request_is_still_checked_against_the_log() -> None:
    cluster, leader = with_leader()
    cluster.receive_and_persist(vote_request(2, "b", "a", (0, 0), transfer=True))
    assert cluster.sent(VoteResponse) == [vote_refused(2, "a", "b")]
    assert leader.role is Role.FOLLOWER


def test_rule_87_learner_and_installing_follower_ignore_timeout_now() -> None:
    cluster, _ = with_leader(learners=("d",))
    cluster["b"].replica.installing = True
    for name in "bd":
        cluster.receive(timeout_now(1, "a", name))
        assert cluster.role(name) is Role.FOLLOWER
    assert cluster.network == []


# --- aborted transfers (rule 89) ---


def test_rule_89_stepping_down_aborts_the_transfer() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    cluster.receive(vote_request(5, "c", "a", (9, 9), transfer=True))
    assert leader.role is Role.FOLLOWER
    cluster.heal()
    cluster.elect("a")
    assert leader.leading.transfer is None
    assert isinstance(cluster.propose("a", "x").proposal, Accepted)


def test_rule_89_removal_of_the_target_aborts_the_transfer() -> None:
    cluster, leader = with_leader()
    cluster.propose("a", "x")
    transfer(cluster, "b")
    leader.progress("b").departing_since = cluster.now
    cluster.tick("a")
    assert leader.leading.transfer is None
    cluster.network.clear()
    transfer(cluster, "c")
    del leader.leading.peers[sid("c")]
    cluster.tick("a")
    assert leader.leading.transfer is None
    assert cluster.sent(TimeoutNow) == []


def test_membership_change_in_progress_continues_during_a_transfer() -> None:
    cluster, leader = with_leader("abcd")
    cluster.step("a", events.ChangeRequested(events.RemoveServers((sid("d"),))))
    transfer(cluster, "b")
    cluster.settle()
    assert cluster["b"].role is Role.LEADER
    assert {s.replica.voter_sets for s in (leader, cluster["b"], cluster["c"])} == {(tuple("abc"),)}
    assert member("d") not in (cluster["b"].replica.configuration or cluster.configuration).members
