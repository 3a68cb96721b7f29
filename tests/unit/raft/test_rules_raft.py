"""Tests of rules in docs/dev/rules.md whose mutations no other test detects."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.messages.peer import TimeoutNow, VoteResponse
from coordd.raft import events
from coordd.raft.output import Accepted, Refusal, Role
from tests.support.raft.builders import append, heartbeat, vote_granted, vote_refused, vote_request
from tests.support.raft.cluster import RaftCluster, member, sid


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3)), max_size=12))
def test_rule_34_103_no_order_of_appends_shortens_the_log(sent: list[tuple[int, int]]) -> None:
    """After a reconnect, any append may arrive again, late and out of order."""
    terms = [1, 1, 1, 2, 2, 2, 2, 2, 2]
    cluster = RaftCluster(logs={"a": [1, 1]})
    longest = 2
    for index, count in sent:
        previous = (index, terms[index - 1]) if index else (0, 0)
        cluster.receive(append(2, "b", "a", previous, terms[index : index + count]))
        log = cluster["a"].log()
        assert len(log) >= longest
        assert log == terms[: len(log)]
        longest = len(log)


@pytest.mark.parametrize("restarted", [False, True])
def test_rule_25_61_lease_grant_holds_against_a_candidate_of_the_same_term(restarted: bool) -> None:
    """A stray response gave the follower the candidate's term, so the request does not carry a newer one."""
    cluster = RaftCluster(terms=dict.fromkeys("abc", 1))
    cluster.advance(1)
    cluster.receive(heartbeat(1, "a", "b"))
    cluster.receive_and_persist(vote_refused(2, "c", "b"))
    if restarted:
        cluster.restart("b")
    cluster.network.clear()
    cluster.advance(cluster.settings.election_timeout * 0.9)
    cluster.receive_and_persist(vote_request(2, "c", "b"))
    assert cluster.sent(VoteResponse) == [vote_refused(2, "b", "c")]
    cluster.network.clear()
    cluster.advance(cluster.settings.election_timeout * 0.1)
    cluster.receive_and_persist(vote_request(2, "c", "b"))
    assert cluster.sent(VoteResponse) == [vote_granted(2, "b", "c")]


def test_rule_43_re_added_server_gets_a_new_session() -> None:
    cluster = RaftCluster(learners=("d",))
    leader = cluster.elect("a")
    before = leader.progress("d").session
    cluster.step("a", events.ChangeRequested(events.RemoveServers((sid("d"),))))
    cluster.run(cluster.settings.departing_timeout + 1)
    assert sid("d") not in leader.leading.peers
    cluster.step("a", events.ChangeRequested(events.AddServer(member("d", voter=False))))
    assert leader.progress("d").session != before


def test_rule_90_follower_without_a_state_is_not_a_transfer_target() -> None:
    """A follower without a state would not campaign, so the leader would refuse writes for an election timeout and lose
    its lease."""
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.propose("a", "x")
    for name in "bc":
        cluster.step(name, events.StateLost())
    cluster.heartbeat_round("a")
    cluster.step("b", events.StateRestored(1))
    cluster.heartbeat_round("a")
    assert cluster.step("a", events.TransferRequested()).transfer == "b"
    assert [m.receiver for m in cluster.sent(TimeoutNow)] == ["b"]
    cluster.settle()
    assert cluster.role("b") is Role.LEADER
    assert leader.role is Role.FOLLOWER


def test_target_without_a_state_gets_timeout_now_once_it_has_one() -> None:
    cluster = RaftCluster()
    cluster.elect("a")
    cluster.step("b", events.StateLost())
    cluster.heartbeat_round("a")
    assert cluster.step("a", events.TransferRequested(sid("b"))).transfer == "b"
    assert cluster.sent(TimeoutNow) == []
    cluster.step("b", events.StateRestored(1))
    cluster.heartbeat_round("a")
    assert cluster.role("b") is Role.LEADER


def test_removed_leader_names_no_successor_without_a_state() -> None:
    cluster = RaftCluster(("a", "b"))
    leader = cluster.elect("a")
    cluster.step("b", events.StateLost())
    cluster.heartbeat_round("a")
    cluster.step("a", events.ChangeRequested(events.RemoveServers((sid("a"),)), force=True))
    cluster.settle()
    assert leader.role is Role.FOLLOWER
    assert "resigned" in leader.log_events
    assert not [m for _, _, output in cluster.trace for m in output.messages_now if isinstance(m, TimeoutNow)]
    assert cluster.role("b") is Role.FOLLOWER


def test_rule_71_removal_must_leave_a_voter_with_a_state() -> None:
    """Voters without a state can commit, but can't elect a leader that could send them one."""
    cluster = RaftCluster(("a", "b"))
    cluster.elect("a")
    cluster.step("b", events.StateLost())
    cluster.heartbeat_round("a")
    leave = events.ChangeRequested(events.RemoveServers((sid("a"),)))
    assert cluster.step("a", leave).change is Refusal.WOULD_LOSE_QUORUM
    cluster.step("b", events.StateRestored(1))
    cluster.heartbeat_round("a")
    assert isinstance(cluster.step("a", leave).change, Accepted)
