"""Rules A and J of the core (rules 1-13, 97-99, 109-111): what may leave before what is durable, and lives of a server."""

import copy

import msgspec
import pytest

from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    VoteResponse,
)
from coordd.raft import events
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from coordd.types import Index
from tests.unit.raft.builders import accepted, append, grant, heartbeat, heartbeat_answered, order, request
from tests.unit.raft.cluster import Cluster, Server, ready, sid, with_leader

T = 0.3


# --- what waits for the disk (rules 1 - 5, 109) -----------------------------------------------------------------------


def test_rule_1_a_vote_leaves_after_term_and_vote_are_durable() -> None:
    cluster = Cluster()
    cluster.advance(1)
    output = cluster.receive(request(3, "b", "a"))
    assert output is not None
    assert output.write is not None
    assert (output.write.hard_state.term, output.write.hard_state.vote) == (3, "b")
    assert cluster.sent(VoteResponse) == []
    cluster.persist("a")
    assert cluster.sent(VoteResponse) == [grant(3, "a", "b")]


@pytest.mark.parametrize("kind", ["append", "vote", "refused vote", "beat", "answer"])
def test_rule_1_a_newer_term_is_written_in_the_step_that_adopts_it(kind: str) -> None:
    cluster, _ = with_leader(logs={"a": [2]})
    cluster.advance(T)
    message = {
        "append": append(9, "b", "a", (2, 3)),
        "vote": request(9, "b", "a", (9, 9), transfer=True),
        "refused vote": request(9, "b", "a", transfer=True),
        "beat": heartbeat(9, "b", "a"),
        "answer": HeartbeatResponse(9, sid("b"), sid("a"), 1, 1, 0),
    }
    output = cluster.receive(message[kind])  # type: ignore[arg-type]
    assert output is not None
    assert output.write is not None
    assert output.write.hard_state.term == 9


def test_rule_2_the_candidates_own_vote_counts_when_it_is_durable() -> None:
    cluster = Cluster()
    cluster.campaign("a")
    cluster.network.clear()
    cluster.receive(grant(1, "b", "a", pre=True))
    assert cluster["a"].role is Role.CANDIDATE
    cluster.receive(grant(1, "b", "a"))
    assert cluster.role("a") is Role.CANDIDATE, "one vote of three"
    cluster.persist("a")
    assert cluster.role("a") is Role.LEADER


def test_rule_2_a_single_server_waits_for_its_disk_too() -> None:
    cluster = Cluster(("a",))
    cluster.campaign("a")
    assert cluster.role("a") is Role.CANDIDATE
    cluster.persist("a")
    assert cluster.role("a") is Role.LEADER
    assert cluster["a"].replica.log.commit == 0
    cluster.persist("a")
    assert cluster["a"].replica.log.commit == 1


def test_rule_2_an_earlier_write_does_not_make_the_own_vote_durable() -> None:
    cluster = Cluster()
    cluster.receive(append(1, "b", "a", terms=[1]))
    cluster.advance(2 * T)
    cluster.tick("a")
    cluster.receive(grant(2, "b", "a", pre=True))
    cluster.receive(grant(2, "b", "a"))
    assert len(cluster["a"].jobs) == 2
    cluster.persist("a", 1)
    assert cluster.role("a") is Role.CANDIDATE
    cluster.persist("a", 1)
    assert cluster.role("a") is Role.LEADER


def test_rule_3_term_and_entries_are_one_write() -> None:
    cluster = Cluster()
    output = cluster.receive(append(4, "b", "a", terms=[3, 4]))
    assert output is not None
    assert output.write is not None
    assert output.write.slice is not None
    assert (output.write.hard_state.term, output.write.slice.last) == (4, 2)


def test_rule_4_an_acknowledgement_leaves_after_the_entries_are_durable() -> None:
    cluster = Cluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1]))
    assert cluster.sent(AppendResponse) == []
    cluster.persist("a")
    assert [m.index for m in cluster.sent(AppendResponse)] == [2]


def test_rule_4_a_rejection_waits_as_well_and_a_heartbeat_answer_does_not() -> None:
    cluster = Cluster()
    cluster.receive(append(1, "b", "a", terms=[1]))
    cluster.receive(append(1, "b", "a", (7, 1)))
    cluster.receive(heartbeat(1, "b", "a"))
    assert [type(m) for m in cluster.pending(sender="a")] == [HeartbeatResponse]
    cluster.persist("a")
    assert len(cluster.sent(AppendResponse)) == 2


def test_rule_5_commit_index_alone_causes_no_write() -> None:
    cluster = Cluster()
    cluster.receive(append(1, "b", "a", terms=[1]))
    cluster.persist("a")
    output = cluster.receive(heartbeat(1, "b", "a", commit=1))
    assert output is not None
    assert (output.write, output.committed) == (None, 1)
    output = cluster.receive(append(1, "b", "a", (1, 1), [1]))
    assert output is not None
    assert output.write is not None
    assert output.write.hard_state.commit == 1, "it travels with the next write"


def test_rule_5_a_single_server_commits_again_what_it_forgot_to_have_committed() -> None:
    cluster = Cluster(("a",), logs={"a": [1, 1, 1]})
    assert cluster["a"].replica.log.commit == 0
    cluster.run(0)
    assert cluster["a"].replica.log.commit == 4
    assert cluster["a"].disk.applied == 4


def test_rule_6_a_single_server_commits_after_its_own_fsync() -> None:
    cluster, leader = with_leader(("a",))
    cluster.propose("a", "x")
    cluster.propose("a", "y")
    assert (leader.replica.log.commit, leader.to_apply) == (1, 1)
    cluster.persist("a", 1)
    assert (leader.replica.log.commit, leader.to_apply) == (2, 2)
    cluster.persist("a")
    assert (leader.replica.log.commit, leader.to_apply) == (3, 3)


def test_rule_12_what_is_committed_and_not_applied_is_handed_out_again_after_a_restart() -> None:
    cluster, _ = with_leader()
    cluster["b"].auto_apply = False
    cluster.propose("a", "x", "y")
    cluster.settle()
    cluster.propose("a", "z")
    cluster.settle()
    cluster.crash("b")
    assert cluster["b"].disk.applied == 1
    output = cluster.restart("b")
    assert output.committed == 3, "as far as the hint on disk knows"
    assert cluster["b"].replica.log.applied == 1


def test_rule_109_a_real_request_leaves_after_term_vote_and_log_are_durable() -> None:
    cluster = Cluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1]))
    cluster.network.clear()
    cluster.advance(2 * T)
    cluster.tick("a")
    assert [m.pre for m in cluster.sent(RequestVote)] == [True, True], "a question risks nothing"
    cluster.network.clear()
    cluster.receive(grant(2, "b", "a", pre=True))
    assert cluster.sent(RequestVote) == []
    cluster.persist("a", 1)
    assert cluster.sent(RequestVote) == []
    cluster.persist("a", 1)
    assert [(m.last_index, m.last_term) for m in cluster.sent(RequestVote)] == [(2, 1)] * 2


# --- late completions (rules 97, 98) ----------------------------------------------------------------------------------


def test_rule_97_a_completion_does_not_vouch_for_entries_that_were_replaced_since() -> None:
    """The ABA problem: entries 2-3 of term 1, replaced by term 2, replaced back by a leader that still has those of term 1."""
    cluster = Cluster()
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


def test_rule_97_a_leaders_own_late_completion_counts_no_more_than_it_should() -> None:
    """SelfAckAfterTermChange: a writes as leader of term 1, is replaced, and leads again before the first write is done."""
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


def test_rule_98_completions_of_several_writes_come_as_one() -> None:
    cluster = Cluster()
    a = cluster["a"]
    for n in range(3):
        cluster.receive(append(1, "b", "a", (n, 1 if n else 0), [1]))
    for job in list(a.jobs):
        a.disk.write(job)  # type: ignore[arg-type]
    a.jobs.clear()
    a.finished = 3
    cluster.step("a", events.Persisted(3))
    assert a.replica.log.durable == 3
    cluster.step("a", events.Persisted(2))
    assert a.replica.log.durable == 3


# --- the hanging disk (rule 99) ---------------------------------------------------------------------------------------


def test_rule_99_a_leader_whose_disk_hangs_falls_silent_and_is_replaced() -> None:
    cluster, leader = with_leader()
    cluster.advance(cluster.settings.heartbeat_interval)
    cluster.tick("a", stalled=True)
    cluster.propose("a", "x")
    cluster.receive(heartbeat_answered(cluster, "a", "b", leader.leading.round))
    assert cluster.network == []
    while leader.role is Role.LEADER:
        cluster.advance(cluster.settings.heartbeat_interval)
        cluster.tick("a", stalled=True)
        assert not cluster.pending((Heartbeat, AppendEntries))
    cluster.elect("b")
    assert cluster["c"].replica.leader == "b"


def test_rule_99_leader_whose_disk_hangs_steps_down_even_without_a_successor() -> None:
    """Its clients then ask elsewhere, in place of waiting for a disk."""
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


def test_rule_99_a_disk_that_works_again_in_time_costs_nothing() -> None:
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
    assert cluster["b"].facts[0] == "started"
    cluster.crash("b")
    cluster.restart("b")
    assert "restarted" in cluster["b"].facts


def test_rule_110_a_restarted_server_never_leads_again_in_the_same_term() -> None:
    cluster, leader = with_leader(("a",))
    for _ in range(3):
        term = leader.replica.term
        cluster.crash("a")
        cluster.restart("a")
        cluster.run(1)
        assert leader.role is Role.LEADER
        assert leader.replica.term > term


def test_the_tail_in_memory_may_be_short_if_it_reaches_back_to_the_commit_index() -> None:
    cluster = Cluster(logs={name: [1, 1, 2, 2, 3, 3] for name in "abc"}, commits=dict.fromkeys("abc", 4))
    cluster.crash("a")
    cluster.restart("a", tail=2)
    log = cluster["a"].replica.log
    assert (log.first, log.last, [log.term(n) for n in range(1, 7)]) == (5, 6, [1, 1, 2, 2, 3, 3])
    cluster.run(3)
    assert len({tuple(s.log()) for s in cluster.servers.values()}) == 1


# --- a disk that forgot (rule 111) ------------------------------------------------------------------------------------


def forgetful(cluster: Cluster, last: int = 3, promised: int = 6) -> Server:
    """a leads with six entries, committed and applied; b's disk has lost the newest of them."""
    leader = ready(cluster)
    for text in "vwxyz":
        cluster.propose("a", text)
    cluster.settle()
    assert leader.replica.log.commit == 6
    cluster.crash("b")
    cluster.forget("b", last)
    cluster["b"].disk.applied = min(cluster["b"].disk.applied, last)
    cluster.restart("b", promised=promised)
    assert cluster["b"].replica.resyncing
    return cluster["b"]


def test_rule_111_a_server_that_forgot_gives_no_vote() -> None:
    cluster = Cluster()
    forgetful(cluster)
    cluster.advance(2 * T)
    for pre in (True, False):
        cluster.receive(request(7, "c", "b", (5, 1), pre=pre))
        cluster.persist("b")
    assert [m.granted for m in cluster.sent(VoteResponse)] == [False, False]


@pytest.mark.parametrize(
    ("voters", "forgot", "down"),
    [("ab", "b", ""), ("abc", "b", "c"), ("abc", "bc", "")],
    ids=["one of two", "one of three while another is down", "two of three"],
)
def test_rule_111_server_with_all_acked_entries_is_elected_by_those_that_lost_them(
    voters: str, forgot: str, down: str
) -> None:
    """Nobody else could ever give it back. The power went, everywhere."""
    cluster = Cluster(tuple(voters))
    cluster.elect("a")
    cluster.propose("a", *"vwxyz")
    cluster.settle()
    cluster.run(1)
    for name in voters:
        cluster.crash(name)
    for name in forgot:
        cluster.forget(name, 3)
        cluster[name].disk.applied = 3
    cluster.invalidate()
    up = sorted(set(voters) - set(down))
    for name in up:
        cluster.restart(name)
        assert cluster[name].replica.resyncing is (name in forgot)
    cluster.run(100 * T)
    assert cluster.role("a") is Role.LEADER
    assert {tuple(cluster[name].log()[:6]) for name in up} == {(1,) * 6}
    assert not any(cluster[name].replica.resyncing for name in up)


def test_rule_111_a_server_that_forgot_does_not_campaign() -> None:
    cluster = Cluster()
    b = forgetful(cluster)
    cluster.receive(heartbeat(1, "a", "b"))
    cluster.receive(order(1, "a", "b"))
    cluster.campaign("b")
    assert (b.role, cluster.sent(RequestVote)) == (Role.FOLLOWER, [])


def test_rule_111_its_acknowledgements_do_not_count_until_it_holds_what_it_once_had() -> None:
    cluster = Cluster()
    forgetful(cluster, promised=8)
    leader = cluster["a"]
    cluster.isolate("c")
    cluster.network.clear()
    cluster.heartbeat("a")
    cluster.settle()
    cluster.propose("a", "7")
    cluster.settle()
    assert (leader.progress("b").match, leader.progress("b").resyncing) == (7, True)
    assert leader.replica.log.commit == 6, "its copy of 7 may be what lets it forget 8"
    cluster.propose("a", "8")
    cluster.settle()
    assert (leader.progress("b").resyncing, leader.replica.log.commit) == (False, 8)


def test_rule_111_rejection_also_reports_the_lost_entries() -> None:
    cluster = Cluster()
    forgetful(cluster)
    cluster.receive(append(1, "a", "b", (5, 1)))
    assert [(m.rejected, m.refilling) for m in cluster.sent(AppendResponse)] == [(5, True)]


def test_rule_111_server_is_whole_after_its_resync() -> None:
    cluster = Cluster()
    b = forgetful(cluster)
    cluster.heartbeat("a")
    cluster.settle()
    assert (b.log(), b.replica.resyncing) == ([1] * 6, False)
    cluster.crash("a")
    cluster.run(3)
    assert {cluster.role("b"), cluster.role("c")} == {Role.LEADER, Role.FOLLOWER}


def test_rule_111_it_is_whole_with_an_entry_of_a_later_term() -> None:
    """What b stored and nobody else got is gone for good: a leader whose log stays shorter has all that was ever committed."""
    cluster = Cluster()
    ready(cluster, "b")
    cluster.isolate("b")
    cluster.propose("b", "v", "w", "x", "y", "z")
    cluster.persist("b")
    cluster.crash("b")
    cluster.forget("b", 1)
    cluster.heal()
    cluster.invalidate()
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
def test_rule_111_server_is_whole_with_such_an_entry_even_if_it_knew_that_term(forgot_before: bool) -> None:
    """Else two of three with all that there is would elect nobody until the log is as long as the lost one."""
    cluster = Cluster()
    ready(cluster, "b")
    cluster.isolate("b")
    cluster.propose("b", "v", "w", "x", "y", "z")
    cluster.persist("b")
    if forgot_before:
        cluster.crash("b")
        cluster.forget("b", 1)
    cluster.elect("a")
    cluster.settle()
    if forgot_before:
        cluster.restart("b")
    cluster.heal()
    cluster.invalidate()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.persist("b")
    assert cluster["b"].disk.hard_state.term == 2
    cluster.crash("b")
    if not forgot_before:
        cluster.forget("b", 1)
    cluster.restart("b", promised=6)
    assert cluster["b"].replica.resyncing
    cluster.run(3 * T)
    assert (cluster["b"].log(), cluster["b"].replica.resyncing) == (cluster["a"].log(), False)


def give_older_terms(cluster: Cluster) -> None:
    """a gives b its entries up to 9, all of term 2."""
    while cluster["b"].disk.last < 9 or cluster["b"].disk.term(9) != 2:
        cluster.heartbeat("a")
        cluster.deliver(sender="a", receiver="b")
        cluster.persist("b")
        cluster.deliver(sender="b", receiver="a")


def refilled_by_older_terms(cluster: Cluster) -> None:
    """b, which had entries 4-6 of term 3 for itself, is given 4-9 of term 2 by a leader of term 4, and not yet its own entry."""
    cluster.elect("a")
    for _ in range(3):
        cluster.heartbeat("a")
        cluster.settle()
    cluster.heal()
    give_older_terms(cluster)
    assert cluster["b"].log() == [1, 1, 1, 2, 2, 2, 2, 2, 2]


OLDER_TERMS = {"a": [1, 1, 1, 2, 2, 2, 2, 2, 2], "b": [1, 1, 1, 3, 3, 3], "c": [1, 1, 1]}


def older_terms() -> Cluster:
    settings = RaftSettings(min_inflight_messages=64, max_append_entries=6)
    threes = dict.fromkeys("abc", 3)
    return Cluster(logs=OLDER_TERMS, commits=threes, terms=threes, settings=settings)


def owing_newer_entries() -> Cluster:
    """b's disk has lost its own 4-6 of term 3."""
    cluster = older_terms()
    cluster.crash("b")
    cluster.forget("b", 3)
    cluster.isolate("b")
    cluster.restart("b")
    assert cluster["b"].replica.resyncing
    return cluster


def test_rule_111_server_with_all_committed_entries_needs_no_resync() -> None:
    """What it had was of a later term than all that it was given; yet b and c must be able to elect."""
    cluster = owing_newer_entries()
    refilled_by_older_terms(cluster)
    cluster.invalidate()
    cluster.crash("a")
    cluster.run(100 * T)
    assert Role.LEADER in (cluster.role("b"), cluster.role("c"))


def test_rule_111_heartbeat_that_confirms_all_committed_entries_ends_the_resync() -> None:
    cluster = owing_newer_entries()
    cluster.campaign("a")
    while cluster.role("a") is not Role.LEADER:
        cluster.persist("a")
        cluster.persist("c")
        cluster.deliver()
    cluster.heal()
    give_older_terms(cluster)
    assert cluster["b"].replica.resyncing
    assert cluster["a"].replica.log.commit == 3
    cluster.invalidate(receiver="b")  # the append with a's own entry is lost
    while cluster["a"].replica.log.commit < 10:
        cluster.heartbeat("a")
        cluster.invalidate(receiver="b")
        cluster.deliver(sender="a", receiver="c")
        cluster.persist("a")
        cluster.persist("c")
        cluster.deliver(sender="c", receiver="a")
    cluster.invalidate()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.invalidate()
    cluster.crash("a")
    cluster.run(200 * T)
    assert Role.LEADER in (cluster.role("b"), cluster.role("c"))


def test_rule_36_111_acks_of_an_earlier_boot_commit_nothing() -> None:
    """Its disk was put back: there are entries again that had been replaced."""
    cluster = older_terms()
    cluster.isolate("b")
    before = copy.deepcopy(cluster["b"].disk)
    refilled_by_older_terms(cluster)
    cluster.deliver(AppendResponse, receiver="a")
    assert cluster["a"].progress("b").match == 9
    cluster.invalidate()
    cluster.crash("b")
    cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    assert cluster["b"].replica.log.commit == 3
    cluster.run(3 * T)
    assert cluster["b"].log() == cluster["a"].log()


def put_back(cluster: Cluster) -> Server:
    """a leads; b acknowledged entry 2, which c lacks, and starts again with the disk that it had before."""
    ready(cluster)
    before = copy.deepcopy(cluster["b"].disk)
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.settle()
    assert cluster["a"].replica.log.commit == 2
    cluster.crash("b")
    cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    assert not cluster["b"].replica.resyncing, "its disk knows nothing of entry 2"
    return cluster["b"]


def test_rule_111_rolled_back_disk_learns_from_the_leader_what_it_had_acked() -> None:
    cluster = Cluster()
    b = put_back(cluster)
    for _ in range(2):  # by the first answer the leader sees that it was started again
        cluster.heartbeat("a")
        cluster.deliver(Heartbeat, receiver="b")
        cluster.deliver(HeartbeatResponse, sender="b")
        cluster.invalidate()
    assert b.replica.resyncing
    assert "acknowledged entries are missing" in b.facts
    assert cluster["a"].progress("b").forgotten == 0, "it has not answered yet"
    cluster.crash("a")
    cluster.heal()
    cluster.run(20 * T)
    assert Role.LEADER not in (cluster.role("b"), cluster.role("c")), "entry 2 would be lost"
    cluster.restart("a")
    cluster.run(20 * T)
    assert {tuple(server.entries()) for server in cluster.servers.values()} == {tuple(cluster["a"].entries())}


def test_rule_112_no_log_without_what_is_known_to_be_committed_wins() -> None:
    """b alone had entry 2 beside its leader, and has forgotten it before anybody could tell it so. c knows that there is one."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.settle()
    cluster.heal()
    for _ in range(4):
        cluster.heartbeat("a")
        cluster.deliver(Heartbeat, receiver="c")
        cluster.deliver(HeartbeatResponse, sender="c")
        cluster.invalidate()
    assert (cluster["c"].replica.freshness.commit, cluster["c"].replica.log.last) == (2, 1)
    cluster.crash("a")
    cluster.crash("b")
    cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    campaigned = False
    for _ in range(200):
        cluster.run(T / 10)
        assert Role.LEADER not in (cluster.role("b"), cluster.role("c")), "entry 2 would be lost"
        campaigned |= cluster.role("c") is not Role.FOLLOWER
    assert not campaigned
    cluster.restart("a")
    cluster.run(20 * T)
    assert {tuple(server.entries()) for server in cluster.servers.values()} == {tuple(cluster["a"].entries())}


def test_rule_111_what_was_put_back_is_whole_once_the_leader_has_given_it_the_rest() -> None:
    cluster = Cluster()
    b = put_back(cluster)
    cluster.run(3 * T)
    assert (b.log(), b.replica.resyncing) == ([1, 1], False)
    assert cluster["a"].progress("b").forgotten == 1
    assert b.facts.count("acknowledged entries are missing") == 1
    cluster.crash("a")
    cluster.heal()
    cluster.run(20 * T)
    assert cluster.role("b") is Role.LEADER


def back_to_another_leader(old: bool) -> Cluster:
    """b has acknowledged entry 2, and comes back after its leader was restarted, perhaps with an older disk."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.propose("a", "x")
    cluster.settle()
    cluster.crash("b")
    cluster.run(3 * T)
    cluster.crash("a")
    cluster.restart("a")
    ready(cluster)
    if old:
        cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    cluster.run(20 * T)
    assert cluster["b"].log()[:2] == [1, 1]
    assert not cluster["b"].replica.resyncing
    return cluster


def test_rule_111_the_next_leader_knows_what_an_absent_server_had_acknowledged() -> None:
    """So a disk that was put back is noticed, although the leader has changed meanwhile."""
    cluster = back_to_another_leader(old=True)
    assert "acknowledged entries are missing" in cluster["b"].facts
    assert cluster["a"].progress("b").forgotten == 1


def test_rule_111_absent_server_that_returns_unchanged_needs_no_resync() -> None:
    assert "acknowledged entries are missing" not in back_to_another_leader(old=False)["b"].facts


def test_rule_111_partitioned_server_still_must_recover_what_an_earlier_leader_knew() -> None:
    """b answers one heartbeat of the next leader. Then its disk is put back, before it has acknowledged anything to it."""
    cluster, _ = with_leader()
    before = copy.deepcopy(cluster["b"].disk)
    cluster.propose("a", "x")
    cluster.settle()
    cluster.isolate("b")
    cluster.run(3 * T)
    cluster.crash("a")
    cluster.restart("a")
    ready(cluster)
    cluster.heal()
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    cluster.deliver(HeartbeatResponse, sender="b")
    cluster.invalidate()
    assert cluster["a"].progress("b").match == 0
    cluster.crash("b")
    cluster["b"].disk, cluster["b"].trusted = before, False
    cluster.restart("b")
    cluster.run(20 * T)
    assert "acknowledged entries are missing" in cluster["b"].facts


def test_rule_111_plain_restart_needs_no_resync() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x")
    cluster.settle()
    cluster.crash("b")
    cluster.restart("b")
    cluster.run(3 * T)
    assert cluster["a"].progress("b").acked_before_restart == (1, 2)
    assert cluster["a"].progress("b").forgotten == 0
    assert "acknowledged entries are missing" not in cluster["b"].facts
    assert not cluster["b"].replica.resyncing


def test_rule_111_old_response_does_not_restart_a_resync() -> None:
    cluster = Cluster()
    forgetful(cluster)
    cluster.heartbeat("a")
    cluster.settle()
    leader = cluster["a"]
    assert not leader.progress("b").resyncing
    answer = msgspec.structs.replace(accepted(cluster, "a", "b", 4, refilling=True), boot=leader.progress("b").boot)
    cluster.receive(answer)
    assert not leader.progress("b").resyncing


def test_rule_111_resynced_server_stays_whole_when_a_leader_truncates_its_log() -> None:
    cluster = Cluster(tuple("abcde"))
    b = forgetful(cluster, promised=8)
    cluster.isolate("a", "b")
    cluster.heartbeat("a")
    cluster.settle()
    cluster.propose("a", "7", "8")
    cluster.settle()
    assert (b.log(), b.replica.resyncing) == ([1] * 8, False)
    cluster.elect("c")
    cluster.heal()
    cluster.heartbeat("c")
    cluster.settle()
    assert (b.log(), b.replica.resyncing) == ([1] * 6 + [2], False)


def test_rule_111_snapshot_completes_a_resync() -> None:
    cluster = Cluster()
    b = forgetful(cluster)
    assert cluster.compact("a", 6) == 6
    for _ in range(3):
        cluster.heartbeat("a")
        cluster.settle()
    assert (b.replica.log.base_index, b.replica.resyncing) == (6, False)


def test_rule_111_state_ahead_of_a_log_that_lost_entries_is_resynced() -> None:
    """The state had applied 6 when the log lost 4-6: what storage reports then must lead out, not into a loop."""
    cluster, leader = with_leader()
    for text in "vwxyz":
        cluster.propose("a", text)
    cluster.settle()
    cluster.crash("b")
    cluster.forget("b", 3)
    assert cluster["b"].disk.applied == 6
    cluster.restart("b", promised=6)
    cluster.run(3 * T)
    assert cluster["b"].entries() == leader.entries()


def test_rule_111_applied_entries_count_as_acked() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x", "y")
    cluster.settle()
    cluster.crash("b")
    cluster.forget("b", 1)
    cluster.restart("b", promised=1)
    assert cluster["b"].replica.resyncing


def with_replaced_entries_again(*, applied: Index) -> Cluster:
    """b had 4-6 of a dead leader, which a has replaced by its own 4-9. Then b's disk forgot that, and has the old ones."""
    names = ("a", "b", "c")
    cluster = Cluster(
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
    cluster.invalidate()
    assert (cluster["a"].replica.log.commit, cluster["a"].progress("b").match) == (9, 9)
    cluster.crash("b")
    disk = cluster["b"].disk
    disk.entries[:], disk.applied = old, applied
    disk.hard_state = msgspec.structs.replace(disk.hard_state, commit=3)
    cluster["b"].trusted = False
    cluster.restart("b", promised=9)
    return cluster


def test_rule_36_111_a_heartbeat_commits_nothing_in_a_log_that_forgot_what_it_acknowledged() -> None:
    cluster = with_replaced_entries_again(applied=3)
    b = cluster["b"]
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat, receiver="b")
    assert (b.log(), b.replica.log.commit) == ([1, 1, 1, 2, 2, 2], 3)
    cluster.run(3 * T)
    assert (b.entries(), b.to_apply) == (cluster["a"].entries(), 9)


def test_rule_37_111_what_the_state_has_applied_vouches_for_no_log_that_forgot_its_end() -> None:
    """Where the state has the new 4-6 the log has the old ones again: they must go."""
    cluster = with_replaced_entries_again(applied=9)
    b = cluster["b"]
    assert b.replica.log.commit == 3
    cluster.crash("c")
    cluster.propose("a", "new")
    cluster.run(3 * T)
    assert (b.entries(), b.replica.resyncing) == (cluster["a"].entries(), False)
    assert cluster["a"].replica.log.commit == cluster["a"].replica.log.last


def test_rule_111_a_single_server_that_forgot_stays_silent() -> None:
    cluster, _ = with_leader(("a",))
    cluster.propose("a", "x")
    cluster.settle()
    cluster.crash("a")
    cluster.forget("a", 1)
    cluster["a"].disk.applied = 1
    cluster.restart("a", promised=2)
    cluster.run(10)
    assert cluster["a"].role is Role.FOLLOWER
