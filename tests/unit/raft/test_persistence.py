"""Tests of durability (rules 1-13, 97-99, 109-112): what waits for the disk, restarts, and disks that lose data."""

import copy

import msgspec
import pytest

from coordd.messages.peer import AppendEntries, AppendResponse, Heartbeat, HeartbeatResponse, RequestVote, VoteResponse
from coordd.raft import events
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from coordd.types import Index
from tests.support.raft.builders import (
    accepted,
    append,
    confirm_round,
    heartbeat,
    timeout_now,
    vote_granted,
    vote_request,
)
from tests.support.raft.cluster import RaftCluster, RaftServer, T, establish_leader, sid, with_leader

# --- what waits for the disk (rules 1 - 5, 109) -----------------------------------------------------------------------


def test_rule_1_vote_is_sent_after_term_and_vote_are_durable() -> None:
    cluster = RaftCluster()
    cluster.advance(1)
    output = cluster.output_of(vote_request(3, "b", "a"))
    assert output.write is not None
    assert (output.write.hard_state.term, output.write.hard_state.vote) == (3, "b")
    assert cluster.sent(VoteResponse) == []
    cluster.persist("a")
    assert cluster.sent(VoteResponse) == [vote_granted(3, "a", "b")]


@pytest.mark.parametrize("kind", ["append", "vote", "refused vote", "heartbeat", "answer"])
def test_rule_1_newer_term_is_written_in_the_step_that_adopts_it(kind: str) -> None:
    cluster, _ = with_leader(logs={"a": [2]})
    cluster.advance(T)
    message = {
        "append": append(9, "b", "a", (2, 3)),
        "vote": vote_request(9, "b", "a", (9, 9), transfer=True),
        "refused vote": vote_request(9, "b", "a", transfer=True),
        "heartbeat": heartbeat(9, "b", "a"),
        "answer": HeartbeatResponse(9, sid("b"), sid("a"), 1, 1, 0),
    }
    output = cluster.output_of(message[kind])
    assert output.write is not None
    assert output.write.hard_state.term == 9


def test_rule_2_own_vote_counts_once_it_is_durable() -> None:
    cluster = RaftCluster()
    cluster.campaign("a")
    cluster.network.clear()
    cluster.receive(vote_granted(1, "b", "a", pre=True))
    assert cluster["a"].role is Role.CANDIDATE
    cluster.receive(vote_granted(1, "b", "a"))
    assert cluster.role("a") is Role.CANDIDATE, "one vote of three"
    cluster.persist("a")
    assert cluster.role("a") is Role.LEADER


def test_rule_2_single_server_waits_for_its_disk() -> None:
    cluster = RaftCluster(("a",))
    cluster.campaign("a")
    assert cluster.role("a") is Role.CANDIDATE
    cluster.persist("a")
    assert cluster.role("a") is Role.LEADER
    assert cluster["a"].replica.log.commit == 0
    cluster.persist("a")
    assert cluster["a"].replica.log.commit == 1


def test_rule_2_earlier_write_does_not_make_the_own_vote_durable() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1]))
    cluster.advance(2 * T)
    cluster.tick("a")
    cluster.receive(vote_granted(2, "b", "a", pre=True))
    cluster.receive(vote_granted(2, "b", "a"))
    assert len(cluster["a"].jobs) == 2
    cluster.persist("a", 1)
    assert cluster.role("a") is Role.CANDIDATE
    cluster.persist("a", 1)
    assert cluster.role("a") is Role.LEADER


def test_rule_3_term_and_entries_are_one_write() -> None:
    cluster = RaftCluster()
    output = cluster.output_of(append(4, "b", "a", terms=[3, 4]))
    assert output.write is not None
    assert output.write.slice is not None
    assert (output.write.hard_state.term, output.write.slice.last) == (4, 2)


def test_rule_4_ack_is_sent_after_the_entries_are_durable() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1]))
    assert cluster.sent(AppendResponse) == []
    cluster.persist("a")
    assert [m.index for m in cluster.sent(AppendResponse)] == [2]


def test_rule_4_rejection_waits_for_the_disk_but_heartbeat_response_does_not() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1]))
    cluster.receive(append(1, "b", "a", (7, 1)))
    cluster.receive(heartbeat(1, "b", "a"))
    assert [type(m) for m in cluster.pending(sender="a")] == [HeartbeatResponse]
    cluster.persist("a")
    assert len(cluster.sent(AppendResponse)) == 2


def test_rule_5_commit_index_alone_causes_no_write() -> None:
    cluster = RaftCluster()
    cluster.receive_and_persist(append(1, "b", "a", terms=[1]))
    output = cluster.output_of(heartbeat(1, "b", "a", commit=1))
    assert (output.write, output.committed) == (None, 1)
    output = cluster.output_of(append(1, "b", "a", (1, 1), [1]))
    assert output.write is not None
    assert output.write.hard_state.commit == 1, "it travels with the next write"


def test_rule_5_single_server_recommits_after_losing_its_commit_index() -> None:
    cluster = RaftCluster(("a",), logs={"a": [1, 1, 1]})
    assert cluster["a"].replica.log.commit == 0
    cluster.run(0)
    assert cluster["a"].replica.log.commit == 4
    assert cluster["a"].disk.applied == 4


def test_rule_6_single_server_commits_after_its_own_fsync() -> None:
    cluster, leader = with_leader(("a",))
    cluster.propose("a", "x")
    cluster.propose("a", "y")
    assert (leader.replica.log.commit, leader.to_apply) == (1, 1)
    cluster.persist("a", 1)
    assert (leader.replica.log.commit, leader.to_apply) == (2, 2)
    cluster.persist("a")
    assert (leader.replica.log.commit, leader.to_apply) == (3, 3)


def test_rule_12_committed_entries_are_reported_again_after_a_restart() -> None:
    cluster, _ = with_leader()
    cluster["b"].auto_apply = False
    cluster.replicate("a", "x", "y")
    cluster.replicate("a", "z")
    cluster.crash("b")
    assert cluster["b"].disk.applied == 1
    output = cluster.restart("b")
    assert output.committed == 3, "as far as the hint on disk knows"
    assert cluster["b"].replica.log.applied == 1


def test_rule_109_vote_request_is_sent_after_term_vote_and_log_are_durable() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1]))
    cluster.network.clear()
    cluster.advance(2 * T)
    cluster.tick("a")
    assert [m.pre for m in cluster.sent(RequestVote)] == [True, True], "a pre-vote needs no durable state"
    cluster.network.clear()
    cluster.receive(vote_granted(2, "b", "a", pre=True))
    assert cluster.sent(RequestVote) == []
    cluster.persist("a", 1)
    assert cluster.sent(RequestVote) == []
    cluster.persist("a", 1)
    assert [(m.last_index, m.last_term) for m in cluster.sent(RequestVote)] == [(2, 1)] * 2


# --- late completions (rules 97, 98) ----------------------------------------------------------------------------------


def test_rule_97_completion_does_not_cover_replaced_entries() -> None:
    """This is the ABA problem: entries 2-3 of term 1 are replaced by entries of term 2, and then restored."""
    cluster = RaftCluster()
    a = cluster["a"]
    cluster.receive(append(1, "b", "a", terms=[1, 1, 1]))
    cluster.receive(append(2, "c", "a", (1, 1), [2, 2]))
    cluster.receive(append(3, "b", "a", (1, 1), [1, 1]))
    assert len(a.jobs) == 3
    cluster.persist("a", 1)
    assert (a.replica.log.durable, a.disk.last) == (1, 3), "3 is on disk, but will be replaced by the next write"
    cluster.persist("a", 1)
    assert a.replica.log.durable == 1
    assert cluster.sent(AppendResponse) == [], "acknowledgements of older terms are void"
    cluster.persist("a", 1)
    assert a.replica.log.durable == 3
    assert [(m.term, m.index) for m in cluster.sent(AppendResponse)] == [(3, 3)]


def test_rule_97_deposed_leaders_late_completion_does_not_cover_replaced_entries() -> None:
    """Ported from the upstream test SelfAckAfterTermChange."""
    cluster, leader = with_leader()
    cluster.propose("a", "old")
    cluster.network.clear()
    cluster.receive(append(2, "b", "a", (1, 1), [2]))
    cluster.advance(2 * T)
    assert leader.replica.log.durable == 1
    cluster.persist("a", 1)
    assert (leader.replica.log.durable, leader.log()) == (1, [1, 2])
    cluster.persist("a", 1)
    assert leader.replica.log.durable == 2


def test_rule_98_one_completion_covers_several_writes() -> None:
    cluster = RaftCluster()
    a = cluster["a"]
    for n in range(3):
        cluster.receive(append(1, "b", "a", (n, 1 if n else 0), [1]))
    for job in list(a.jobs):
        a.disk.write(job)
    a.jobs.clear()
    a.finished = 3
    cluster.step("a", events.Persisted(3))
    assert a.replica.log.durable == 3
    cluster.step("a", events.Persisted(2))
    assert a.replica.log.durable == 3


# --- stalled disks (rule 99) ---


def test_rule_99_leader_with_a_stalled_disk_stops_sending_and_is_replaced() -> None:
    cluster, leader = with_leader()
    cluster.advance(cluster.settings.heartbeat_interval)
    cluster.tick("a", stalled=True)
    cluster.propose("a", "x")
    confirm_round(cluster, "b")
    assert cluster.network == []
    while leader.role is Role.LEADER:
        cluster.advance(cluster.settings.heartbeat_interval)
        cluster.tick("a", stalled=True)
        assert not cluster.pending((Heartbeat, AppendEntries))
    cluster.elect("b")
    assert cluster["c"].replica.leader == "b"


def test_rule_99_leader_with_a_stalled_disk_steps_down_without_a_successor() -> None:
    """Its clients then try other servers instead of waiting for the disk."""
    cluster, leader = with_leader()
    cluster.crash("c")
    cluster.run(0.1)
    cluster.advance(cluster.settings.heartbeat_interval)
    began = cluster.now
    while leader.role is Role.LEADER and cluster.now < began + 10:
        cluster.tick("a", stalled=True)
        cluster.settle()
        cluster.advance(cluster.settings.heartbeat_interval)
    assert cluster.now - began < 2 * cluster.settings.election_timeout
    assert cluster["b"].role is Role.FOLLOWER


def test_rule_99_short_stall_keeps_the_leader() -> None:
    cluster, leader = with_leader()
    cluster.advance(cluster.settings.heartbeat_interval)
    cluster.tick("a", stalled=True)
    cluster.propose("a", "x")
    cluster.heartbeat("a")
    assert len(cluster.sent(Heartbeat)) == len(cluster.sent(AppendEntries)) == 2
    cluster.settle()
    assert (leader.role, leader.replica.log.commit) == (Role.LEADER, 2)


# --- restarts (rules 43, 61) ------------------------------------------------------------------------------------------


def test_first_start_is_not_logged_as_a_restart() -> None:
    cluster, _ = with_leader()
    assert cluster["b"].log_events[0] == "started"
    cluster.restart("b")
    assert "restarted" in cluster["b"].log_events


def test_rule_110_restarted_server_never_leads_the_same_term_again() -> None:
    cluster, leader = with_leader(("a",))
    for _ in range(3):
        term = leader.replica.term
        cluster.restart("a")
        cluster.run(1)
        assert leader.role is Role.LEADER
        assert leader.replica.term > term


def test_restart_needs_only_the_tail_after_the_commit_index() -> None:
    cluster = RaftCluster(logs={name: [1, 1, 2, 2, 3, 3] for name in "abc"}, commits=dict.fromkeys("abc", 4))
    cluster.restart("a", tail=2)
    log = cluster["a"].replica.log
    assert (log.first, log.last, [log.term(n) for n in range(1, 7)]) == (5, 6, [1, 1, 2, 2, 3, 3])
    cluster.run(3)
    assert len({tuple(s.log()) for s in cluster.servers.values()}) == 1


# --- disks that lose entries (rule 111) ---


def lose_tail_of_b(cluster: RaftCluster, last: int = 3, promised: int = 6) -> RaftServer:
    """Commit six entries under the leader a, restart b without those after `last`, and return b."""
    leader = establish_leader(cluster)
    for text in "vwxyz":
        cluster.propose("a", text)
    cluster.settle()
    assert leader.replica.log.commit == 6
    cluster.crash("b")
    cluster.lose_entries("b", last)
    cluster["b"].disk.applied = min(cluster["b"].disk.applied, last)
    cluster.restart("b", promised=promised)
    assert cluster["b"].replica.resyncing
    return cluster["b"]


def test_rule_111_resyncing_server_refuses_a_shorter_log_than_it_lost() -> None:
    cluster = RaftCluster()
    lose_tail_of_b(cluster)
    cluster.advance(2 * T)
    for pre in (True, False):
        cluster.receive_and_persist(vote_request(7, "c", "b", (5, 1), pre=pre))
    assert [m.granted for m in cluster.sent(VoteResponse)] == [False, False]


@pytest.mark.parametrize(
    ("voters", "forgot", "down"),
    [("ab", "b", ""), ("abc", "b", "c"), ("abc", "bc", "")],
    ids=["one of two", "one of three while another is down", "two of three"],
)
def test_rule_111_resyncing_servers_elect_the_server_with_all_entries(voters: str, forgot: str, down: str) -> None:
    """After a power failure of the whole cluster, only that server can restore their entries."""
    cluster = RaftCluster(tuple(voters))
    cluster.elect("a")
    cluster.replicate("a", *"vwxyz")
    cluster.run(1)
    for name in voters:
        cluster.crash(name)
    for name in forgot:
        cluster.lose_entries(name, 3)
        cluster[name].disk.applied = 3
    cluster.drop()
    up = sorted(set(voters) - set(down))
    for name in up:
        cluster.restart(name)
        assert cluster[name].replica.resyncing is (name in forgot)
    cluster.run(100 * T)
    assert cluster.role("a") is Role.LEADER
    assert {tuple(cluster[name].log()[:6]) for name in up} == {(1,) * 6}
    assert not any(cluster[name].replica.resyncing for name in up)


def test_rule_111_resyncing_server_does_not_campaign() -> None:
    cluster = RaftCluster()
    b = lose_tail_of_b(cluster)
    cluster.receive(heartbeat(1, "a", "b"))
    cluster.receive(timeout_now(1, "a", "b"))
    cluster.campaign("b")
    assert (b.role, cluster.sent(RequestVote)) == (Role.FOLLOWER, [])


def test_rule_111_resyncing_servers_acks_do_not_count() -> None:
    cluster = RaftCluster()
    lose_tail_of_b(cluster, promised=8)
    leader = cluster["a"]
    cluster.isolate("c")
    cluster.network.clear()
    cluster.heartbeat_round("a")
    cluster.replicate("a", "7")
    assert (leader.progress("b").match, leader.progress("b").resyncing) == (7, True)
    assert leader.replica.log.commit == 6, "b's ack of 7 does not count before it has 8 again"
    cluster.replicate("a", "8")
    assert (leader.progress("b").resyncing, leader.replica.log.commit) == (False, 8)


def test_rule_111_rejection_reports_the_resync() -> None:
    cluster = RaftCluster()
    lose_tail_of_b(cluster)
    cluster.receive(append(1, "a", "b", (5, 1)))
    assert [(m.rejected, m.refilling) for m in cluster.sent(AppendResponse)] == [(5, True)]


def test_rule_111_resync_ends_when_the_log_is_restored() -> None:
    cluster = RaftCluster()
    b = lose_tail_of_b(cluster)
    cluster.heartbeat_round("a")
    assert (b.log(), b.replica.resyncing) == ([1] * 6, False)
    cluster.crash("a")
    cluster.run(3)
    assert {cluster.role("b"), cluster.role("c")} == {Role.LEADER, Role.FOLLOWER}


def test_rule_111_resync_ends_with_an_entry_of_a_later_term() -> None:
    """Only b had the lost entries. The new leader's shorter log has everything that was ever committed."""
    cluster = RaftCluster()
    establish_leader(cluster, "b")
    cluster.isolate("b")
    cluster.propose("b", "v", "w", "x", "y", "z")
    cluster.persist("b")
    cluster.crash("b")
    cluster.lose_entries("b", 1)
    cluster.heal()
    cluster.drop()
    cluster.elect("a")
    cluster.settle()
    cluster.restart("b")
    assert cluster["b"].replica.resyncing
    cluster.run(3 * T)
    assert (cluster["b"].log(), cluster["b"].replica.resyncing) == (cluster["a"].log(), False)
    assert not cluster["a"].progress("b").resyncing
    cluster.crash("a")
    cluster.run(20 * T)
    assert Role.LEADER in (cluster.role("b"), cluster.role("c"))


@pytest.mark.parametrize("forgot_before", [False, True])
def test_rule_111_resync_ends_with_an_entry_of_an_already_known_later_term(forgot_before: bool) -> None:
    """Otherwise two of three servers could elect no leader until the log had grown to its lost length."""
    cluster = RaftCluster()
    establish_leader(cluster, "b")
    cluster.isolate("b")
    cluster.propose("b", "v", "w", "x", "y", "z")
    cluster.persist("b")
    if forgot_before:
        cluster.crash("b")
        cluster.lose_entries("b", 1)
    cluster.elect("a")
    cluster.settle()
    if forgot_before:
        cluster.restart("b")
    cluster.heal()
    cluster.drop()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.persist("b")
    assert cluster["b"].disk.hard_state.term == 2
    cluster.crash("b")
    if not forgot_before:
        cluster.lose_entries("b", 1)
    cluster.restart("b", promised=6)
    assert cluster["b"].replica.resyncing
    cluster.run(3 * T)
    assert (cluster["b"].log(), cluster["b"].replica.resyncing) == (cluster["a"].log(), False)


def give_older_terms(cluster: RaftCluster) -> None:
    """Replicate a's entries up to index 9, which has term 2, to b."""
    while cluster["b"].disk.last < 9 or cluster["b"].disk.term(9) != 2:
        cluster.heartbeat("a")
        cluster.deliver(sender="a", receiver="b")
        cluster.persist("b")
        cluster.deliver(sender="b", receiver="a")


def resync_with_older_terms(cluster: RaftCluster) -> None:
    """Elect a in term 4. It replaces b's entries 4-6 of term 3 by 4-9 of term 2, but does not yet send its no-op."""
    cluster.elect("a")
    for _ in range(3):
        cluster.heartbeat_round("a")
    cluster.heal()
    give_older_terms(cluster)
    assert cluster["b"].log() == [1, 1, 1, 2, 2, 2, 2, 2, 2]


OLDER_TERMS = {"a": [1, 1, 1, 2, 2, 2, 2, 2, 2], "b": [1, 1, 1, 3, 3, 3], "c": [1, 1, 1]}


def older_terms() -> RaftCluster:
    settings = RaftSettings(min_inflight_messages=64, max_append_entries=6)
    threes = dict.fromkeys("abc", 3)
    return RaftCluster(logs=OLDER_TERMS, commits=threes, terms=threes, settings=settings)


def lost_newer_entries() -> RaftCluster:
    """Return a cluster in which b's disk has lost its entries 4-6 of term 3."""
    cluster = older_terms()
    cluster.crash("b")
    cluster.lose_entries("b", 3)
    cluster.isolate("b")
    cluster.restart("b")
    assert cluster["b"].replica.resyncing
    return cluster


def test_rule_111_server_with_all_committed_entries_needs_no_resync() -> None:
    """Server b lost uncommitted entries of a later term than any that it has received since. It must still form a
    quorum with c."""
    cluster = lost_newer_entries()
    resync_with_older_terms(cluster)
    cluster.drop()
    cluster.crash("a")
    cluster.run(100 * T)
    assert Role.LEADER in (cluster.role("b"), cluster.role("c"))


def test_rule_111_resync_ends_with_a_heartbeat_that_confirms_the_commit() -> None:
    cluster = lost_newer_entries()
    cluster.campaign("a")
    while cluster.role("a") is not Role.LEADER:
        cluster.persist("a")
        cluster.persist("c")
        cluster.deliver()
    cluster.heal()
    give_older_terms(cluster)
    assert cluster["b"].replica.resyncing
    assert cluster["a"].replica.log.commit == 3
    cluster.drop(receiver="b")  # the append with a's own entry is lost
    while cluster["a"].replica.log.commit < 10:
        cluster.heartbeat("a")
        cluster.drop(receiver="b")
        cluster.deliver(sender="a", receiver="c")
        cluster.persist("a")
        cluster.persist("c")
        cluster.deliver(sender="c", receiver="a")
    cluster.drop()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.drop()
    cluster.crash("a")
    cluster.run(200 * T)
    assert Role.LEADER in (cluster.role("b"), cluster.role("c"))


def test_rule_36_111_acks_of_an_earlier_boot_commit_nothing() -> None:
    """The follower's disk is rolled back, so entries that had been replaced reappear."""
    cluster = older_terms()
    cluster.isolate("b")
    before = copy.deepcopy(cluster["b"].disk)
    resync_with_older_terms(cluster)
    cluster.deliver(AppendResponse, receiver="a")
    assert cluster["a"].progress("b").match == 9
    cluster.drop()
    cluster.restart_with_disk("b", before)
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    assert cluster["b"].replica.log.commit == 3
    cluster.run(3 * T)
    assert cluster["b"].log() == cluster["a"].log()


def roll_back_b(cluster: RaftCluster) -> RaftServer:
    """Commit entry 2 on a and b only, restart b with its disk from before that, and return b."""
    establish_leader(cluster)
    before = copy.deepcopy(cluster["b"].disk)
    cluster.isolate("c")
    cluster.replicate("a", "x")
    assert cluster["a"].replica.log.commit == 2
    cluster.restart_with_disk("b", before)
    assert not cluster["b"].replica.resyncing, "its disk knows nothing of entry 2"
    return cluster["b"]


def test_rule_111_leader_detects_a_rolled_back_disk() -> None:
    cluster = RaftCluster()
    b = roll_back_b(cluster)
    for _ in range(2):  # the first response shows the leader that b has restarted
        cluster.heartbeat("a")
        cluster.deliver(Heartbeat, receiver="b")
        cluster.deliver(HeartbeatResponse, sender="b")
        cluster.drop()
    assert b.replica.resyncing
    assert "acknowledged entries are missing" in b.log_events
    assert cluster["a"].progress("b").forgotten == 0, "it has not answered yet"
    cluster.crash("a")
    cluster.heal()
    cluster.run(20 * T)
    assert Role.LEADER not in (cluster.role("b"), cluster.role("c")), "entry 2 would be lost"
    cluster.restart("a")
    cluster.run(20 * T)
    assert {tuple(server.entries()) for server in cluster.servers.values()} == {tuple(cluster["a"].entries())}


def test_rule_112_log_without_a_known_commit_does_not_win() -> None:
    """Only a and b had entry 2, and b loses it undetected. Heartbeats have shown c that index 2 is committed."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.isolate("c")
    cluster.replicate("a", "x")
    cluster.heal()
    for _ in range(4):
        cluster.heartbeat("a")
        cluster.deliver(Heartbeat, receiver="c")
        cluster.deliver(HeartbeatResponse, sender="c")
        cluster.drop()
    assert (cluster["c"].replica.freshness.commit, cluster["c"].replica.log.last) == (2, 1)
    cluster.crash("a")
    cluster.restart_with_disk("b", before)
    campaigned = False
    for _ in range(200):
        cluster.run(T / 10)
        assert Role.LEADER not in (cluster.role("b"), cluster.role("c")), "entry 2 would be lost"
        campaigned |= cluster.role("c") is not Role.FOLLOWER
    assert not campaigned
    cluster.restart("a")
    cluster.run(20 * T)
    assert {tuple(server.entries()) for server in cluster.servers.values()} == {tuple(cluster["a"].entries())}


def test_rule_111_rolled_back_disk_is_resynced() -> None:
    cluster = RaftCluster()
    b = roll_back_b(cluster)
    cluster.run(3 * T)
    assert (b.log(), b.replica.resyncing) == ([1, 1], False)
    assert cluster["a"].progress("b").forgotten == 1
    assert b.log_events.count("acknowledged entries are missing") == 1
    cluster.crash("a")
    cluster.heal()
    cluster.run(20 * T)
    assert cluster.role("b") is Role.LEADER


def return_in_next_term(old: bool) -> RaftCluster:
    """Let b acknowledge entry 2 and return in the next term, with an older disk if `old`."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.replicate("a", "x")
    cluster.crash("b")
    cluster.run(3 * T)
    cluster.restart("a")
    establish_leader(cluster)
    if old:
        cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    cluster.run(20 * T)
    assert cluster["b"].log()[:2] == [1, 1]
    assert not cluster["b"].replica.resyncing
    return cluster


def test_rule_111_next_leader_detects_a_rolled_back_disk() -> None:
    cluster = return_in_next_term(old=True)
    assert "acknowledged entries are missing" in cluster["b"].log_events
    assert cluster["a"].progress("b").forgotten == 1


def test_rule_111_absent_server_that_returns_unchanged_needs_no_resync() -> None:
    assert "acknowledged entries are missing" not in return_in_next_term(old=False)["b"].log_events


def test_rule_111_leader_remembers_acks_to_earlier_leaders_after_a_heartbeat() -> None:
    """The disk of b is rolled back after b has answered a heartbeat of the next leader, but before it acknowledges entries."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.replicate("a", "x")
    cluster.isolate("b")
    cluster.run(3 * T)
    cluster.restart("a")
    establish_leader(cluster)
    cluster.heal()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.deliver(HeartbeatResponse, sender="b")
    cluster.drop()
    assert cluster["a"].progress("b").match == 0
    cluster.restart_with_disk("b", before)
    cluster.run(20 * T)
    assert "acknowledged entries are missing" in cluster["b"].log_events


def test_rule_111_plain_restart_needs_no_resync() -> None:
    cluster, _ = with_leader()
    cluster.replicate("a", "x")
    cluster.restart("b")
    cluster.run(3 * T)
    assert cluster["a"].progress("b").acked_before_restart == (1, 2)
    assert cluster["a"].progress("b").forgotten == 0
    assert "acknowledged entries are missing" not in cluster["b"].log_events
    assert not cluster["b"].replica.resyncing


def test_rule_111_old_response_does_not_restart_a_resync() -> None:
    cluster = RaftCluster()
    lose_tail_of_b(cluster)
    cluster.heartbeat_round("a")
    leader = cluster["a"]
    assert not leader.progress("b").resyncing
    answer = msgspec.structs.replace(accepted(cluster, "a", "b", 4, refilling=True), boot=leader.progress("b").boot)
    cluster.receive(answer)
    assert not leader.progress("b").resyncing


def test_rule_111_truncation_does_not_restart_a_finished_resync() -> None:
    cluster = RaftCluster("abcde")
    b = lose_tail_of_b(cluster, promised=8)
    cluster.isolate("a", "b")
    cluster.heartbeat_round("a")
    cluster.replicate("a", "7", "8")
    assert (b.log(), b.replica.resyncing) == ([1] * 8, False)
    cluster.elect("c")
    cluster.heal()
    cluster.heartbeat_round("c")
    assert (b.log(), b.replica.resyncing) == ([1] * 6 + [2], False)


def test_rule_111_snapshot_completes_a_resync() -> None:
    cluster = RaftCluster()
    b = lose_tail_of_b(cluster)
    assert cluster.compact("a", 6) == 6
    for _ in range(3):
        cluster.heartbeat_round("a")
    assert (b.replica.log.base_index, b.replica.resyncing) == (6, False)


def test_rule_111_state_ahead_of_a_log_that_lost_entries_is_resynced() -> None:
    """The state had applied entry 6 when the log lost entries 4-6."""
    cluster, leader = with_leader()
    for text in "vwxyz":
        cluster.propose("a", text)
    cluster.settle()
    cluster.crash("b")
    cluster.lose_entries("b", 3)
    assert cluster["b"].disk.applied == 6
    cluster.restart("b", promised=6)
    cluster.run(3 * T)
    assert cluster["b"].entries() == leader.entries()


def test_rule_111_applied_entries_count_as_acked() -> None:
    cluster, _ = with_leader()
    cluster.replicate("a", "x", "y")
    cluster.crash("b")
    cluster.lose_entries("b", 1)
    cluster.restart("b", promised=1)
    assert cluster["b"].replica.resyncing


def with_replaced_entries_again(*, applied: Index) -> RaftCluster:
    """Let a replace b's entries 4-6 by its own 4-9, and restart b with the old entries back on its disk."""
    names = ("a", "b", "c")
    cluster = RaftCluster(
        logs={"a": [1, 1, 1], "b": [1, 1, 1, 2, 2, 2], "c": [1, 1, 1]},
        commits=dict.fromkeys(names, 3),
        terms=dict.fromkeys(names, 2),
    )
    old = list(cluster["b"].disk.entries)
    cluster.elect("a")
    cluster.propose("a", *"vwxyz")
    cluster.deliver(AppendEntries)
    for name in names:
        cluster.persist(name)
    cluster.deliver(AppendResponse)
    cluster.drop()
    assert (cluster["a"].replica.log.commit, cluster["a"].progress("b").match) == (9, 9)
    cluster.crash("b")
    disk = cluster["b"].disk
    disk.entries[:], disk.applied = old, applied
    disk.hard_state = msgspec.structs.replace(disk.hard_state, commit=3)
    cluster["b"].trusted = False
    cluster.restart("b", promised=9)
    return cluster


def test_rule_36_111_heartbeat_commits_nothing_in_a_resyncing_log() -> None:
    cluster = with_replaced_entries_again(applied=3)
    b = cluster["b"]
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    assert (b.log(), b.replica.log.commit) == ([1, 1, 1, 2, 2, 2], 3)
    cluster.run(3 * T)
    assert (b.entries(), b.to_apply) == (cluster["a"].entries(), 9)


def test_rule_37_111_applied_index_commits_nothing_in_a_resyncing_log() -> None:
    """The state has applied the new entries 4-6, while the log has the old ones again."""
    cluster = with_replaced_entries_again(applied=9)
    b = cluster["b"]
    assert b.replica.log.commit == 3
    cluster.crash("c")
    cluster.propose("a", "new")
    cluster.run(3 * T)
    assert (b.entries(), b.replica.resyncing) == (cluster["a"].entries(), False)
    assert cluster["a"].replica.log.commit == cluster["a"].replica.log.last


def test_rule_111_single_server_that_lost_entries_does_not_lead() -> None:
    cluster, _ = with_leader(("a",))
    cluster.replicate("a", "x")
    cluster.crash("a")
    cluster.lose_entries("a", 1)
    cluster["a"].disk.applied = 1
    cluster.restart("a", promised=2)
    cluster.run(10)
    assert cluster["a"].role is Role.FOLLOWER
