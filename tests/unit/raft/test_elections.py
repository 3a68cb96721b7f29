"""Tests of elections (rules 14-33): votes, timers, pre-vote, leader stickiness and check-quorum."""

import msgspec
import pytest

from coordd.errors import InvariantError
from coordd.messages.entry import encode_configuration
from coordd.messages.peer import AppendEntries, Heartbeat, HeartbeatResponse, RaftMessage, RequestVote, VoteResponse
from coordd.raft.events import Received, SnapshotReceived
from coordd.raft.output import Role
from coordd.types import HardState, Index, SnapshotMeta, Term
from tests.support.raft.builders import (
    append,
    heartbeat,
    heartbeat_response,
    rejected,
    timeout_now,
    vote_granted,
    vote_refused,
    vote_request,
)
from tests.support.raft.cluster import RaftCluster, T, configuration, establish_leader, sid, with_leader


def votes(cluster: RaftCluster, sender: str | None = None) -> list[tuple[str, Term, bool, bool]]:
    """Return (receiver, term, granted, pre) of each vote response in flight."""
    return [(m.receiver, m.term, m.granted, m.pre) for m in cluster.sent(VoteResponse, sender)]


# --- log comparison (rules 14, 15, 27, 29) ---


@pytest.mark.parametrize("pre", [False, True])
@pytest.mark.parametrize(
    ("last", "granted"),
    [((1, 3), True), ((5, 1), False), ((2, 2), False), ((3, 2), True), ((9, 2), True), ((3, 1), False)],
)
def test_rule_14_logs_compare_by_last_term_first(last: tuple[Index, Term], granted: bool, pre: bool) -> None:
    cluster = RaftCluster(logs={"a": [1, 2, 2]})
    cluster.advance(1)
    cluster.receive_and_persist(vote_request(9, "b", "a", last, pre=pre))
    assert votes(cluster) == [("b", 9 if granted or not pre else 2, granted, pre)]


def test_rule_14_log_comparison_ignores_the_current_term() -> None:
    cluster = RaftCluster(logs={"a": [1]}, terms={"a": 5})
    cluster.advance(1)
    cluster.receive_and_persist(vote_request(6, "b", "a", (1, 1)))
    assert votes(cluster) == [("b", 6, True, False)]


def test_rule_15_vote_is_granted_again_to_the_same_candidate() -> None:
    cluster = RaftCluster()
    cluster.advance(1)
    for _ in range(2):
        cluster.receive_and_persist(vote_request(1, "b", "a"))
        assert votes(cluster) == [("b", 1, True, False)]
        cluster.network.clear()


def test_rule_15_vote_survives_a_restart() -> None:
    cluster = RaftCluster()
    cluster.advance(1)
    cluster.receive_and_persist(vote_request(1, "b", "a"))
    cluster.network.clear()
    cluster.restart("a")
    cluster.receive(vote_request(1, "b", "a"))
    cluster.receive(vote_request(1, "c", "a"))
    assert votes(cluster) == [("b", 1, True, False), ("c", 1, False, False)]


@pytest.mark.parametrize("pre", [False, True])
def test_rule_27_learner_grants_votes(pre: bool) -> None:
    """The learner may already be a voter without knowing it."""
    cluster = RaftCluster(("a", "b"), ("d",))
    cluster.advance(1)
    cluster.receive_and_persist(vote_request(1, "b", "d", pre=pre))
    assert votes(cluster) == [("b", 1, True, pre)]


def test_rule_29_unknown_candidate_is_treated_like_any_other() -> None:
    cluster = RaftCluster()
    cluster.advance(1)
    cluster.receive_and_persist(vote_request(1, "z", "a"))
    assert votes(cluster) == [("z", 1, True, False)]


def test_duplicate_vote_counts_once() -> None:
    cluster = RaftCluster("abcde")
    server = cluster.make_candidate("a")
    for _ in range(3):
        cluster.receive(vote_granted(1, "b", "a"))
    assert server.role is Role.CANDIDATE


# --- timers (rules 16, 17) --------------------------------------------------------------------------------------------


def test_rule_16_election_timer_is_never_shorter_than_leader_stickiness() -> None:
    for seed in range(50):
        cluster = RaftCluster(seed=seed)
        cluster.receive(heartbeat(1, "b", "a"))
        assert cluster["a"].replica.election_due >= cluster["a"].replica.leader_contact + T


@pytest.mark.parametrize("what", ["refused vote", "pre-vote", "refused pre-vote", "stale heartbeat", "stale append"])
def test_rule_17_timer_ignores_refusals_pre_votes_and_stale_leaders(what: str) -> None:
    cluster = RaftCluster(logs={"a": [1, 2]}, terms={"a": 2})
    cluster.advance(T)
    due = cluster["a"].replica.election_due
    messages: dict[str, RaftMessage] = {
        "refused vote": vote_request(3, "b", "a"),
        "pre-vote": vote_request(3, "b", "a", (2, 2), pre=True),
        "refused pre-vote": vote_request(3, "b", "a", pre=True),
        "stale heartbeat": heartbeat(1, "b", "a"),
        "stale append": append(1, "b", "a"),
    }
    cluster.receive(messages[what])
    assert cluster["a"].replica.election_due == due


@pytest.mark.parametrize("what", ["heartbeat", "append", "granted vote", "rejected append"])
def test_rule_17_timer_is_reset_by_the_leader_and_by_a_granted_vote(what: str) -> None:
    cluster = RaftCluster(logs={"a": [1, 2]}, terms={"a": 2})
    cluster.advance(T)
    messages: dict[str, RaftMessage] = {
        "heartbeat": heartbeat(2, "b", "a"),
        "append": append(2, "b", "a", (2, 2)),
        "granted vote": vote_request(3, "b", "a", (2, 2)),
        "rejected append": append(2, "b", "a", (7, 2)),
    }
    cluster.receive(messages[what])
    assert cluster["a"].replica.election_due >= cluster.now + T


# --- pre-vote (rules 18 - 21) -----------------------------------------------------------------------------------------


def test_rule_18_pre_candidate_requests_the_next_term_and_keeps_its_own() -> None:
    cluster = RaftCluster(terms=dict.fromkeys("abc", 4))
    cluster.campaign("a")
    assert cluster.pending(RequestVote) == [vote_request(5, "a", peer, pre=True) for peer in "bc"]
    assert (cluster["a"].replica.term, cluster["a"].replica.vote, len(cluster["a"].jobs)) == (4, None, 0)
    assert cluster["a"].role is Role.PRE_CANDIDATE


def test_rule_18_pre_vote_changes_no_term_and_writes_nothing() -> None:
    cluster = RaftCluster(terms=dict.fromkeys("abc", 4))
    cluster.advance(1)
    cluster.receive(vote_request(9, "b", "a", pre=True))
    assert (cluster["a"].replica.term, cluster["a"].replica.vote, len(cluster["a"].jobs)) == (4, None, 0)
    assert votes(cluster) == [("b", 9, True, True)], "a grant carries the requested term"


def test_rule_18_pre_candidate_adopts_the_term_of_a_refusal() -> None:
    cluster = RaftCluster(logs={"b": [1, 1]}, terms={"a": 4, "b": 7, "c": 4})
    cluster.campaign("a")
    cluster.deliver(RequestVote, receiver="b")
    cluster.persist("b")
    assert votes(cluster, "b") == [("a", 7, False, True)]
    cluster.deliver(VoteResponse)
    assert (cluster["a"].replica.term, cluster["a"].role) == (7, Role.FOLLOWER)


def test_rule_19_pre_votes_are_not_counted_as_votes() -> None:
    cluster = RaftCluster(terms=dict.fromkeys("abc", 4))
    server = cluster.make_candidate("a")
    assert server.replica.term == 5
    cluster.receive(vote_granted(5, "b", "a", pre=True))
    cluster.receive(vote_granted(6, "b", "a", pre=True))
    assert cluster.role("a") is Role.CANDIDATE
    cluster.receive(vote_granted(5, "b", "a"))
    assert cluster.role("a") is Role.LEADER


def test_rule_19_votes_are_not_counted_as_pre_votes() -> None:
    cluster = RaftCluster(terms=dict.fromkeys("abc", 4))
    cluster.make_candidate("a")
    cluster.campaign("a")
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.PRE_CANDIDATE, 5)
    cluster.receive(vote_granted(5, "b", "a"))
    assert cluster["a"].role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("term", [4, 5, 7])
def test_rule_19_pre_vote_for_another_term_is_not_counted(term: Term) -> None:
    cluster = RaftCluster(terms=dict.fromkeys("abc", 5))
    cluster.campaign("a")
    cluster.receive(vote_granted(term, "b", "a", pre=True))
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.PRE_CANDIDATE, 5)
    cluster.receive(vote_granted(6, "b", "a", pre=True))
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.CANDIDATE, 6)


def test_rule_19_unsolicited_vote_responses_are_ignored() -> None:
    cluster = RaftCluster()
    cluster.receive(vote_refused(0, "b", "a", pre=True))
    establish_leader(cluster)
    cluster.receive(vote_refused(1, "b", "a"))
    cluster.receive(vote_refused(1, "c", "a"))
    assert cluster["a"].role is Role.LEADER


@pytest.mark.parametrize("role", [Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_rule_20_campaign_resets_the_leader_and_the_tally(role: Role) -> None:
    cluster = RaftCluster("abcde")
    establish_leader(cluster, "b")
    assert str(cluster["a"].replica.leader) == "b"
    cluster.isolate("b")
    (cluster.campaign if role is Role.PRE_CANDIDATE else cluster.make_candidate)("a")
    assert cluster.role("a") is role
    assert not cluster["a"].replica.leader
    assert set(cluster["a"].replica.votes) == {"a"}


def test_rule_20_votes_of_an_earlier_campaign_are_not_counted() -> None:
    cluster = RaftCluster("abcde")
    cluster.make_candidate("a")
    cluster.receive(vote_granted(1, "b", "a"))
    cluster.make_candidate("a")
    assert cluster["a"].replica.term == 2
    cluster.receive(vote_granted(1, "d", "a"))
    cluster.receive(vote_granted(2, "c", "a"))
    assert cluster["a"].role is Role.CANDIDATE


def test_rule_21_pre_vote_never_clears_a_vote() -> None:
    cluster = RaftCluster()
    cluster.advance(1)
    cluster.receive(vote_request(1, "b", "a"))
    cluster.receive(vote_request(2, "c", "a", pre=True))
    cluster.receive(vote_request(1, "c", "a", pre=True))
    cluster.receive_and_persist(vote_request(1, "c", "a"))
    assert votes(cluster) == [
        ("b", 1, True, False),
        ("c", 2, True, True),
        ("c", 1, False, True),
        ("c", 1, False, False),
    ]
    assert cluster["a"].replica.vote == "b"


def test_pre_vote_for_the_current_term_is_treated_like_a_vote() -> None:
    cluster = RaftCluster(terms={"a": 1})
    cluster.advance(1)
    cluster.receive(vote_request(1, "b", "a", pre=True))
    assert votes(cluster) == [("b", 1, True, True)]
    cluster.network.clear()
    cluster.receive(heartbeat(1, "c", "a"))
    cluster.receive(vote_request(1, "b", "a", pre=True))
    assert votes(cluster) == [("b", 1, False, True)]


# --- higher and lower terms (rules 22, 26, 30) ---


@pytest.mark.parametrize("pre", [False, True])
def test_rule_22_stale_vote_request_gets_the_higher_term(pre: bool) -> None:
    cluster = RaftCluster(terms={"a": 5})
    cluster.receive(vote_request(3, "b", "a", (9, 3), pre=pre))
    assert votes(cluster) == [("b", 5, False, pre)]


@pytest.mark.parametrize("kind", ["append", "heartbeat"])
def test_rule_22_stale_leader_gets_the_higher_term(kind: str) -> None:
    cluster = RaftCluster(terms={"a": 5})
    cluster.receive(append(3, "b", "a", terms=[3]) if kind == "append" else heartbeat(3, "b", "a"))
    (answer,) = cluster.pending(sender="a")
    assert (answer.receiver, answer.term) == ("b", 5)
    assert cluster["a"].log() == []


def test_rule_22_stuck_candidate_with_a_higher_term_rejoins() -> None:
    """Ported from etcd's TestFreeStuckCandidateWithCheckQuorum. The candidate's log is too short to win."""
    cluster, _ = with_leader()
    cluster.isolate("c")
    cluster.replicate("a", "x")
    cluster["c"].disk.hard_state = HardState(7, sid("c"), 0)
    cluster.restart("c")
    assert cluster["c"].replica.term == 7
    cluster.heal()
    cluster.run(3 * T)
    leader = next(server for server in cluster.servers.values() if server.role is Role.LEADER)
    assert leader.replica.term > 7
    assert cluster["c"].replica.leader == leader.id
    assert cluster["c"].entries() == leader.entries()


def test_rule_26_learner_does_not_campaign() -> None:
    cluster = RaftCluster(("a", "b"), ("d",))
    cluster.run(5)
    assert cluster["d"].replica.term == next(s.replica.term for s in cluster.servers.values() if s.role is Role.LEADER)
    cluster.crash("a")
    cluster.crash("b")
    cluster.clear_trace()
    cluster.run(5)
    assert cluster["d"].role is Role.FOLLOWER
    assert not cluster.pending(RequestVote)


def test_rule_26_server_without_a_configuration_does_not_campaign() -> None:
    cluster = RaftCluster()
    cluster.add("z", empty=True)
    cluster.campaign("z")
    assert (cluster["z"].role, cluster["z"].replica.term, cluster.network) == (Role.FOLLOWER, 0, [])


def test_rule_26_learner_with_a_higher_term_raises_the_leaders_term() -> None:
    cluster = RaftCluster(("a", "b"), ("d",), terms={"d": 6})
    cluster.run(5)
    leaders = [server for server in cluster.servers.values() if server.role is Role.LEADER]
    assert [leader.replica.term > 6 for leader in leaders] == [True]
    assert cluster["d"].replica.leader == leaders[0].id


@pytest.mark.parametrize("answer", ["append", "rejection", "heartbeat", "vote", "refused vote", "pre-vote refusal"])
def test_rule_30_higher_term_in_any_response_deposes_the_leader(answer: str) -> None:
    cluster, server = with_leader()
    session = server.progress("b").session
    messages: dict[str, RaftMessage] = {
        "append": append(9, "b", "a"),
        "rejection": msgspec.structs.replace(rejected(cluster, "a", "b", 1, (0, 0)), term=9),
        "heartbeat": HeartbeatResponse(9, sid("b"), sid("a"), session, 1, 0),
        "vote": vote_granted(9, "b", "a"),
        "refused vote": vote_refused(9, "b", "a"),
        "pre-vote refusal": vote_refused(9, "b", "a", pre=True),
    }
    cluster.receive(messages[answer])
    assert (server.role, server.replica.term, server.replica.vote) == (Role.FOLLOWER, 9, None), "adopted, not granted"


def test_rule_31_new_term_clears_the_known_leader() -> None:
    cluster, _ = with_leader()
    cluster.advance(T)
    cluster.receive(vote_request(5, "c", "b", (9, 9)))
    assert cluster["b"].replica.leader is None


@pytest.mark.parametrize("name", ["d", "c"], ids=["learner", "resyncing voter"])
def test_rule_31_server_that_may_not_campaign_forgets_a_silent_leader(name: str) -> None:
    cluster = RaftCluster(("a", "b", "c"), ("d",))
    cluster.elect("a")
    cluster.run(1)
    assert cluster[name].replica.leader == sid("a")
    cluster.crash("a")
    cluster.crash("b")
    cluster["c"].replica.resync_target = 9, 9
    cluster.run(5)
    assert (cluster[name].role, cluster[name].replica.leader) == (Role.FOLLOWER, None)


# --- stickiness and check-quorum (rules 23 - 25, 32, 33, 61) ----------------------------------------------------------


@pytest.mark.parametrize("pre", [False, True])
@pytest.mark.parametrize("receiver", ["a", "b"])
def test_rule_25_follower_with_a_live_leader_ignores_candidates(receiver: str, pre: bool) -> None:
    """The leader ignores them too. There is no response, no new term and no write."""
    cluster, _ = with_leader()
    before = cluster[receiver].replica.term
    cluster.receive(vote_request(9, "c", receiver, (9, 9), pre=pre))
    assert (cluster[receiver].replica.term, cluster.network, len(cluster[receiver].jobs)) == (before, [], 0)


@pytest.mark.parametrize("pre", [False, True])
def test_rule_25_stickiness_ends_after_an_election_timeout(pre: bool) -> None:
    cluster, _ = with_leader()
    cluster.advance(T)
    cluster.receive_and_persist(vote_request(9, "c", "b", (9, 9), pre=pre))
    assert votes(cluster) == [("c", 9, True, pre)]


# --- a leader that can't be reached -----------------------------------------------------------------------------------


def after_leader_crash(gone: str, names: str = "abc") -> RaftCluster:
    """Crash the leader `a`, and advance to the end of its lease grants. The followers in `gone` find it unreachable."""
    cluster, _ = with_leader(names)
    cluster.crash("a")
    cluster.advance(cluster.settings.promise)
    for name in gone:
        cluster.tick(name, leader_gone=True)
    return cluster


@pytest.mark.parametrize("pre", [False, True])
def test_rule_25_59_unreachable_leader_keeps_its_lease(pre: bool) -> None:
    """The leader may be alive behind broken connections, so only the end of the lease grant frees a follower's vote."""
    cluster = after_leader_crash("b")
    cluster.advance(-0.001)
    cluster.receive(vote_request(9, "c", "b", (9, 9), pre=pre))
    assert votes(cluster) == []
    cluster.advance(0.001)
    cluster.receive(vote_request(9, "b", "c", (9, 9), pre=pre))
    assert votes(cluster) == []
    cluster.receive_and_persist(vote_request(9, "c", "b", (9, 9), pre=pre))
    assert votes(cluster) == [("c", 9, True, pre)]


def test_followers_of_an_unreachable_leader_campaign_early_and_staggered() -> None:
    cluster = after_leader_crash("bcde", "abcde")
    dues = [cluster[name].replica.election_due - cluster.now for name in "bcde"]
    assert dues == pytest.approx([0.05 * T, 0.15 * T, 0.25 * T, 0.35 * T])


def test_silent_but_reachable_leader_is_probed_again() -> None:
    cluster = after_leader_crash("")
    due = cluster["b"].replica.election_due
    deadline = cluster.tick("b").next_deadline
    assert cluster["b"].replica.election_due == due
    assert deadline == pytest.approx(min(due, cluster.now + cluster.settings.heartbeat_interval))
    cluster.now = deadline
    cluster.tick("b", leader_gone=True)
    assert cluster["b"].replica.election_due <= cluster.now + 0.05 * T


def test_failed_campaign_after_losing_the_leader_is_retried_soon() -> None:
    """The usual minimum delay lets the followers' leader stickiness expire. After a leader is lost, it has expired
    already."""
    cluster = after_leader_crash("bc")
    for _ in range(10):
        cluster.now = cluster["b"].replica.election_due
        cluster.tick("b")
        assert cluster["b"].role is Role.PRE_CANDIDATE
        assert 0.1 * T <= cluster["b"].replica.election_due - cluster.now < T


def test_split_vote_after_losing_the_leader_is_retried_soon() -> None:
    cluster = after_leader_crash("bc")
    cluster.now = cluster["b"].replica.election_due
    cluster.tick("b")
    cluster.receive_and_persist(vote_granted(2, "c", "b", pre=True))
    cluster.receive(vote_refused(2, "c", "b"))  # the third does not answer
    assert cluster["b"].role is Role.FOLLOWER
    assert cluster["b"].replica.election_due - cluster.now < T


def test_restarted_leader_with_a_shorter_log_votes_for_its_follower() -> None:
    cluster, _ = with_leader("ab")
    cluster.propose("a", "durable at the follower only")
    cluster.deliver()
    cluster.persist("b")
    cluster.crash("a")
    cluster.drop()
    cluster.advance(cluster.settings.promise)
    cluster.tick("b", leader_gone=True)
    cluster.restart("a")
    cluster.run(10 * T)
    assert cluster.role("b") is Role.LEADER


# --- stickiness and leases ---


def test_rule_25_pre_candidate_considers_candidates_despite_a_recent_leader() -> None:
    cluster, _ = with_leader()
    cluster.crash("a")
    cluster.campaign("b")
    cluster.receive(vote_request(2, "c", "b", (9, 9), pre=True))
    assert votes(cluster) == [("c", 2, True, True)]


@pytest.mark.parametrize("what", ["pre-vote refusal", "refused vote", "heartbeat response"])
def test_rule_25_higher_term_alone_does_not_end_the_lease_grant(what: str) -> None:
    """The leader's lease relies on this: a follower that answered a heartbeat refuses votes for T, in any term."""
    cluster = RaftCluster(terms=dict.fromkeys("abc", 1))
    cluster.advance(1)
    cluster.receive(heartbeat(1, "a", "b"))
    assert [type(m) for m in cluster.drop()] == [HeartbeatResponse]
    messages: dict[str, RaftMessage] = {
        "pre-vote refusal": vote_refused(2, "c", "b", pre=True),
        "refused vote": vote_refused(2, "c", "b"),
        "heartbeat response": HeartbeatResponse(2, sid("c"), sid("b"), 1, 1, 1),
    }
    cluster.receive(messages[what])
    cluster.persist("b")
    assert cluster["b"].replica.term == 2
    cluster.advance(T / 2)
    cluster.receive(vote_request(3, "c", "b", pre=True))
    cluster.receive_and_persist(vote_request(3, "c", "b"))
    assert cluster.network == []
    cluster.advance(T / 2)
    cluster.receive_and_persist(vote_request(3, "c", "b"))
    assert votes(cluster) == [("c", 3, True, False)]


@pytest.mark.parametrize("pre", [False, True])
def test_rule_24_stickiness_does_not_apply_to_the_leader_itself(pre: bool) -> None:
    """In hashicorp/raft#606, two of three servers stayed leaderless because they ignored the old leader's requests."""
    cluster, _ = with_leader()
    cluster.receive_and_persist(vote_request(2, "a", "b", (1, 1), pre=pre))
    assert votes(cluster) == [("a", 2, True, pre)]


@pytest.mark.parametrize("empty", [False, True])
def test_rule_23_32_returning_server_does_not_depose_the_leader(empty: bool) -> None:
    cluster, leader = with_leader()
    term = leader.replica.term
    cluster.isolate("c")
    if not empty:
        cluster.propose("a", "x")
    cluster.run(10 * T)
    assert cluster["c"].role is Role.PRE_CANDIDATE
    assert cluster["c"].replica.term == term
    cluster.heal()
    cluster.run(3 * T)
    assert (leader.role, leader.replica.term, cluster["c"].replica.leader) == (Role.LEADER, term, "a")


def test_rule_23_partial_partition_does_not_make_leadership_flap() -> None:
    """Only a reaches both b and c. Pre-vote alone would not keep the leader."""
    cluster = RaftCluster()
    establish_leader(cluster, "b")
    cluster.cut = {(sid("b"), sid("c")), (sid("c"), sid("b"))}
    term = cluster["b"].replica.term
    cluster.run(20 * T)
    assert (cluster["b"].role, cluster["b"].replica.term) == (Role.LEADER, term)


def test_rule_23_check_quorum_deposes_an_isolated_leader() -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    cluster.run(T / 2)
    assert cluster.role("a") is Role.LEADER
    cluster.run(T)
    assert cluster.role("a") is not Role.LEADER
    assert "lost contact with the quorum" in leader.log_events


def test_rule_33_leader_that_can_receive_but_not_send_steps_down() -> None:
    """Only responses count as contact, not a peer's own requests."""
    cluster, leader = with_leader()
    cluster.cut = {(sid("a"), sid("b")), (sid("a"), sid("c"))}
    for _ in range(8):
        cluster.advance(T / 5)
        cluster.receive(vote_request(2, "b", "a", (9, 9), pre=True))
        cluster.tick("a")
        cluster.settle()
    assert leader.role is not Role.LEADER


def test_rule_33_leader_that_can_send_but_not_receive_steps_down() -> None:
    """Its followers would otherwise stay loyal for as long as its heartbeats arrive."""
    cluster, _ = with_leader()
    cluster.cut = {(sid("b"), sid("a")), (sid("c"), sid("a"))}
    cluster.run(T - 0.01)
    assert cluster.role("a") is Role.LEADER
    cluster.run(6 * T)
    assert cluster.role("a") is not Role.LEADER
    assert [s.id for s in cluster.servers.values() if s.role is Role.LEADER]


def test_rule_61_restarted_server_grants_no_vote_for_one_election_timeout() -> None:
    cluster, _ = with_leader()
    cluster.restart("b")
    cluster.advance(T * 0.9)
    cluster.receive(vote_request(9, "c", "b", (9, 9), pre=True))
    cluster.receive_and_persist(vote_request(9, "c", "b", (9, 9)))
    assert (cluster.network, cluster["b"].replica.term) == ([], 1)
    cluster.advance(T * 0.1 + 1e-6)
    cluster.receive_and_persist(vote_request(9, "c", "b", (9, 9)))
    assert votes(cluster) == [("c", 9, True, False)]


def test_rule_61_lease_grant_survives_the_loss_of_its_term() -> None:
    """A follower answers a heartbeat before the new term is durable."""
    cluster = RaftCluster()
    cluster.receive(heartbeat(1, "a", "b"))
    assert [m.term for m in cluster.drop(HeartbeatResponse)] == [1]
    cluster.restart("b")
    assert cluster["b"].replica.term == 0
    cluster.advance(T / 2)
    cluster.receive_and_persist(vote_request(2, "c", "b"))
    assert cluster.network == []


# --- whole elections --------------------------------------------------------------------------------------------------


def test_rule_61_sole_voter_by_an_uncommitted_change_waits_after_a_restart() -> None:
    """The configuration that makes it the only voter is uncommitted, so another server may still be a leader with a
    lease."""
    cluster = RaftCluster(("a", "b"))
    alone = encode_configuration(configuration("a", "b"))
    cluster["a"].disk.entries = [(1, alone)]
    cluster["a"].disk.configurations = {1: configuration("a", "b")}
    cluster["a"].disk.hard_state = HardState(1, None, 0)
    cluster.restart("a")
    assert cluster["a"].replica.voter_sets == (("a",),)
    assert cluster["a"].replica.election_due >= cluster.now + T


def test_rule_2_candidate_starts_no_new_term_until_its_vote_is_durable() -> None:
    cluster = RaftCluster()
    cluster.campaign("a")
    cluster.receive(vote_granted(1, "b", "a", pre=True))
    cluster.network.clear()
    cluster.campaign("a")
    assert (cluster.role("a"), cluster["a"].replica.term, cluster.network) == (Role.CANDIDATE, 1, [])
    cluster.persist("a")
    cluster.network.clear()
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_rule_28_no_server_becomes_leader_while_installing_a_snapshot() -> None:
    cluster = RaftCluster()
    cluster.make_candidate("a")
    meta = SnapshotMeta(5, 1, 0, cluster.configuration, 0)
    cluster.step("a", SnapshotReceived(1, sid("b"), 1, meta))
    cluster.receive(vote_granted(1, "b", "a"))
    assert cluster.role("a") is Role.FOLLOWER


def test_message_for_another_server_is_ignored() -> None:
    cluster = RaftCluster()
    output = cluster.step("a", Received(append(3, "b", "c", terms=[3])))
    assert (cluster["a"].replica.term, output.write) == (0, None)


def test_two_leaders_in_one_term_raise_an_invariant_error() -> None:

    cluster, _ = with_leader()
    with pytest.raises(InvariantError, match="two leaders in one term"):
        cluster.receive(append(1, "b", "a"))


def test_timeout_now_is_ignored_by_candidates_and_from_unknown_servers() -> None:
    """Rule 88 accepts TimeoutNow only at a follower, from its leader and in its term."""
    cluster, _ = with_leader()
    for message in (timeout_now(2, "a", "b"), timeout_now(0, "a", "b"), timeout_now(1, "c", "b")):
        cluster.receive(message)
        assert (cluster["b"].role, cluster["b"].replica.term) == (Role.FOLLOWER, 1)
    cluster.campaign("b")
    cluster.receive(timeout_now(1, "a", "b"))
    assert cluster["b"].role is Role.PRE_CANDIDATE
    assert not cluster.pending(AppendEntries)


def test_follower_ignores_heartbeat_responses() -> None:
    cluster, _ = with_leader()
    message = heartbeat_response(cluster, "a", "b", 1)
    cluster.receive(type(message)(1, sid("b"), sid("c"), 1, 1, 1))
    assert cluster["c"].role is Role.FOLLOWER
    assert not cluster.pending(Heartbeat)
