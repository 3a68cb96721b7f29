"""Rules B of the core (rules 14-33): who may campaign, who may vote, what moves a timer, who is heard."""

import msgspec
import pytest

from coordd.errors import InvariantError
from coordd.messages.entry import encode_configuration
from coordd.messages.peer import AppendEntries, Heartbeat, HeartbeatResponse, RaftMessage, RequestVote, VoteResponse
from coordd.raft.events import Received, SnapshotReceived
from coordd.raft.output import Role
from coordd.types import HardState, Index, SnapshotMeta, Term
from tests.unit.raft.builders import append, grant, heartbeat, heartbeat_answered, order, refusal, rejected, request
from tests.unit.raft.cluster import Cluster, configuration, ready, sid, with_leader

T = 0.3


def votes(cluster: Cluster, sender: str | None = None) -> list[tuple[str, Term, bool, bool]]:
    """(receiver, term, granted, pre) of the answers under way."""
    return [(m.receiver, m.term, m.granted, m.pre) for m in cluster.sent(VoteResponse, sender)]


# --- logs decide (rules 14, 15, 27, 29) -------------------------------------------------------------------------------


@pytest.mark.parametrize("pre", [False, True])
@pytest.mark.parametrize(
    ("last", "granted"),
    [((1, 3), True), ((5, 1), False), ((2, 2), False), ((3, 2), True), ((9, 2), True), ((3, 1), False)],
)
def test_rule_14_logs_compare_by_last_term_first(last: tuple[Index, Term], granted: bool, pre: bool) -> None:
    cluster = Cluster(logs={"a": [1, 2, 2]})
    cluster.advance(1)
    cluster.receive(request(9, "b", "a", last, pre=pre))
    cluster.persist("a")
    assert votes(cluster) == [("b", 9 if granted or not pre else 2, granted, pre)]


def test_rule_14_the_last_entrys_term_counts_not_the_current_one() -> None:
    cluster = Cluster(logs={"a": [1]}, terms={"a": 5})
    cluster.advance(1)
    cluster.receive(request(6, "b", "a", (1, 1)))
    cluster.persist("a")
    assert votes(cluster) == [("b", 6, True, False)]


def test_rule_15_the_same_candidate_gets_its_vote_again() -> None:
    cluster = Cluster()
    cluster.advance(1)
    for _ in range(2):
        cluster.receive(request(1, "b", "a"))
        cluster.persist("a")
        assert votes(cluster) == [("b", 1, True, False)]
        cluster.network.clear()


def test_rule_15_the_same_candidate_gets_its_vote_again_after_a_restart() -> None:
    cluster = Cluster()
    cluster.advance(1)
    cluster.receive(request(1, "b", "a"))
    cluster.persist("a")
    cluster.network.clear()
    cluster.crash("a")
    cluster.restart("a")
    cluster.receive(request(1, "b", "a"))
    cluster.receive(request(1, "c", "a"))
    assert votes(cluster) == [("b", 1, True, False), ("c", 1, False, False)]


@pytest.mark.parametrize("pre", [False, True])
def test_rule_27_a_learner_votes_when_asked(pre: bool) -> None:
    """It may be a voter and not know it yet."""
    cluster = Cluster(("a", "b"), ("d",))
    cluster.advance(1)
    cluster.receive(request(1, "b", "d", pre=pre))
    cluster.persist("d")
    assert votes(cluster) == [("b", 1, True, pre)]


def test_rule_29_unknown_candidate_is_treated_like_any_other() -> None:
    cluster = Cluster()
    cluster.advance(1)
    cluster.receive(request(1, "z", "a"))
    cluster.persist("a")
    assert votes(cluster) == [("z", 1, True, False)]


def test_a_vote_is_counted_once_whatever_is_repeated() -> None:
    cluster = Cluster(tuple("abcde"))
    server = cluster.stand("a")
    for _ in range(3):
        cluster.receive(grant(1, "b", "a"))
    assert server.role is Role.CANDIDATE


# --- timers (rules 16, 17) --------------------------------------------------------------------------------------------


def test_rule_16_election_timer_is_never_shorter_than_leader_stickiness() -> None:
    for seed in range(50):
        cluster = Cluster(seed=seed)
        cluster.receive(heartbeat(1, "b", "a"))
        assert cluster["a"].replica.election_due >= cluster["a"].replica.leader_contact + T


@pytest.mark.parametrize("what", ["refused vote", "pre-vote", "refused pre-vote", "stale beat", "stale append"])
def test_rule_17_this_does_not_reset_the_timer(what: str) -> None:
    cluster = Cluster(logs={"a": [1, 2]}, terms={"a": 2})
    cluster.advance(T)
    due = cluster["a"].replica.election_due
    messages: dict[str, RaftMessage] = {
        "refused vote": request(3, "b", "a"),
        "pre-vote": request(3, "b", "a", (2, 2), pre=True),
        "refused pre-vote": request(3, "b", "a", pre=True),
        "stale beat": heartbeat(1, "b", "a"),
        "stale append": append(1, "b", "a"),
    }
    cluster.receive(messages[what])
    assert cluster["a"].replica.election_due == due


@pytest.mark.parametrize("what", ["beat", "append", "granted vote", "rejected append"])
def test_rule_17_this_resets_the_timer(what: str) -> None:
    cluster = Cluster(logs={"a": [1, 2]}, terms={"a": 2})
    cluster.advance(T)
    messages: dict[str, RaftMessage] = {
        "beat": heartbeat(2, "b", "a"),
        "append": append(2, "b", "a", (2, 2)),
        "granted vote": request(3, "b", "a", (2, 2)),
        "rejected append": append(2, "b", "a", (7, 2)),
    }
    cluster.receive(messages[what])
    assert cluster["a"].replica.election_due >= cluster.now + T


# --- pre-vote (rules 18 - 21) -----------------------------------------------------------------------------------------


def test_rule_18_a_pre_candidate_names_the_next_term_and_keeps_its_own() -> None:
    cluster = Cluster(terms=dict.fromkeys("abc", 4))
    cluster.campaign("a")
    assert cluster.pending(RequestVote) == [request(5, "a", peer, pre=True) for peer in "bc"]
    assert (cluster["a"].replica.term, cluster["a"].replica.vote, len(cluster["a"].jobs)) == (4, None, 0)
    assert cluster["a"].role is Role.PRE_CANDIDATE


def test_rule_18_a_pre_vote_changes_no_term_and_writes_nothing() -> None:
    cluster = Cluster(terms=dict.fromkeys("abc", 4))
    cluster.advance(1)
    cluster.receive(request(9, "b", "a", pre=True))
    assert (cluster["a"].replica.term, cluster["a"].replica.vote, len(cluster["a"].jobs)) == (4, None, 0)
    assert votes(cluster) == [("b", 9, True, True)], "a grant carries the term asked about"


def test_rule_18_a_refused_pre_vote_carries_the_own_term_and_the_asker_adopts_it() -> None:
    cluster = Cluster(logs={"b": [1, 1]}, terms={"a": 4, "b": 7, "c": 4})
    cluster.campaign("a")
    cluster.deliver(RequestVote, receiver="b")
    cluster.persist("b")
    assert votes(cluster, "b") == [("a", 7, False, True)]
    cluster.deliver(VoteResponse)
    assert (cluster["a"].replica.term, cluster["a"].role) == (7, Role.FOLLOWER)


def test_rule_19_pre_votes_are_not_counted_as_votes() -> None:
    cluster = Cluster(terms=dict.fromkeys("abc", 4))
    server = cluster.stand("a")
    assert server.replica.term == 5
    cluster.receive(grant(5, "b", "a", pre=True))
    cluster.receive(grant(6, "b", "a", pre=True))
    assert cluster.role("a") is Role.CANDIDATE
    cluster.receive(grant(5, "b", "a"))
    assert cluster.role("a") is Role.LEADER


def test_rule_19_votes_are_not_counted_as_pre_votes() -> None:
    cluster = Cluster(terms=dict.fromkeys("abc", 4))
    cluster.stand("a")
    cluster.campaign("a")
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.PRE_CANDIDATE, 5)
    cluster.receive(grant(5, "b", "a"))
    assert cluster["a"].role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("term", [4, 5, 7])
def test_rule_19_a_pre_vote_for_another_term_is_not_counted(term: Term) -> None:
    cluster = Cluster(terms=dict.fromkeys("abc", 5))
    cluster.campaign("a")
    cluster.receive(grant(term, "b", "a", pre=True))
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.PRE_CANDIDATE, 5)
    cluster.receive(grant(6, "b", "a", pre=True))
    assert (cluster["a"].role, cluster["a"].replica.term) == (Role.CANDIDATE, 6)


def test_rule_19_unsolicited_vote_responses_are_ignored() -> None:
    cluster = Cluster()
    cluster.receive(refusal(0, "b", "a", pre=True))
    ready(cluster)
    cluster.receive(refusal(1, "b", "a"))
    cluster.receive(refusal(1, "c", "a"))
    assert cluster["a"].role is Role.LEADER


@pytest.mark.parametrize("role", [Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_rule_20_a_campaign_begins_without_leader_and_with_a_clean_tally(role: Role) -> None:
    cluster = Cluster(tuple("abcde"))
    ready(cluster, "b")
    assert str(cluster["a"].replica.leader) == "b"
    cluster.isolate("b")
    (cluster.campaign if role is Role.PRE_CANDIDATE else cluster.stand)("a")
    assert cluster.role("a") is role
    assert not cluster["a"].replica.leader
    assert set(cluster["a"].replica.votes) == {"a"}


def test_rule_20_votes_of_an_earlier_campaign_do_not_help_a_later_one() -> None:
    cluster = Cluster(tuple("abcde"))
    cluster.stand("a")
    cluster.receive(grant(1, "b", "a"))
    cluster.stand("a")
    assert cluster["a"].replica.term == 2
    cluster.receive(grant(1, "d", "a"))
    cluster.receive(grant(2, "c", "a"))
    assert cluster["a"].role is Role.CANDIDATE


def test_rule_21_a_pre_vote_never_clears_a_vote() -> None:
    cluster = Cluster()
    cluster.advance(1)
    cluster.receive(request(1, "b", "a"))
    cluster.receive(request(2, "c", "a", pre=True))
    cluster.receive(request(1, "c", "a", pre=True))
    cluster.receive(request(1, "c", "a"))
    cluster.persist("a")
    assert votes(cluster) == [
        ("b", 1, True, False),
        ("c", 2, True, True),
        ("c", 1, False, True),
        ("c", 1, False, False),
    ]
    assert cluster["a"].replica.vote == "b"


def test_pre_vote_for_the_current_term_is_treated_like_a_vote() -> None:
    cluster = Cluster(terms={"a": 1})
    cluster.advance(1)
    cluster.receive(request(1, "b", "a", pre=True))
    assert votes(cluster) == [("b", 1, True, True)]
    cluster.network.clear()
    cluster.receive(heartbeat(1, "c", "a"))
    cluster.receive(request(1, "b", "a", pre=True))
    assert votes(cluster) == [("b", 1, False, True)]


# --- nobody is stuck (rules 22, 26, 30) -------------------------------------------------------------------------------


@pytest.mark.parametrize("pre", [False, True])
def test_rule_22_a_low_term_request_is_answered_with_the_higher_term(pre: bool) -> None:
    cluster = Cluster(terms={"a": 5})
    cluster.receive(request(3, "b", "a", (9, 3), pre=pre))
    assert votes(cluster) == [("b", 5, False, pre)]


@pytest.mark.parametrize("kind", ["append", "beat"])
def test_rule_22_a_low_term_leader_is_answered_with_the_higher_term(kind: str) -> None:
    cluster = Cluster(terms={"a": 5})
    cluster.receive(append(3, "b", "a", terms=[3]) if kind == "append" else heartbeat(3, "b", "a"))
    (answer,) = cluster.pending(sender="a")
    assert (answer.receiver, answer.term) == ("b", 5)
    assert cluster["a"].log() == []


def test_rule_22_a_stuck_candidate_of_a_higher_term_is_freed() -> None:
    """etcd's FreeStuckCandidateWithCheckQuorum: a higher term and a shorter log; it can't win, and must not stay outside."""
    cluster, _ = with_leader()
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.settle()
    cluster["c"].disk.hard_state = HardState(7, sid("c"), 0)
    cluster.crash("c")
    cluster.restart("c")
    assert cluster["c"].replica.term == 7
    cluster.heal()
    cluster.run(3 * T)
    leader = next(server for server in cluster.servers.values() if server.role is Role.LEADER)
    assert leader.replica.term > 7
    assert cluster["c"].replica.leader == leader.id
    assert cluster["c"].entries() == leader.entries()


def test_rule_26_a_learner_does_not_campaign() -> None:
    cluster = Cluster(("a", "b"), ("d",))
    cluster.run(5)
    assert cluster["d"].replica.term == next(s.replica.term for s in cluster.servers.values() if s.role is Role.LEADER)
    cluster.crash("a")
    cluster.crash("b")
    cluster.clear_trace()
    cluster.run(5)
    assert cluster["d"].role is Role.FOLLOWER
    assert not cluster.pending(RequestVote)


def test_rule_26_a_server_without_configuration_does_not_campaign() -> None:
    cluster = Cluster()
    cluster.add("z", empty=True)
    cluster.campaign("z")
    assert (cluster["z"].role, cluster["z"].replica.term, cluster.network) == (Role.FOLLOWER, 0, [])


def test_rule_26_a_demoted_voter_with_a_higher_term_can_still_push_it() -> None:
    cluster = Cluster(("a", "b"), ("d",), terms={"d": 6})
    cluster.run(5)
    leaders = [server for server in cluster.servers.values() if server.role is Role.LEADER]
    assert [leader.replica.term > 6 for leader in leaders] == [True]
    assert cluster["d"].replica.leader == leaders[0].id


@pytest.mark.parametrize("answer", ["append", "rejection", "beat", "vote", "refused vote", "pre-vote refusal"])
def test_rule_30_a_higher_term_in_any_reply_ends_a_leadership(answer: str) -> None:
    cluster, server = with_leader()
    session = server.progress("b").session
    messages: dict[str, RaftMessage] = {
        "append": append(9, "b", "a"),
        "rejection": msgspec.structs.replace(rejected(cluster, "a", "b", 1, (0, 0)), term=9),
        "beat": HeartbeatResponse(9, sid("b"), sid("a"), session, 1, 0),
        "vote": grant(9, "b", "a"),
        "refused vote": refusal(9, "b", "a"),
        "pre-vote refusal": refusal(9, "b", "a", pre=True),
    }
    cluster.receive(messages[answer])
    assert (server.role, server.replica.term, server.replica.vote) == (Role.FOLLOWER, 9, None), "adopted, not granted"


def test_rule_31_the_leader_is_forgotten_when_the_term_moves_on_without_one() -> None:
    cluster, _ = with_leader()
    cluster.advance(T)
    cluster.receive(request(5, "c", "b", (9, 9)))
    assert cluster["b"].replica.leader is None


# --- stickiness and check-quorum (rules 23 - 25, 32, 33, 61) ----------------------------------------------------------


@pytest.mark.parametrize("pre", [False, True])
@pytest.mark.parametrize("hearer", ["a", "b"])
def test_rule_25_follower_with_a_live_leader_ignores_candidates(hearer: str, pre: bool) -> None:
    """Follower and leader alike: no answer, no new term, no write."""
    cluster, _ = with_leader()
    before = cluster[hearer].replica.term
    cluster.receive(request(9, "c", hearer, (9, 9), pre=pre))
    assert (cluster[hearer].replica.term, cluster.network, len(cluster[hearer].jobs)) == (before, [], 0)


@pytest.mark.parametrize("pre", [False, True])
def test_rule_25_candidates_are_considered_again_after_an_election_timeout(pre: bool) -> None:
    cluster, _ = with_leader()
    cluster.advance(T)
    cluster.receive(request(9, "c", "b", (9, 9), pre=pre))
    cluster.persist("b")
    assert votes(cluster) == [("c", 9, True, pre)]


# --- a leader that can't be reached -----------------------------------------------------------------------------------


def silent(gone: str, names: str = "abc") -> Cluster:
    """Nobody hears the leader `a` any more, and its promises end at this moment. Those in `gone` have looked for it in vain."""
    cluster, _ = with_leader(names)
    cluster.crash("a")
    cluster.advance(cluster.settings.promise)
    for name in gone:
        cluster.tick(name, leader_gone=True)
    return cluster


@pytest.mark.parametrize("pre", [False, True])
def test_rule_25_59_unreachable_leader_keeps_its_lease(pre: bool) -> None:
    """Its connections may have broken while it lives. Beyond the promise only those wait who could reach it."""
    cluster = silent("b")
    cluster.advance(-0.001)
    cluster.receive(request(9, "c", "b", (9, 9), pre=pre))
    assert votes(cluster) == []
    cluster.advance(0.001)
    cluster.receive(request(9, "b", "c", (9, 9), pre=pre))
    assert votes(cluster) == []
    cluster.receive(request(9, "c", "b", (9, 9), pre=pre))
    cluster.persist("b")
    assert votes(cluster) == [("c", 9, True, pre)]


def test_followers_of_a_leader_that_is_gone_campaign_soon_and_one_after_the_other() -> None:
    cluster = silent("bcde", "abcde")
    dues = [cluster[name].replica.election_due - cluster.now for name in "bcde"]
    assert dues == pytest.approx([0.05 * T, 0.15 * T, 0.25 * T, 0.35 * T])


def test_a_leader_that_can_be_reached_is_waited_for_and_looked_for_again() -> None:
    cluster = silent("")
    due = cluster["b"].replica.election_due
    deadline = cluster.tick("b").next_deadline
    assert cluster["b"].replica.election_due == due
    assert deadline == pytest.approx(min(due, cluster.now + cluster.settings.heartbeat_interval))
    cluster.now = deadline
    cluster.tick("b", leader_gone=True)
    assert cluster["b"].replica.election_due <= cluster.now + 0.05 * T


def test_failed_campaign_after_losing_the_leader_is_retried_soon() -> None:
    """Timers begin above the time for which others are deaf, and these are not."""
    cluster = silent("bc")
    for _ in range(10):
        cluster.now = cluster["b"].replica.election_due
        cluster.tick("b")
        assert cluster["b"].role is Role.PRE_CANDIDATE
        assert 0.1 * T <= cluster["b"].replica.election_due - cluster.now < T


def test_candidates_that_shared_the_votes_of_a_leader_that_is_gone_try_again_soon() -> None:
    cluster = silent("bc")
    cluster.now = cluster["b"].replica.election_due
    cluster.tick("b")
    cluster.receive(grant(2, "c", "b", pre=True))
    cluster.persist("b")
    cluster.receive(refusal(2, "c", "b"))  # the third does not answer
    assert cluster["b"].role is Role.FOLLOWER
    assert cluster["b"].replica.election_due - cluster.now < T


def test_a_leader_that_came_back_with_a_shorter_log_is_asked_for_the_vote_that_only_it_can_give() -> None:
    cluster, _ = with_leader("ab")
    cluster.propose("a", "durable at the follower only")
    cluster.deliver()
    cluster.persist("b")
    cluster.crash("a")
    cluster.invalidate()
    cluster.advance(cluster.settings.promise)
    cluster.tick("b", leader_gone=True)
    cluster.restart("a")
    cluster.run(10 * T)
    assert cluster.role("b") is Role.LEADER


# --- more of stickiness -----------------------------------------------------------------------------------------------


def test_rule_25_pre_candidate_considers_candidates_despite_a_recent_leader() -> None:
    cluster, _ = with_leader()
    cluster.crash("a")
    cluster.campaign("b")
    cluster.receive(request(2, "c", "b", (9, 9), pre=True))
    assert votes(cluster) == [("c", 2, True, True)]


@pytest.mark.parametrize("what", ["pre-vote refusal", "refused vote", "beat answer"])
def test_rule_25_higher_term_alone_does_not_end_the_lease_grant(what: str) -> None:
    """The leader's lease rests on it: whoever answered a heartbeat is deaf for T, also if a late answer of somebody else
    teaches it a higher term meanwhile."""
    cluster = Cluster(terms=dict.fromkeys("abc", 1))
    cluster.advance(1)
    cluster.receive(heartbeat(1, "a", "b"))
    assert [type(m) for m in cluster.invalidate()] == [HeartbeatResponse]
    messages: dict[str, RaftMessage] = {
        "pre-vote refusal": refusal(2, "c", "b", pre=True),
        "refused vote": refusal(2, "c", "b"),
        "beat answer": HeartbeatResponse(2, sid("c"), sid("b"), 1, 1, 1),
    }
    cluster.receive(messages[what])
    cluster.persist("b")
    assert cluster["b"].replica.term == 2
    cluster.advance(T / 2)
    cluster.receive(request(3, "c", "b", pre=True))
    cluster.receive(request(3, "c", "b"))
    cluster.persist("b")
    assert cluster.network == []
    cluster.advance(T / 2)
    cluster.receive(request(3, "c", "b"))
    cluster.persist("b")
    assert votes(cluster) == [("c", 3, True, False)]


@pytest.mark.parametrize("pre", [False, True])
def test_rule_24_the_leader_itself_may_ask(pre: bool) -> None:
    """hc#606: 2 of 3 without a leader for ever, because the old leader's questions were not heard."""
    cluster, _ = with_leader()
    cluster.receive(request(2, "a", "b", (1, 1), pre=pre))
    cluster.persist("b")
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


def test_rule_23_a_partially_connected_server_does_not_make_leadership_flap() -> None:
    """b and c can't hear each other, a hears both: whoever leads stays leader (pre-vote alone would not do)."""
    cluster = Cluster()
    ready(cluster, "b")
    cluster.cut = {(sid("b"), sid("c")), (sid("c"), sid("b"))}
    term = cluster["b"].replica.term
    cluster.run(20 * T)
    assert (cluster["b"].role, cluster["b"].replica.term) == (Role.LEADER, term)


def test_rule_23_check_quorum_ends_a_leadership_without_contact() -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    cluster.run(T / 2)
    assert cluster.role("a") is Role.LEADER
    cluster.run(T)
    assert cluster.role("a") is not Role.LEADER
    assert "lost contact with the quorum" in leader.facts


def test_rule_23_check_quorum_counts_voters_only() -> None:
    cluster, leader = with_leader(learners=("d", "e"))
    cluster.isolate("a", "d", "e")
    cluster.run(1.5 * T)
    assert leader.role is not Role.LEADER


def test_rule_33_a_leader_that_is_not_heard_steps_down() -> None:
    """One-way links: what counts as contact is an answer, not a message of the other's own."""
    cluster, leader = with_leader()
    cluster.cut = {(sid("a"), sid("b")), (sid("a"), sid("c"))}
    for _ in range(8):
        cluster.advance(T / 5)
        cluster.receive(request(2, "b", "a", (9, 9), pre=True))
        cluster.tick("a")
        cluster.settle()
    assert leader.role is not Role.LEADER


def test_rule_33_leader_that_can_send_but_not_receive_steps_down() -> None:
    """One-way links, the other way round: its followers stay loyal for as long as it speaks."""
    cluster, _ = with_leader()
    cluster.cut = {(sid("b"), sid("a")), (sid("c"), sid("a"))}
    cluster.run(T - 0.01)
    assert cluster.role("a") is Role.LEADER
    cluster.run(6 * T)
    assert cluster.role("a") is not Role.LEADER
    assert [s.id for s in cluster.servers.values() if s.role is Role.LEADER]


def test_rule_61_a_restarted_server_gives_no_vote_for_one_election_timeout() -> None:
    cluster, _ = with_leader()
    cluster.crash("b")
    cluster.restart("b")
    cluster.advance(T * 0.9)
    cluster.receive(request(9, "c", "b", (9, 9), pre=True))
    cluster.receive(request(9, "c", "b", (9, 9)))
    cluster.persist("b")
    assert (cluster.network, cluster["b"].replica.term) == ([], 1)
    cluster.advance(T * 0.1 + 1e-6)
    cluster.receive(request(9, "c", "b", (9, 9)))
    cluster.persist("b")
    assert votes(cluster) == [("c", 9, True, False)]


def test_rule_61_lease_granted_in_a_term_that_was_not_yet_durable_is_honoured() -> None:
    """A heartbeat is answered before the term is on disk; the restarted server must be deaf all the same."""
    cluster = Cluster()
    cluster.receive(heartbeat(1, "a", "b"))
    assert [m.term for m in cluster.invalidate(HeartbeatResponse)] == [1]
    cluster.crash("b")
    cluster.restart("b")
    assert cluster["b"].replica.term == 0
    cluster.advance(T / 2)
    cluster.receive(request(2, "c", "b"))
    cluster.persist("b")
    assert cluster.network == []


# --- whole elections --------------------------------------------------------------------------------------------------


def test_rule_61_sole_voter_by_an_uncommitted_change_waits_like_any_other() -> None:
    """The others may have elected without it: its own configuration may yet be replaced, and they hold a lease."""
    cluster = Cluster(("a", "b"))
    alone = encode_configuration(configuration("a", "b"))
    cluster["a"].disk.entries = [(1, alone)]
    cluster["a"].disk.configurations = {1: configuration("a", "b")}
    cluster["a"].disk.hard_state = HardState(1, None, 0)
    cluster.crash("a")
    cluster.restart("a")
    assert cluster["a"].replica.voter_sets == (("a",),)
    assert cluster["a"].replica.election_due >= cluster.now + T


def test_rule_2_a_candidate_whose_own_vote_is_not_durable_begins_no_newer_term() -> None:
    cluster = Cluster()
    cluster.campaign("a")
    cluster.receive(grant(1, "b", "a", pre=True))
    cluster.network.clear()
    cluster.campaign("a")
    assert (cluster.role("a"), cluster["a"].replica.term, cluster.network) == (Role.CANDIDATE, 1, [])
    cluster.persist("a")
    cluster.network.clear()
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_rule_28_no_server_becomes_leader_while_installing_a_snapshot() -> None:
    cluster = Cluster()
    cluster.stand("a")
    meta = SnapshotMeta(5, 1, 0, cluster.configuration, 0)
    cluster.step("a", SnapshotReceived(1, sid("b"), 1, meta))
    cluster.receive(grant(1, "b", "a"))
    assert cluster.role("a") is Role.FOLLOWER


def test_message_for_another_server_is_ignored() -> None:
    cluster = Cluster()
    output = cluster.step("a", _received(append(3, "b", "c", terms=[3])))
    assert (cluster["a"].replica.term, output.write) == (0, None)


def test_two_leaders_in_one_term_are_a_reason_to_stop() -> None:

    cluster, _ = with_leader()
    with pytest.raises(InvariantError, match="two leaders in one term"):
        cluster.receive(append(1, "b", "a"))


def test_timeout_now_is_ignored_by_candidates_and_from_unknown_servers() -> None:
    """Rule 88: TimeoutNow is for a follower, from its leader, in its term."""
    cluster, _ = with_leader()
    for message in (order(2, "a", "b"), order(0, "a", "b"), order(1, "c", "b")):
        cluster.receive(message)
        assert (cluster["b"].role, cluster["b"].replica.term) == (Role.FOLLOWER, 1)
    cluster.campaign("b")
    cluster.receive(order(1, "a", "b"))
    assert cluster["b"].role is Role.PRE_CANDIDATE
    assert not cluster.pending(AppendEntries)


def test_an_answer_to_a_heartbeat_is_only_for_a_leader() -> None:
    cluster, _ = with_leader()
    message = heartbeat_answered(cluster, "a", "b", 1)
    cluster.receive(type(message)(1, sid("b"), sid("c"), 1, 1, 1))
    assert cluster["c"].role is Role.FOLLOWER
    assert not cluster.pending(Heartbeat)


def _received(message: AppendEntries) -> Received:

    return Received(message)
