"""The single steps of replacing a leader with a bad link (rules 113-115). `test_bad_links.py` runs whole clusters."""

import pytest

from coordd.messages.peer import (
    AppendEntries,
    Heartbeat,
    LeaderPoll,
    LeaderPollResponse,
    ReplaceLeader,
    RequestVote,
    VoteResponse,
)
from coordd.raft import events
from coordd.raft.lateness import Lateness
from coordd.raft.output import Role
from coordd.raft.progress import BAD_LINK, FULL
from tests.support.raft.builders import append, vote_request
from tests.support.raft.cluster import RaftCluster, T, establish_leader, sid, with_leader

INTERVAL, LATE_AFTER = 0.06, 0.42
A, B, C = map(sid, "abc")
REPLACING, BACKING_OFF = "replacing a leader with a bad link", "backing off from leadership"

# --- measuring ---


def lateness() -> Lateness:
    subject = Lateness(T, INTERVAL)
    subject.heard(1, float("-inf"), LATE_AFTER, 0.0)
    return subject


def lasts_after(
    subject: Lateness, samples: int, *, every: float = INTERVAL, bytes_each: int = 0, at: float = 0
) -> bool:
    for count in range(samples):
        subject.sample(count * bytes_each, now := at + count * every)
    return now < subject.lasts_until


@pytest.mark.parametrize(("samples", "lasts"), [(14, False), (16, True)])
def test_lateness_lasts_after_three_timeouts(samples: int, lasts: bool) -> None:
    assert lasts_after(lateness(), samples) is lasts


@pytest.mark.parametrize(("every", "lasts"), [(0.2, True), (0.6, False), (60.0, False)])
def test_only_frequent_lateness_adds_up(every: float, lasts: bool) -> None:
    assert lasts_after(lateness(), 100, every=every) is lasts


@pytest.mark.parametrize(("bytes_each", "lasts"), [(500, True), (5_000, False)])
def test_rule_113_link_that_delivers_entries_is_busy_not_bad(bytes_each: int, lasts: bool) -> None:
    assert lasts_after(lateness(), 100, bytes_each=bytes_each) is lasts


def test_rule_113_replacements_are_ten_minutes_apart_and_stop_while_successors_are_late() -> None:
    subject = lateness()
    subject.replaced(1, 0.0)
    assert not subject.is_damped(1, 2.0)
    assert (subject.is_damped(2, 599.0), subject.is_damped(2, 600.0)) == (True, False)
    for began in range(10, 700, 20):
        assert lasts_after(subject, 20, at=began)
    assert (subject.is_damped(2, 700.0), subject.is_damped(2, 730.0)) == (True, False)


def test_rule_113_follower_agrees_after_three_recent_fast_answers() -> None:
    subject = lateness()
    agreed = []
    for count, round_trip in enumerate([0.001, 0.5, 0.5, 0.001, 0.001, 0.001, 0.001]):
        subject.answered(B, round_trip, now := 1.0 + count * INTERVAL)
        agreed.append(subject.agrees(B, now))
    assert agreed == [False] * 5 + [True] * 2


# --- deciding ---


def trickle(cluster: RaftCluster, seconds: float, names: str = "bc", *, saturated: bool = False) -> None:
    """Deliver heartbeats of a that announce a long timeout and echo nothing new. The followers reach each other."""
    cluster.isolate("a")
    for _ in range(round(seconds / 0.061)):
        cluster.advance(0.061)
        for name in names:
            heartbeat = Heartbeat(1, A, sid(name), 1, 0, 1, election_timeout=3.0, saturated=saturated)
            cluster.step(name, events.Received(heartbeat))
            cluster.tick(name)
        cluster.settle()


def test_rule_113_followers_replace_a_late_leader() -> None:
    cluster, _ = with_leader()
    trickle(cluster, 2.5)
    assert {cluster.role("b"), cluster.role("c")} == {Role.LEADER, Role.FOLLOWER}
    assert [cluster[name].log_events.count(REPLACING) for name in "bc"] == [1, 1]


def test_rule_113_minority_does_not_replace_the_leader() -> None:
    cluster, _ = with_leader("abcde")
    trickle(cluster, 2.0)
    assert REPLACING not in cluster["b"].log_events


def test_rule_115_saturated_leader_is_not_replaced() -> None:
    cluster, _ = with_leader()
    trickle(cluster, 2.0, saturated=True)
    assert REPLACING not in cluster["b"].log_events


@pytest.mark.parametrize("has_state", [True, False])
def test_follower_that_has_lost_the_leader_agrees_if_it_could_lead(has_state: bool) -> None:
    cluster, _ = with_leader()
    cluster.campaign("c")
    if not has_state:
        cluster.step("c", events.StateLost())
    cluster.receive(LeaderPoll(1, B, C, 7.0))
    assert cluster.sent(LeaderPollResponse) == [LeaderPollResponse(1, C, B, 7.0)] * has_state


def test_answers_count_only_while_the_leader_is_late() -> None:
    cluster, _ = with_leader()
    for _ in range(3):
        cluster.receive(LeaderPollResponse(1, C, B, cluster.now))
    assert REPLACING not in cluster["b"].log_events


def test_leader_is_not_judged_before_its_first_heartbeat() -> None:
    cluster, _ = with_leader()
    cluster.advance(1.0)
    cluster.receive(append(2, "c", "b", (1, 1), []))
    assert cluster.tick("b").next_deadline > cluster.now + INTERVAL


def test_rule_59_113_lease_grant_holds_while_the_leader_is_ignored() -> None:
    cluster, _ = with_leader()
    cluster.receive(ReplaceLeader(1, C, B, A))
    cluster.tick("b")
    granted = []
    for _ in range(2):
        cluster.advance(0.6 * cluster.settings.promise)
        cluster.tick("b")
        cluster.receive_and_persist(RequestVote(2, C, B, 9, 1, pre=True))
        granted.append(any(response.granted for response in cluster.sent(VoteResponse)))
    assert granted == [False, True]


def test_followers_return_to_the_leader_if_no_other_is_elected() -> None:
    cluster, leader = with_leader()
    for _ in range(2):
        cluster.receive(ReplaceLeader(1, C, B, A))
    cluster.run(3 * T)
    assert cluster.now - leader.progress("b").contact >= 3 * T
    cluster.run(2 * T)
    assert cluster["b"].replica.leader == A


# --- backoff ---


def cut_off_leader(cluster: RaftCluster) -> None:
    cluster.isolate("a")
    cluster.run(1.5)
    cluster.heal()
    cluster.run(0.5)


def priority_of_a(cluster: RaftCluster) -> int:
    return next(server for server in cluster.servers.values() if server.role is Role.LEADER).progress("a").priority


def skip(cluster: RaftCluster, seconds: float) -> None:
    """Bring the end of a's backoff closer, instead of running for minutes."""
    cluster["a"].replica.backoff_until -= seconds
    cluster.run(0.2)


def test_rule_114_replaced_leader_reports_the_lowest_priority_for_ten_minutes() -> None:
    cluster, _ = with_leader(priorities={"a": 1})
    cut_off_leader(cluster)
    skip(cluster, 595.0)
    assert priority_of_a(cluster) == BAD_LINK
    skip(cluster, 5.0)
    assert priority_of_a(cluster) == 1


def test_rule_114_backoff_doubles_if_the_link_fails_again_soon() -> None:
    cluster, server = with_leader()
    backoffs = []
    for waited in (0.0, 10.0, 700.0, 1_300.0, 5_000.0):
        skip(cluster, waited)
        leader = next(each for each in cluster.servers.values() if each.role is Role.LEADER)
        cluster.step(leader, events.TransferRequested(A))
        cluster.run(0.2)
        cut_off_leader(cluster)
        backoffs.append(server.replica.backoff_s)
    assert backoffs == [600, 600, 1_200, 2_400, 600]


def test_rule_114_suspended_leader_does_not_back_off() -> None:
    cluster, leader = with_leader()
    cluster.advance(5.0)
    cluster.tick("a")
    assert (leader.role, BACKING_OFF in leader.log_events) == (Role.FOLLOWER, False)


def test_rule_114_leader_that_lost_its_quorum_sits_out_until_no_other_has_won() -> None:
    cluster, leader = with_leader()
    cluster.crash("b")
    cluster.crash("c")
    leader.log_events.clear()
    cluster.run(10 * T)
    assert BACKING_OFF in leader.log_events
    assert "pre-candidate" not in leader.log_events
    cluster.run(5 * T)
    assert leader.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("is_needed", [True, False])
def test_rule_114_server_campaigns_at_once_if_its_longer_log_blocks_the_election(is_needed: bool) -> None:
    cluster, leader = with_leader()
    if is_needed:
        cluster.crash("c")
    cluster.run(1.0)
    cluster.isolate("a")
    while leader.role is Role.LEADER:
        cluster.heartbeat("a")
    cluster.heal()
    cluster.receive(vote_request(2, "b", "a", pre=True))
    cluster.tick("a")
    assert (leader.role is Role.PRE_CANDIDATE) is is_needed


@pytest.mark.parametrize(
    ("closed", "reconnected", "backs_off"), [("bc", "", False), ("b", "", True), ("bc", "b", True)]
)
def test_rule_114_leader_does_not_back_off_if_its_quorum_has_exited(
    closed: str, reconnected: str, backs_off: bool
) -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    cluster.heartbeat("a")
    for name in closed:
        cluster.step("a", events.PeerUnreachable(sid(name)))
    for name in reconnected:
        cluster.step("a", events.PeerConnected(sid(name)))
    cluster.run(2 * T)
    assert leader.role is not Role.LEADER
    assert (BACKING_OFF in leader.log_events) is backs_off


def test_rule_114_leader_backs_off_if_its_connections_time_out() -> None:
    cluster, leader = with_leader()
    leader.replica.timing.heard_leader(3.0)
    cluster.isolate("a")
    cluster.run(2.9)
    for server in (B, C):
        cluster.step("a", events.PeerUnreachable(server))
    cluster.run(T)
    assert BACKING_OFF in leader.log_events


def with_a_in_backoff(names: str = "abc") -> RaftCluster:
    """Return a cluster in which b leads, and a is a follower in its backoff."""
    cluster, _ = with_leader(names)
    cluster.isolate("a")
    while cluster.role("a") is Role.LEADER:
        cluster.heartbeat("a")
    cluster.drop()
    cluster.heal()
    establish_leader(cluster, "b")
    cluster.run(0.2)
    return cluster


def test_rule_114_server_does_not_sit_out_for_one_that_lacks_committed_entries() -> None:
    """c may not campaign (rule 112), so no request of c would end the sit-out."""
    cluster = with_a_in_backoff()
    cluster.step("b", events.PeerUnreachable(C))
    cluster.replicate("b", "x")
    cluster.heartbeat("b")
    for heartbeat in cluster.sent(Heartbeat):
        cluster.receive(heartbeat)
    cluster.drop()
    cluster.crash("b")
    assert cluster["c"].replica.log.last < cluster["c"].replica.freshness.commit
    cluster.run(2 * T)
    assert cluster.role("a") is Role.LEADER


def test_rule_59_114_lease_grant_holds_when_a_sit_out_ends() -> None:
    cluster = with_a_in_backoff()
    cluster.heartbeat_round("b")
    cluster.receive(vote_request(3, "c", "a", pre=True))
    roles = []
    for _ in range(2):
        cluster.advance(0.55 * T)
        cluster.tick("a")
        roles.append(cluster.role("a"))
    assert roles == [Role.FOLLOWER, Role.PRE_CANDIDATE]


def test_rule_114_successor_has_space_and_a_good_link() -> None:
    _, leader = with_leader("abcd")
    b, c, d = map(leader.progress, "bcd")
    b.match, c.priority, d.priority = 0, BAD_LINK, FULL
    assert leader.replica.best_successor([b, c, d]) == B
    assert leader.replica.best_successor([c, d]) == C


# --- saturation ---


def propose_bulk(cluster: RaftCluster, name: str) -> list[tuple[str, float]]:
    """Propose 80 kB. Return the messages for c: each heartbeat's timeout, and each append's number of entries."""
    cluster.propose(name, *["x" * 20_000] * 4)
    return [
        ("append", len(m.slice.entries)) if isinstance(m, AppendEntries) else ("heartbeat", m.election_timeout)
        for m in cluster.pending(receiver="c")
        if isinstance(m, AppendEntries | Heartbeat)
    ]


def test_rule_115_longer_timeout_precedes_small_appends_while_a_predecessor_backs_off() -> None:
    cluster = with_a_in_backoff()
    leader = cluster["b"]
    assert propose_bulk(cluster, "b") == [("heartbeat", 3.0)] + [("append", 1)] * 4
    cluster.settle()
    cluster.run(6.5)
    assert leader.replica.election_timeout == cluster["c"].replica.election_timeout == T


def test_rule_115_caution_ends_if_the_predecessor_is_shut_down_in_its_backoff() -> None:
    cluster = with_a_in_backoff()
    cluster.crash("a")
    cluster["b"].progress("a").contact -= 600.0
    cluster.heartbeat_round("b")
    assert propose_bulk(cluster, "b") == [("append", 4)]


def test_rule_115_leader_is_not_cautious_after_a_transfer() -> None:
    cluster, _ = with_leader()
    cluster.step("a", events.TransferRequested(B))
    cluster.settle()
    assert propose_bulk(cluster, "b") == [("append", 4)]
