"""Rules H of the core (rules 87-90): handing leadership over on purpose."""

import msgspec
import pytest

from coordd.messages.peer import AppendEntries, RequestVote, TimeoutNow, VoteResponse
from coordd.raft import events
from coordd.raft.output import Accepted, Output, Refusal, Role
from tests.unit.raft.builders import accepted, grant, order, refusal, request
from tests.unit.raft.cluster import Cluster, member, sid, with_leader

T = 0.3


def transfer(cluster: Cluster, target: str | None = None, leader: str = "a") -> Output:
    return cluster.step(leader, events.TransferRequested(sid(target) if target else None))


def test_rule_87_up_to_date_target_gets_timeout_now_at_once() -> None:
    cluster, leader = with_leader()
    assert transfer(cluster, "b").transfer == "b"
    assert cluster.sent(TimeoutNow) == [order(1, "a", "b")]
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


def test_rule_87_the_order_is_given_once() -> None:
    cluster, _ = with_leader()
    transfer(cluster, "b")
    cluster.heartbeat("a")
    cluster.receive(accepted(cluster, "a", "b", 1))
    assert len(cluster.sent(TimeoutNow)) == 1


def test_rule_87_no_proposals_meanwhile() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    cluster.propose("a", "x")
    transfer(cluster, "b")
    assert cluster.propose("a", "y").proposal is Refusal.TRANSFERRING
    assert leader.replica.log.last == 2


def test_rule_87_89_it_is_given_up_after_an_election_timeout_and_proposals_are_taken_again() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    cluster.run(T * 0.9)
    assert cluster.propose("a", "x").proposal is Refusal.TRANSFERRING
    cluster.run(T * 0.3)
    assert leader.role is Role.LEADER
    assert "transfer failed" in leader.facts
    assert cluster.propose("a", "x").proposal == Accepted(2, 1, 1)
    assert transfer(cluster, "c").transfer == "c"


@pytest.mark.parametrize("target", ["a", "d", "z"])
def test_rule_87_the_target_is_another_voter(target: str) -> None:
    """consul#7031: a learner can't lead."""
    cluster, leader = with_leader(learners=("d",))
    assert transfer(cluster, target).transfer is Refusal.NO_TARGET
    assert leader.leading.transfer is None


def test_only_a_leader_hands_over() -> None:
    cluster, _ = with_leader()
    assert transfer(cluster, "c", "b").transfer is Refusal.NOT_LEADER


def test_a_second_transfer_to_the_same_target_is_the_same_one_to_another_is_refused() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    deadline = leader.leading.transfer
    cluster.advance(T / 2)
    assert transfer(cluster, "b").transfer == "b"
    assert transfer(cluster).transfer == "b"
    assert transfer(cluster, "c").transfer is Refusal.TRANSFERRING
    assert leader.leading.transfer is deadline, "not prolonged"


def test_rule_90_without_a_target_the_follower_that_has_most_is_chosen() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x")
    cluster.receive(accepted(cluster, "a", "b", 2))
    assert transfer(cluster).transfer == "b"


def test_rule_90_silent_and_resyncing_followers_are_not_chosen() -> None:
    cluster, leader = with_leader(tuple("abcde"), ("f",))
    cluster.propose("a", "x")
    cluster.persist("a")
    cluster.receive(accepted(cluster, "a", "e", 2))
    cluster.advance(2 * T)
    cluster.receive(msgspec.structs.replace(accepted(cluster, "a", "d", 2, refilling=True), boot=2))
    for name in "bc":
        cluster.receive(accepted(cluster, "a", name, 1))
    assert transfer(cluster).transfer == "c"
    assert leader.leading.transfer is not None


def test_rule_87_111_resyncing_target_gets_no_timeout_now() -> None:
    cluster, leader = with_leader()
    leader.progress("b").resyncing = True
    transfer(cluster, "b")
    assert cluster.sent(TimeoutNow) == []


# --- the campaign by order (rule 88) ----------------------------------------------------------------------------------


def test_rule_88_the_target_skips_the_pre_vote_and_overrides_stickiness() -> None:
    cluster, _ = with_leader()
    cluster.receive(order(1, "a", "b"))
    assert (cluster["b"].role, cluster["b"].replica.term) == (Role.CANDIDATE, 2)
    assert cluster.sent(RequestVote) == [], "not before the vote is durable"
    cluster.persist("b")
    asked = cluster.sent(RequestVote)
    assert [(m.receiver, m.pre, m.transfer) for m in asked] == [("a", False, True), ("c", False, True)]
    cluster.deliver(RequestVote, receiver="c")
    cluster.persist("c")
    assert cluster.sent(VoteResponse) == [grant(2, "c", "b")]


def test_rule_88_the_order_is_good_for_one_try() -> None:
    cluster, _ = with_leader()
    cluster.receive(order(1, "a", "b"))
    cluster.campaign("b")
    assert cluster.sent(RequestVote) == [], "nobody was asked yet: the vote is still on its way to the disk"
    cluster.persist("b")
    cluster.network.clear()
    cluster.campaign("b")
    assert [(m.pre, m.transfer) for m in cluster.sent(RequestVote)] == [(True, False)] * 2
    cluster.network.clear()
    cluster.stand("b")
    assert [(m.pre, m.transfer) for m in cluster.sent(RequestVote)] == [(False, False)] * 2


def test_rule_88_timeout_now_is_forgotten_on_becoming_a_follower_again() -> None:
    cluster, _ = with_leader()
    cluster.receive(order(1, "a", "b"))
    cluster.receive(refusal(2, "a", "b"))
    cluster.receive(refusal(2, "c", "b"))
    assert cluster["b"].role is Role.FOLLOWER
    cluster.stand("b")
    assert not any(m.transfer for m in cluster.sent(RequestVote) if m.term > 2)


def test_rule_88_forced_vote_request_is_still_checked_against_the_log() -> None:
    cluster, leader = with_leader()
    cluster.receive(request(2, "b", "a", (0, 0), transfer=True))
    cluster.persist("a")
    assert cluster.sent(VoteResponse) == [refusal(2, "a", "b")]
    assert leader.role is Role.FOLLOWER


def test_rule_87_the_target_does_not_campaign_while_it_installs_a_snapshot_or_as_a_learner() -> None:
    cluster, _ = with_leader(learners=("d",))
    cluster["b"].replica.installing = True
    for name in "bd":
        cluster.receive(order(1, "a", name))
        assert cluster.role(name) is Role.FOLLOWER
    assert cluster.network == []


# --- every way out (rule 89) ------------------------------------------------------------------------------------------


def test_rule_89_stepping_down_ends_it() -> None:
    cluster, leader = with_leader()
    cluster.isolate("b")
    transfer(cluster, "b")
    cluster.receive(request(5, "c", "a", (9, 9), transfer=True))
    assert leader.role is Role.FOLLOWER
    cluster.heal()
    cluster.elect("a")
    assert leader.leading.transfer is None
    assert isinstance(cluster.propose("a", "x").proposal, Accepted)


def test_rule_89_a_target_that_is_gone_ends_it() -> None:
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
    cluster, leader = with_leader(tuple("abcd"))
    cluster.step("a", events.ChangeRequested(events.RemoveServers((sid("d"),))))
    transfer(cluster, "b")
    cluster.settle()
    assert cluster["b"].role is Role.LEADER
    assert {s.replica.voter_sets for s in (leader, cluster["b"], cluster["c"])} == {(tuple("abc"),)}
    assert member("d") not in (cluster["b"].replica.configuration or cluster.configuration).members
