"""Tests of membership changes (rules 65-78): joint consensus, learners, promotion, removal and bootstrap."""

import msgspec
import pytest

from coordd.messages.entry import encode_configuration
from coordd.messages.peer import AppendEntries, Heartbeat, HeartbeatResponse, RequestVote, TimeoutNow
from coordd.raft import events, membership
from coordd.raft.output import Accepted, Output, Refusal, Role
from coordd.raft.progress import FULL
from coordd.raft.settings import RaftSettings
from coordd.types import Configuration, LogSlice, Member, ServerId
from tests.support.raft.builders import accepted, ack, confirm_round, heartbeat_response, vote_granted
from tests.support.raft.cluster import (
    RaftCluster,
    RaftServer,
    T,
    configuration,
    establish_leader,
    member,
    sid,
    with_leader,
)


def change(cluster: RaftCluster, wanted: events.Change, leader: str = "a", *, force: bool = False) -> Output:
    return cluster.step(leader, events.ChangeRequested(wanted, force))


def change_and_settle(cluster: RaftCluster, wanted: events.Change, *, force: bool = False) -> None:
    change(cluster, wanted, force=force)
    cluster.settle()


def add(name: str, *, promote: bool = False, replaces: str | None = None) -> events.AddServer:
    old = sid(replaces) if replaces else None
    return events.AddServer(member(name, voter=False, promote=promote), old)


def remove(*names: str) -> events.RemoveServers:
    return events.RemoveServers(tuple(map(sid, names)))


def promote(name: str) -> events.PromoteServer:
    return events.PromoteServer(sid(name))


def move(name: str, raft: str = "10.9.9.9:1", client: str = "10.9.9.9:2") -> events.MoveServer:
    return events.MoveServer(sid(name), raft, client)


def voters(server: RaftServer) -> str:
    assert server.replica.configuration is not None
    return "".join(server.replica.configuration.voters)


def members(server: RaftServer) -> str:
    assert server.replica.configuration is not None
    return "".join(m.id for m in server.replica.configuration.members)


def joint(server: RaftServer) -> bool:
    return server.replica.configuration is not None and server.replica.configuration.joint


# --- computing the next configuration ---

ABC = configuration("abc")
ABCD = configuration("abc", "d")


def changed(known: Configuration, wanted: events.Change) -> Configuration:
    result = membership.changed(known, wanted)
    assert isinstance(result, Configuration), result
    return result


def names(known: Configuration) -> tuple[str, str, str, str]:
    """Return the voters, learners, outgoing voters and leaving members."""
    learners = "".join(m.id for m in known.members if not m.voter)
    return "".join(known.voters), learners, "".join(known.outgoing), "".join(known.leaving)


D_FOR_C, C_FOR_D = add("d", promote=True, replaces="c"), add("c", promote=True, replaces="d")
C, E, F_FOR_A = add("c", promote=True), add("e", promote=True), add("f", promote=True, replaces="a")
NEXT = {
    "joins as a learner": ([events.AddServer(member("d", voter=True))], "", ("abc", "d", "", ""), "abc"),
    "several leave together": ([add("d"), remove("b", "d", "a")], "", ("c", "abd", "abc", "abd"), "c"),
    "learners leave in one step": ([add("d"), add("e"), remove("d", "e")], "", ("abc", "", "", ""), "abc"),
    "a learner is replaced at once": ([add("d"), add("e", replaces="d")], "", ("abc", "e", "", ""), "abc"),
    "a voter is replaced": ([D_FOR_C], "d", ("abd", "c", "abc", "c"), "abd"),
    "the replacement is replaced": (
        [D_FOR_C, add("e", promote=True, replaces="d")],
        "e",
        ("abe", "c", "abc", "c"),
        "abe",
    ),
    "the replaced voter is removed first": ([D_FOR_C, remove("c")], "d", ("abd", "", "ab", ""), "abd"),
    "the replaced voter is added again": ([D_FOR_C, remove("c"), C], "cd", ("abd", "c", "ab", "c"), "abd"),
    "the replaced voter replaces its replacement": ([D_FOR_C, remove("c"), C_FOR_D], "c", ("abc", "", "ab", ""), "abc"),
    "several are ready together": ([D_FOR_C, E, F_FOR_A], "def", ("bdef", "ac", "abc", "ac"), "bdef"),
    "some are ready": ([D_FOR_C, E, F_FOR_A], "ef", ("bcef", "ad", "abc", "a"), "bcef"),
}


@pytest.mark.parametrize(("changes", "ready", "begun", "left"), NEXT.values(), ids=NEXT)
def test_next_configuration(
    changes: list[events.Change], ready: str, begun: tuple[str, str, str, str], left: str
) -> None:
    """Each case completes its changes to abc one by one, and then promotes the ready learners."""
    known = latest = ABC
    for wanted in changes:
        latest = changed(known, wanted)
        known = membership.end_joint(latest) if latest.joint else latest
    if ready:
        latest = membership.begin_promotion(known, [sid(name) for name in ready])
    assert names(latest) == begun
    assert "".join((membership.end_joint(latest) if latest.joint else latest).voters) == left


def test_rule_69_removed_voter_first_becomes_a_learner() -> None:
    begun = changed(ABC, remove("c"))
    assert names(begun) == ("ab", "c", "abc", "c")
    assert names(membership.end_joint(begun)) == ("ab", "", "", "")


def test_promotion_is_marked_before_it_begins() -> None:
    marked = changed(ABCD, promote("d"))
    assert names(marked) == ("abc", "d", "", "")
    begun = membership.begin_promotion(marked, [sid("d")])
    assert names(begun) == ("abcd", "", "abc", "")
    assert begun.member(sid("d")) == member("d")
    assert names(membership.end_joint(begun)) == ("abcd", "", "", "")


def test_rule_75_new_incarnation_replaces_the_old_one_under_the_same_name() -> None:
    def incarnation(n: int, *, voter: bool) -> Member:
        return msgspec.structs.replace(member("x", voter=voter), id=ServerId(f"x#{n}"))

    old = Configuration("id", "test", (member("a"), incarnation(1, voter=True)))
    assert membership.changed(old, events.AddServer(incarnation(2, voter=False))) is Refusal.ALREADY_MEMBER
    added = changed(old, events.AddServer(incarnation(2, voter=False), ServerId("x#1")))
    assert [m.id for m in added.members] == ["a", "x#1", "x#2"]
    third = changed(added, events.AddServer(incarnation(3, voter=False), ServerId("x#2")))
    assert [(m.id, m.replaces) for m in third.members] == [("a", None), ("x#1", None), ("x#3", "x#1")]


@pytest.mark.parametrize("is_marked", [False, True])
def test_only_a_marked_learner_passes_on_the_voter_that_it_replaces(is_marked: bool) -> None:
    added = changed(ABC, events.AddServer(member("d", voter=False, promote=is_marked), sid("c")))
    replaced = changed(added, events.AddServer(member("e", voter=False, promote=True), sid("d")))
    for marked, learner in ((replaced, "e"), (changed(added, promote("d")), "d")):
        voters = names(membership.begin_promotion(marked, [sid(learner)]))[0]
        assert voters == ("ab" if is_marked else "abc") + learner


def add_standby(name: str) -> events.AddServer:
    return events.AddServer(msgspec.structs.replace(member(name, voter=False), standby=True))


def test_standby_and_voter_swap_in_one_joint_change() -> None:
    known = changed(ABC, add_standby("d"))
    begun = changed(known, events.ReplaceVoter(sid("c"), sid("d")))
    assert names(begun) == ("abd", "c", "abc", "")
    ended = membership.end_joint(begun)
    assert names(ended) == ("abd", "c", "", "")
    assert [m.id for m in ended.members if m.standby] == ["c"]


def test_key_change_touches_only_one_members_keys() -> None:
    """The next key is first announced beside the old one, and then replaces it."""
    old = ABC.member(sid("b"))
    assert old is not None
    announced = changed(ABC, events.ChangeKey(old.id, old.public_key, "n" * 40))
    assert announced.member(old.id) == msgspec.structs.replace(old, next_key="n" * 40)
    completed = changed(announced, events.ChangeKey(old.id, "n" * 40))
    assert completed.member(old.id) == msgspec.structs.replace(old, public_key="n" * 40)
    for step in (announced, completed):
        assert [m for m in step.members if m.id != old.id] == [m for m in ABC.members if m.id != old.id]
        assert (step.voters, step.joint) == (ABC.voters, False)


@pytest.mark.parametrize(
    ("wanted", "refusal"),
    [
        (events.ReplaceVoter(sid("c"), sid("d")), Refusal.NO_STANDBY),
        (events.ReplaceVoter(sid("c"), sid("z")), Refusal.NO_STANDBY),
        (events.ReplaceVoter(sid("d"), sid("d")), Refusal.UNKNOWN_SERVER),
        (events.ReplaceVoter(sid("z"), sid("d")), Refusal.UNKNOWN_SERVER),
        (add("a"), Refusal.ALREADY_MEMBER),
        (add("e", replaces="z"), Refusal.UNKNOWN_SERVER),
        (remove("z"), Refusal.UNKNOWN_SERVER),
        (remove("b", "z"), Refusal.UNKNOWN_SERVER),
        (promote("z"), Refusal.UNKNOWN_SERVER),
        (promote("a"), Refusal.ALREADY_MEMBER),
        (move("z"), Refusal.UNKNOWN_SERVER),
        (events.ChangeKey(sid("z"), "k" * 40), Refusal.UNKNOWN_SERVER),
    ],
)
def test_invalid_changes_are_refused(wanted: events.Change, refusal: Refusal) -> None:
    assert membership.changed(ABCD, wanted) is refusal


def test_rule_77_last_voter_cannot_be_removed() -> None:
    assert membership.changed(configuration("a", "b"), remove("a")) is Refusal.LAST_VOTER
    assert membership.changed(ABCD, remove("a", "b", "c")) is Refusal.LAST_VOTER


# --- when a change may begin (rules 65, 71) ---------------------------------------------------------------------------


def test_follower_refuses_membership_changes() -> None:
    cluster, _ = with_leader()
    assert change(cluster, add("d"), "b").change is Refusal.NOT_LEADER


def test_invalid_change_is_not_appended() -> None:
    cluster, leader = with_leader()
    last = leader.replica.log.last
    assert change(cluster, remove("z")).change is Refusal.UNKNOWN_SERVER
    assert leader.replica.log.last == last


def test_rule_65_change_waits_for_a_commit_in_the_leaders_term() -> None:
    """This is the bug in single-server changes that Ongaro reported in 2015."""
    cluster = RaftCluster()
    cluster.make_leader("a")
    assert change(cluster, add("d")).change is Refusal.NOT_READY
    cluster.settle()
    assert change(cluster, add("d")).change == Accepted(2, 1, 1)


def test_rule_65_one_change_at_a_time() -> None:
    cluster, leader = with_leader()
    change(cluster, add("d"))
    assert change(cluster, add("e")).change is Refusal.CHANGE_PENDING
    cluster.settle()
    assert isinstance(change(cluster, add("e")).change, Accepted)
    cluster.settle()
    change(cluster, remove("c"))
    cluster.persist("a")
    ack(cluster, "bc", 4)
    assert not joint(leader), "C_new is appended, but not committed"
    assert change(cluster, add("f")).change is Refusal.CHANGE_PENDING


def test_rule_67_joint_configuration_outlasts_the_commit_of_an_earlier_entry() -> None:
    cluster, leader = with_leader()
    cluster.propose("a", "x")
    change(cluster, remove("c"))
    last = leader.replica.log.last
    cluster.persist("a")
    ack(cluster, "bc", last - 1)
    assert (leader.replica.log.commit, leader.replica.log.last) == (last - 1, last)
    assert joint(leader)


def test_rule_65_change_is_refused_during_a_joint_configuration() -> None:
    cluster, leader = with_leader()
    change(cluster, remove("c"))
    assert joint(leader)
    assert change(cluster, add("d")).change is Refusal.CHANGE_PENDING


def test_change_is_refused_during_a_leadership_transfer() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x")
    cluster.step("a", events.TransferRequested(sid("b")))
    assert change(cluster, add("d")).change is Refusal.TRANSFERRING


def test_rule_71_removal_that_loses_the_quorum_needs_force() -> None:
    cluster, _ = with_leader("abcd")
    cluster.isolate("d")
    cluster.run(2 * T)
    assert change(cluster, remove("d")).change != Refusal.WOULD_LOSE_QUORUM
    cluster.settle()
    assert voters(cluster["a"]) == "abc"
    cluster, _ = with_leader()
    cluster.isolate("c")
    cluster.run(2 * T)
    assert change(cluster, remove("b")).change is Refusal.WOULD_LOSE_QUORUM
    assert isinstance(change(cluster, remove("b"), force=True).change, Accepted)


@pytest.mark.parametrize(("full", "removed", "refused"), [("c", "b", True), ("c", "c", False), ("bc", "b", False)])
def test_rule_71_removal_must_not_leave_a_quorum_of_full_disks(full: str, removed: str, refused: bool) -> None:
    """A server with a full disk answers heartbeats but accepts no writes. A removal is allowed if writes were failing
    already."""
    cluster = RaftCluster()
    leading = establish_leader(cluster).replica.leading
    assert leading is not None
    for name in full:
        leading.peers[sid(name)].priority = FULL
    assert (change(cluster, remove(removed)).change is Refusal.WOULD_LOSE_QUORUM) is refused


@pytest.mark.parametrize(
    ("names", "receiving", "full", "removed", "waits"),
    [
        ("abc", "c", "", "b", True),
        ("abc", "c", "", "a", True),
        ("abcde", "d", "e", "b", True),
        ("abc", "c", "", "c", False),
        ("abc", "c", "", "bc", False),
        ("abc", "bc", "", "b", False),
        ("abcde", "e", "", "b", False),
    ],
)
def test_rule_71_removal_waits_if_writes_would_depend_on_a_snapshot(
    names: str, receiving: str, full: str, removed: str, waits: bool
) -> None:
    cluster, leader = with_leader(names)
    leading = leader.replica.leading
    assert leading is not None
    for name in receiving:
        leading.peers[sid(name)].await_snapshot()
    for name in full:
        leading.peers[sid(name)].priority = FULL
    if waits:
        assert change(cluster, remove(*removed)).change is Refusal.AWAITS_SNAPSHOT
    assert isinstance(change(cluster, remove(*removed), force=waits).change, Accepted)


@pytest.mark.parametrize("names", ["abc", "abcd", "abcde"])
def test_rule_71_removal_of_a_dead_voter_waits_for_no_snapshot(names: str) -> None:
    cluster, leader = with_leader(names)
    cluster.isolate("b")
    cluster.run(2 * T)
    assert leader.replica.leading is not None
    leader.replica.leading.peers[sid("c")].await_snapshot()
    assert isinstance(change(cluster, remove("b")).change, Accepted)


def test_rule_71_several_removals_are_checked_by_the_remaining_voters() -> None:
    cluster, _ = with_leader("abcde")
    cluster.isolate("d", "e")
    cluster.run(2 * T)
    assert change(cluster, remove("b", "c")).change is Refusal.WOULD_LOSE_QUORUM, "a alone of ade"
    assert change(cluster, remove("c", "d")).change is not Refusal.WOULD_LOSE_QUORUM, "a and b of abe"


def test_rule_71_new_leader_refuses_a_removal_until_it_has_heard_all_voters() -> None:
    cluster = RaftCluster()
    cluster.isolate("c")
    leader = cluster.elect("a")
    assert leader.replica.log.commit == 1
    assert change(cluster, remove("b")).change is Refusal.UNHEARD
    cluster.run(2 * T)
    assert change(cluster, remove("b")).change is Refusal.WOULD_LOSE_QUORUM
    cluster = RaftCluster()
    cluster.elect("a")
    assert isinstance(change(cluster, remove("b")).change, Accepted)


@pytest.mark.slow
def test_dead_voter_and_standby_swap_once_the_standby_has_caught_up() -> None:
    cluster, leader = with_leader()
    cluster.add("d", empty=True)
    cluster.isolate("d")
    change_and_settle(cluster, add_standby("d"))
    cluster.run(2 * T)
    assert change(cluster, events.ReplaceVoter(sid("c"), sid("d"))).change is Refusal.NO_STANDBY
    cluster.heal()
    cluster.run(4 * T)
    cluster.isolate("c")
    cluster.run(2 * T)
    assert isinstance(change(cluster, events.ReplaceVoter(sid("c"), sid("d"))).change, Accepted)
    cluster.settle()
    assert (voters(leader), members(leader), joint(leader)) == ("abd", "abcd", False)
    cluster.heal()
    cluster.run(2 * T)
    assert voters(cluster["c"]) == "abd"
    assert isinstance(change(cluster, events.ReplaceVoter(sid("b"), sid("c"))).change, Accepted)


def test_leader_that_becomes_a_standby_resigns() -> None:
    cluster, _ = with_leader()
    cluster.add("d", empty=True)
    change_and_settle(cluster, add_standby("d"))
    cluster.run(4 * T)
    assert isinstance(change(cluster, events.ReplaceVoter(sid("a"), sid("d"))).change, Accepted)
    cluster.settle()
    cluster.run(4 * T)
    assert cluster["a"].replica.role is Role.FOLLOWER
    assert [server.replica.role for server in cluster.servers.values()].count(Role.LEADER) == 1
    assert voters(cluster["a"]) == "bcd"


# --- address changes (rule 78) ---


def test_rule_78_move_changes_only_the_addresses() -> None:
    moved = changed(ABCD, move("b"))
    old, new = ABCD.member(sid("b")), moved.member(sid("b"))
    assert old is not None
    assert new == msgspec.structs.replace(old, raft_address="10.9.9.9:1", client_address="10.9.9.9:2")
    assert [m for m in moved.members if m.id != "b"] == [m for m in ABCD.members if m.id != "b"]
    assert (moved.voters, moved.joint) == (ABCD.voters, False)


def test_rule_78_move_is_replicated_like_any_change() -> None:
    cluster, leader = with_leader()
    assert isinstance(change(cluster, move("b")).change, Accepted)
    assert change(cluster, move("c")).change is Refusal.CHANGE_PENDING
    cluster.settle()
    for name in ("a", "b", "c"):
        known = cluster[name].replica.configuration
        assert known is not None
        moved = known.member(sid("b"))
        assert moved is not None
        assert moved.raft_address == "10.9.9.9:1"
    assert (members(leader), joint(leader)) == ("abc", False)


@pytest.mark.parametrize("moved", ["a", "b"])
def test_rule_78_move_that_risks_the_quorum_needs_force(moved: str) -> None:
    """The new address may be wrong."""
    cluster, _ = with_leader()
    cluster.isolate("c")
    cluster.run(2 * T)
    assert change(cluster, move(moved)).change is Refusal.WOULD_LOSE_QUORUM
    assert isinstance(change(cluster, move("c")).change, Accepted)  # no quorum depends on c
    cluster.settle()
    assert isinstance(change(cluster, move(moved), force=True).change, Accepted)


def test_rule_78_learner_and_single_server_move_without_force() -> None:
    cluster, _ = with_leader(("a",))
    assert isinstance(change(cluster, move("a")).change, Accepted)
    cluster, _ = with_leader(("a", "b"), learners=("d",))
    cluster.isolate("d")
    cluster.run(2 * T)
    assert isinstance(change(cluster, move("d")).change, Accepted)


# --- in effect when appended (rules 66, 74) ---------------------------------------------------------------------------


def test_rule_66_configuration_takes_effect_when_appended() -> None:
    cluster, leader = with_leader()
    output = change(cluster, add("d"))
    assert (members(leader), output.configuration_changed) == ("abcd", True)
    assert [m.receiver for m in cluster.sent(AppendEntries)] == ["b", "c", "d"]
    cluster.deliver(AppendEntries, receiver="b")
    assert members(cluster["b"]) == "abcd", "on a follower too, committed or not"
    assert cluster["b"].replica.log.commit == 1


def test_rule_66_configuration_is_rolled_back_with_its_entry() -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    change(cluster, remove("c"))
    cluster.persist("a")
    assert joint(leader)
    cluster.elect("b")
    cluster.heal()
    cluster.heartbeat("b")
    cluster.clear_trace()
    cluster.settle()
    assert (voters(leader), joint(leader), leader.replica.configuration_index) == ("abc", False, 0)
    assert any(output.configuration_changed for server, _, output in cluster.trace if server == "a")


def test_rule_66_truncation_keeps_earlier_configurations() -> None:
    cluster = RaftCluster(logs={"a": [1]})
    first, second = configuration("abc", "d"), configuration("abc", "de")
    entries = [encode_configuration(first), encode_configuration(second)]
    cluster.receive(AppendEntries(2, sid("b"), sid("a"), 1, 1, 1, 0, LogSlice(2, entries, ((2, 2),))))
    assert (members(cluster["a"]), cluster["a"].replica.configuration_index) == ("abcde", 3)
    assert cluster["a"].replica.configuration_at(2) == (2, first)
    cluster.receive(AppendEntries(3, sid("c"), sid("a"), 1, 2, 2, 0, LogSlice(3, [b"\0"], ((3, 3),))))
    assert (members(cluster["a"]), cluster["a"].replica.configuration_index) == ("abcd", 2)


def test_rule_74_restart_uses_the_last_configuration_even_if_uncommitted() -> None:
    cluster, leader = with_leader()
    cluster.isolate("a")
    change(cluster, add("d"))
    cluster.persist("a")
    cluster.restart("a")
    assert (members(leader), leader.replica.configuration_index, leader.replica.log.commit) == ("abcd", 2, 1)


def test_rule_71_restarted_learner_must_catch_up_again() -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.run(T)
    assert leader.progress("d").caught_up
    change(cluster, promote("d"))
    cluster.persist("a")
    ack(cluster, "bc", 2)
    cluster.receive(heartbeat_response(cluster, "a", "d", leader.leading.round, boot=2))
    cluster.heartbeat("a")
    assert voters(leader) == "abc"


def test_rule_71_learner_that_needs_a_snapshot_has_not_caught_up() -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.run(T)
    assert leader.progress("d").caught_up
    cluster.isolate("d")
    cluster.replicate("a", "x", "y")
    assert cluster.compact("a", 3) == 3
    leader.progress("d").next = 2
    cluster.step("a", events.PeerUnreachable(sid("d")))
    cluster.heal()
    cluster.step("a", events.PeerConnected(sid("d")))
    cluster.network.clear()
    change(cluster, promote("d"))
    cluster.persist("a")
    ack(cluster, "bc", 4)
    confirm_round(cluster, "d")
    cluster.heartbeat("a")
    assert voters(leader) == "abc"


# --- joint majorities (rules 51, 52, 67) ------------------------------------------------------------------------------


def in_joint(cluster: RaftCluster, old: str = "e") -> RaftServer:
    """Make a replace the voter `old` by f, up to the point where the joint configuration is appended but not sent."""
    leader = establish_leader(cluster)
    change(cluster, add("f", promote=True, replaces=old))
    cluster.add("f", empty=True)
    cluster.settle()
    while not joint(leader):
        cluster.heartbeat("a")
        if not joint(leader):
            cluster.settle()
    cluster.drop()
    return leader


def test_rule_67_joint_entry_needs_both_majorities() -> None:
    cluster = RaftCluster("ab")
    leader = in_joint(cluster, "b")
    cluster.persist("a")
    at = leader.replica.configuration_index
    assert (leader.replica.voter_sets, at) == ((("a", "f"), ("a", "b")), 3)
    cluster.receive(accepted(cluster, "a", "f", at, boot=1))
    assert leader.replica.log.commit == at - 1, "a and f are all of the new, but half of the old"
    cluster.receive(accepted(cluster, "a", "b", at, boot=1))
    assert leader.replica.log.commit == at
    assert (joint(leader), voters(leader)) == (False, "af"), "and the end of it is appended at once"


def test_rule_67_elections_need_both_majorities() -> None:
    cluster = RaftCluster("abcde")
    in_joint(cluster)
    candidate = cluster["b"]
    cluster.receive(next_append(cluster, "a", "b"))
    assert candidate.replica.voter_sets == (tuple("abcdf"), tuple("abcde"))
    cluster.make_candidate("b")
    for name in "ef":
        cluster.receive(vote_granted(candidate.replica.term, name, "b"))
    assert candidate.role is Role.CANDIDATE, "b and e are two of abcde, b and f two of abcdf"
    cluster.receive(vote_granted(candidate.replica.term, "c", "b"))
    assert cluster.role("b") is Role.LEADER


def test_rule_67_reads_and_check_quorum_need_both_majorities() -> None:
    cluster, leader = with_leader("ab")
    change(cluster, add("f", promote=True))
    cluster.add("f", empty=True)
    cluster.settle()
    cluster.heartbeat("a")
    if not joint(leader):
        cluster.settle()
        cluster.heartbeat("a")
    cluster.drop()
    assert leader.replica.voter_sets == (("a", "b", "f"), ("a", "b"))
    cluster.read("a", 1)
    confirm_round(cluster, "f")
    assert leader.reads == {}, "a and f are a majority of abf, not of ab"
    confirm_round(cluster, "b")
    assert leader.reads == {1: 2}
    cluster.isolate("b")
    for _ in range(7):
        cluster.heartbeat("a")
        if leader.role is Role.LEADER:
            confirm_round(cluster, "f")
    assert leader.role is not Role.LEADER


def test_rule_67_transfer_target_must_be_in_both_voter_sets() -> None:
    cluster = RaftCluster("abcde")
    in_joint(cluster)
    for name in "ef":
        assert cluster.step("a", events.TransferRequested(sid(name))).transfer is Refusal.NO_TARGET
    assert cluster.step("a", events.TransferRequested(sid("b"))).transfer == "b"


def test_rule_67_new_leader_completes_a_joint_change() -> None:
    cluster, _ = with_leader("abcd")
    change(cluster, remove("d"))
    cluster.deliver(AppendEntries)
    for name in "bcd":
        cluster.persist(name)
    cluster.drop()
    cluster.crash("a")
    cluster.run(10 * T)
    leader = next(s for s in cluster.servers.values() if s.up and s.role is Role.LEADER)
    assert (voters(leader), joint(leader), members(leader)) == ("abc", False, "abc")
    assert leader.replica.configuration_index <= leader.replica.log.commit


def test_rule_67_final_configuration_ignores_the_uncommitted_size_limit() -> None:
    settings = msgspec.structs.replace(RaftCluster().settings, max_uncommitted_bytes=10)
    cluster, leader = with_leader(settings=settings)
    change_and_settle(cluster, remove("c"))
    assert (voters(leader), joint(leader)) == ("ab", False)


def test_rule_51_removal_commits_with_the_smaller_quorum() -> None:
    cluster, leader = with_leader("abcd")
    cluster.isolate("c", "d")
    change_and_settle(cluster, remove("d"), force=True)
    assert leader.replica.log.commit == 1
    cluster.heal()
    cluster.isolate("d")
    cluster.heartbeat_round("a")
    assert (voters(leader), leader.replica.log.commit) == ("abc", leader.replica.log.last)


def test_rule_51_leaving_the_joint_configuration_advances_the_commit_index() -> None:
    cluster, leader = with_leader("abcd")
    change(cluster, remove("d"))
    cluster.propose("a", "x")
    cluster.persist("a")
    ack(cluster, "b", 3)
    assert leader.replica.log.commit == 1
    ack(cluster, "c", 2)
    assert (leader.replica.configuration_index, leader.replica.log.commit) == (4, 3), (
        "x: two of abc, but of abcd too few"
    )


# --- adding and promoting (rules 71, 72) ------------------------------------------------------------------------------


def test_rule_72_unreachable_learner_does_not_block_commits() -> None:
    cluster, leader = with_leader(("a",))
    change(cluster, add("d", promote=True))
    cluster.run(10 * T)
    cluster.replicate("a", "x")
    assert (leader.replica.log.commit, voters(leader)) == (3, "a")


def test_rule_71_marked_learner_is_promoted_once_caught_up() -> None:
    cluster, leader = with_leader()
    for n in range(50):
        cluster.propose("a", f"{n}")
    cluster.settle()
    cluster.add("d", empty=True)
    assert change(cluster, add("d", promote=True)).change == Accepted(52, 1, 1)
    cluster.settle()
    assert voters(leader) == "abc"
    cluster.run(2 * T)
    assert (voters(leader), joint(leader)) == ("abcd", False)
    assert {s.replica.configuration for s in cluster.servers.values()} == {leader.replica.configuration}
    assert [s.entries() for s in cluster.servers.values()] == [leader.entries()] * 4


def test_rule_71_ready_learners_are_promoted_together() -> None:
    cluster, leader = with_leader(learners=("d", "e", "f"))
    cluster.isolate("f")
    cluster.run(2 * T)
    for name in "fed":
        change_and_settle(cluster, promote(name))
    before = leader.replica.log.last
    cluster.heartbeat("a")
    assert (voters(leader), leader.replica.voter_sets) == ("abcde", (tuple("abcde"), tuple("abc")))
    cluster.settle()
    assert (joint(leader), leader.replica.log.last) == (False, before + 2)
    cluster.heal()
    cluster.run(2 * T)
    assert voters(leader) == "abcdef"


def test_rule_71_learner_without_a_state_is_not_promoted_and_delays_no_other() -> None:
    """A learner without a state could not lead, so promoting such learners might leave no voter that can."""
    cluster, leader = with_leader(("a",), ("d", "e"))
    cluster.step("d", events.StateLost())
    cluster.run(2 * T)
    for name in "de":
        change_and_settle(cluster, promote(name))
    cluster.run(2 * T)
    assert voters(leader) == "ae"
    cluster.step("d", events.StateRestored(1))
    cluster.run(2 * T)
    assert voters(leader) == "ade"


def test_rule_71_unmarked_learner_is_promoted_only_on_request() -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.run(3 * T)
    assert voters(leader) == "abc"
    change(cluster, promote("d"))
    cluster.run(3 * T)
    assert voters(leader) == "abcd"


def test_rule_71_silent_learner_is_not_promoted() -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.isolate("d")
    cluster.run(2 * T)
    change(cluster, promote("d"))
    cluster.run(3 * T)
    assert voters(leader) == "abc"
    cluster.heal()
    cluster.run(3 * T)
    assert voters(leader) == "abcd"


def test_rule_71_learner_with_a_slow_catch_up_round_is_not_promoted() -> None:
    cluster, leader = with_leader()
    change(cluster, add("d", promote=True))
    cluster.persist("a")
    ack(cluster, "bc", 2)
    cluster.network.clear()
    for _ in range(6):
        cluster.heartbeat("a")
        confirm_round(cluster, "bcd")
    ack(cluster, "d", 2)
    cluster.heartbeat("a")
    assert voters(leader) == "abc", "its first round took longer than an election timeout"
    confirm_round(cluster, "bcd")
    cluster.heartbeat("a")
    assert voters(leader) == "abcd", "the second was quick"


def test_rule_71_learner_that_fell_behind_again_is_not_promoted() -> None:
    """Its disk hangs while it answers heartbeats. As a voter it would block the quorum."""
    cluster, leader = with_leader(("a",), ("d",))
    cluster.run(2 * T)
    assert leader.progress("d").caught_up
    for n in range(20):
        cluster.propose("a", f"{n}")
        cluster.heartbeat("a")
        cluster.persist("a")
        cluster.deliver()
    assert leader.progress("d").match == 1
    change(cluster, promote("d"))
    for _ in range(3):
        cluster.persist("a")
        cluster.heartbeat("a")
        cluster.deliver()
    assert voters(leader) == "a"
    cluster.run(3 * T)
    assert voters(leader) == "ad", "its disk works again"


def test_rule_71_promotion_proceeds_if_healthy_voters_keep_a_quorum() -> None:
    cluster, leader = with_leader(learners=("d",))
    cluster.isolate("c")
    cluster.run(2 * T)
    change(cluster, promote("d"))
    cluster.run(2 * T)
    assert voters(leader) == "abcd", "a, b and d are three of four"
    cluster, leader = with_leader("abcde", ("f",))
    cluster.isolate("d", "e")
    cluster.run(2 * T)
    change(cluster, add("g", promote=True))
    cluster.add("g", empty=True)
    cluster.run(2 * T)
    assert voters(leader) == "abcdeg", "four of six"


def test_rule_71_111_resyncing_learner_is_not_promoted() -> None:
    cluster, leader = with_leader(learners=("d",))
    change_and_settle(cluster, promote("d"))
    leader.progress("d").resyncing = True
    cluster.heartbeat("a")
    assert voters(leader) == "abc"


def test_rule_71_111_resyncing_voter_is_not_healthy() -> None:
    cluster, leader = with_leader()
    leader.progress("c").resyncing = True
    assert change(cluster, remove("b")).change is Refusal.WOULD_LOSE_QUORUM


def test_rule_71_111_no_promotion_while_the_voters_are_resyncing() -> None:
    cluster, leader = with_leader(learners=("d",))
    change_and_settle(cluster, promote("d"))
    for name in "bc":
        leader.progress(name).resyncing = True
    cluster.heartbeat("a")
    assert voters(leader) == "abc", "a and d would be two of four"
    leader.progress("b").resyncing = False
    cluster.heartbeat("a")
    assert voters(leader) == "abcd"


# --- removing (rules 53, 68 - 70) -------------------------------------------------------------------------------------


def test_rule_68_removed_follower_learns_of_it_and_does_not_campaign() -> None:
    cluster, leader = with_leader()
    change_and_settle(cluster, remove("c"))
    assert (voters(leader), members(cluster["c"])) == ("ab", "ab")
    assert cluster["c"].replica.log.commit == leader.replica.log.last
    term = leader.replica.term
    cluster.run(20 * T)
    assert (leader.role, leader.replica.term, cluster["c"].role) == (Role.LEADER, term, Role.FOLLOWER)


def test_rule_68_leader_keeps_notifying_a_removed_server_for_a_while() -> None:
    cluster, leader = with_leader()
    cluster.isolate("c")
    change_and_settle(cluster, remove("c"))
    assert voters(leader) == "ab"
    cluster.run(1)
    cluster.heal()
    cluster.run(3 * T)
    assert members(cluster["c"]) == "ab"
    cluster.clear_trace()
    cluster.run(cluster.settings.departing_timeout)
    assert sid("c") not in leader.leading.peers
    assert any("c" in out.stop_snapshot and out.configuration_changed for _, _, out in cluster.trace)
    cluster.heartbeat("a")
    assert [m.receiver for m in cluster.sent(Heartbeat)] == ["b"]


def test_rule_68_new_leader_notifies_servers_removed_before_its_election() -> None:
    cluster, _ = with_leader("abcd")
    cluster.isolate("d")
    change_and_settle(cluster, remove("d"))
    assert members(cluster["b"]) == "abc"
    cluster.crash("a")
    cluster.heal()
    cluster.clear_trace()
    leader = cluster.elect("b")
    assert any(server == "b" and out.configuration_changed for server, _, out in cluster.trace)
    cluster.run(3 * T)
    assert members(cluster["d"]) == "abc"
    cluster.run(cluster.settings.departing_timeout)
    assert sorted(leader.leading.peers) == ["a", "c"]


def test_rule_68_unaware_removed_server_does_not_disrupt_the_cluster() -> None:
    cluster, leader = with_leader()
    cluster.isolate("c")
    change(cluster, remove("c"))
    cluster.run(cluster.settings.departing_timeout + 1)
    cluster.heal()
    term = leader.replica.term
    cluster.run(10 * T)
    assert (leader.role, leader.replica.term, leader.replica.leader) == (Role.LEADER, term, "a")


def test_rule_53_non_voting_leader_does_not_count_itself() -> None:
    cluster, leader = with_leader()
    change(cluster, remove("a"))
    cluster.persist("a")
    ack(cluster, "bc", 2)
    assert (voters(leader), leader.role) == ("bc", Role.LEADER), "C_new is appended, and a leads on"
    cluster.persist("a")
    ack(cluster, "b", 3)
    assert leader.replica.log.commit == 2, "a has it and b has it, but a does not count"
    ack(cluster, "c", 3)
    assert leader.replica.log.commit == 3


def test_rule_70_removed_leader_hands_over_after_the_commit() -> None:
    cluster, leader = with_leader()
    change_and_settle(cluster, remove("a"))
    assert leader.role is not Role.LEADER
    assert "resigned" in leader.log_events
    leaders = [s for s in cluster.servers.values() if s.role is Role.LEADER]
    assert len(leaders) == 1, "without waiting for an election timeout"
    cluster.run(5 * T)
    assert [(s.role, members(s)) for s in (leader, leaders[0])] == [(Role.FOLLOWER, "bc"), (Role.LEADER, "bc")]
    assert leader.disk.applied >= 3, "it has heard of its own removal"
    cluster.run(10 * T)
    assert cluster.role("a") is Role.FOLLOWER


def end_appended(cluster: RaftCluster) -> None:
    """Run a joint change until the leader has appended and sent the final configuration."""
    leader = cluster["a"]
    while not joint(leader):
        cluster.settle()
        cluster.advance(0.06)
        cluster.tick("a")
    while joint(leader):
        cluster.deliver()
        for name in map(str, cluster.servers):
            if joint(leader):
                cluster.persist(name)


def test_departing_server_can_still_lead_while_only_it_has_the_final_entry() -> None:
    """See section 4.2.2 of the thesis. The other servers' logs are too short to win the joint configuration's votes."""
    cluster, _ = with_leader()
    cluster.add("d", empty=True)
    change(cluster, add("d", promote=True, replaces="c"))
    end_appended(cluster)
    cluster.drop(AppendEntries, receiver="b")
    cluster.drop(AppendEntries, receiver="d")
    cluster.deliver(AppendEntries, receiver="c")
    cluster.persist("c")
    cluster.crash("a")
    cluster.drop()
    cluster.run(20 * T)
    assert {members(cluster[name]) for name in "bcd"} == {"abd"}
    assert sorted(str(cluster.role(name)) for name in "bd") == ["follower", "leader"]
    assert cluster.role("c") is Role.FOLLOWER


def test_replaced_single_server_finishes_the_change_after_a_restart() -> None:
    cluster, _ = with_leader(("a",))
    cluster.add("b", empty=True)
    change(cluster, add("b", promote=True, replaces="a"))
    end_appended(cluster)
    cluster.persist("a")
    cluster.drop()
    cluster.restart("a")
    cluster.run(20 * T)
    assert (cluster.role("b"), members(cluster["b"])) == (Role.LEADER, "b")


def test_rule_70_leader_is_removed_together_with_followers() -> None:
    cluster, leader = with_leader("abcde")
    before = leader.replica.log.last
    change_and_settle(cluster, remove("b", "a"))
    leaders = [s for s in cluster.servers.values() if s.role is Role.LEADER]
    assert [(members(s), s.replica.configuration_index) for s in leaders] == [("cde", before + 2)]
    term = leaders[0].replica.term
    cluster.run(10 * T)
    assert [(cluster.role(name), members(cluster[name])) for name in "ab"] == [(Role.FOLLOWER, "cde")] * 2
    assert (leaders[0].role, leaders[0].replica.term) == (Role.LEADER, term), "the removed servers do not campaign"


def test_rule_70_successor_is_a_responsive_follower() -> None:
    cluster, leader = with_leader("abcd", settings=RaftSettings(min_inflight_messages=64, notice_delay=T))
    change(cluster, remove("a"))
    cluster.persist("a")
    ack(cluster, "bcd", 2)
    cluster.persist("a")
    ack(cluster, "d", 3)
    cluster.advance(2 * T)
    cluster.network.clear()
    ack(cluster, "b", 3)
    assert leader.role is Role.FOLLOWER
    assert [m.receiver for m in cluster.sent(TimeoutNow)] == ["b"], "d was silent for long"
    notices = [(m.receiver, m.commit) for m in cluster.sent(AppendEntries) if m.commit == 3]
    assert notices == [("b", 3), ("d", 3)], "the followers learn of the commit before the leader steps down"


def test_cluster_shrinks_to_one_server_and_grows_again() -> None:
    cluster, leader = with_leader()
    for name in "cb":
        change(cluster, remove(name))
        cluster.run(2 * T)
    assert voters(leader) == "a"
    cluster.replicate("a", "alone")
    assert leader.replica.log.commit == leader.replica.log.last
    for name in "bc":
        change(cluster, add(name, promote=True))
        cluster.run(3 * T)
    assert voters(leader) == "abc"
    assert [s.entries() for s in cluster.servers.values()] == [leader.entries()] * 3


def test_leader_that_is_a_marked_learner_does_not_promote_itself() -> None:
    """A leader has no progress record for itself."""
    cluster, leader = with_leader()
    demoted = configuration("bc")
    demoted = msgspec.structs.replace(
        demoted, members=(member("a", voter=False, promote=True), *demoted.members), outgoing=(), leaving=()
    )
    leader.replica.configurations = [(0, demoted)]
    leader.replica.configurations_moved()
    membership.consider_promotions(leader.replica, leader.leading, cluster.now)
    assert voters(leader) == "bc"


# --- bootstrap (rule 77) ---


def test_rule_77_cluster_is_bootstrapped_once_on_an_empty_server() -> None:
    cluster = RaftCluster(())
    for name in "abc":
        cluster.add(name, empty=True)
    cluster.run(5)
    assert {s.replica.term for s in cluster.servers.values()} == {0}, "an empty server never campaigns"
    assert cluster.step("a", events.Bootstrapped(configuration("abc"))).change == Accepted(1, 1, 1)
    assert cluster.step("a", events.Bootstrapped(configuration("abc"))).change is Refusal.HAS_LOG
    cluster.run(3)
    assert cluster["a"].role is Role.LEADER
    assert [members(s) for s in cluster.servers.values()] == ["abc"] * 3
    assert cluster.step("b", events.Bootstrapped(configuration("abc"))).change is Refusal.HAS_LOG


def test_rule_77_server_that_has_voted_does_not_bootstrap() -> None:
    cluster = RaftCluster(())
    cluster.add("a", empty=True)
    cluster.advance(1)
    cluster.receive(RequestVote(1, sid("b"), sid("a"), 1, 1))
    assert cluster.step("a", events.Bootstrapped(configuration("a"))).change is Refusal.HAS_LOG


def test_bootstrap_on_all_servers_writes_the_same_entry() -> None:
    cluster = RaftCluster(())
    for name in "abc":
        cluster.add(name, empty=True)
    for name in "cba":
        assert cluster.step(name, events.Bootstrapped(configuration("abc"), name == "b")).change == Accepted(1, 1, 1)
    cluster.run(0.2)
    assert cluster["b"].role is Role.LEADER
    cluster.run(3)
    assert [members(s) for s in cluster.servers.values()] == ["abc"] * 3


def test_bootstrap_is_accepted_after_a_heartbeat_without_entries() -> None:
    cluster = RaftCluster(())
    cluster.add("a", empty=True)
    cluster.advance(1)
    cluster.receive(Heartbeat(4, sid("b"), sid("a"), 1, 0, 1))
    assert cluster.step("a", events.Bootstrapped(configuration("abc"), False)).change == Accepted(1, 1, 4)


def test_rule_77_disk_that_lost_its_log_does_not_bootstrap() -> None:
    cluster = RaftCluster(())
    cluster.add("a", empty=True)
    cluster["a"].replica.note_acked_before_restart((3, 7))
    assert cluster.step("a", events.Bootstrapped(configuration("a"))).change is Refusal.HAS_LOG


def next_append(cluster: RaftCluster, leader: str, follower: str) -> AppendEntries:
    """Return the append that a leader would send to this follower now."""
    log = cluster[leader].replica.log
    progress = cluster[leader].progress(follower)
    return AppendEntries(
        cluster[leader].replica.term,
        sid(leader),
        sid(follower),
        progress.session,
        progress.match,
        log.term(progress.match) or 0,
        log.commit,
        log.slice(progress.match + 1, 100, 10_000),
    )


def test_rule_80_no_bootstrap_while_a_snapshot_is_installed() -> None:
    cluster, _ = with_leader("abc")
    cluster.replicate("a", "x")
    snapshot = cluster.snapshot("a")
    cluster = RaftCluster(())
    cluster.add("d", empty=True)
    cluster.advance(1)
    cluster.receive(Heartbeat(4, sid("a"), sid("d"), 1, 0, 1))
    cluster.step("d", events.SnapshotReceived(4, sid("a"), 1, snapshot))
    assert cluster["d"].replica.installing
    assert cluster.step("d", events.Bootstrapped(configuration("abcd"), False)).change is Refusal.HAS_LOG
    cluster.run(1)
    assert cluster["d"].replica.log.last == snapshot.index


# --- departing learners -----------------------------------------------------------------------------------------------


def test_departing_learner_stays_until_a_forced_removal() -> None:
    cluster, leader = with_leader("abc")
    leader.replica.settings = msgspec.structs.replace(leader.replica.settings, demotes_before_removal=True)
    change(cluster, remove("c"))
    cluster.run(1.0)
    assert (voters(leader), members(leader), joint(leader)) == ("ab", "abc", False)
    change(cluster, remove("c"), force=True)
    cluster.run(1.0)
    assert members(leader) == "ab"


def test_departing_learner_is_kept_unless_its_name_is_taken() -> None:
    def replaced_by(new: Member) -> Configuration:
        added = changed(ABC, events.AddServer(new, sid("c")))
        return membership.end_joint(membership.keep_departing(added, membership.begin_promotion(added, [new.id])))

    with_departing = replaced_by(member("d", voter=False))
    assert [(m.id, m.is_departing) for m in with_departing.members if not m.voter] == [("c", True)]
    assert not any(m.replaces for m in changed(with_departing, add("e", replaces="c")).members)
    reborn = msgspec.structs.replace(member("d", voter=False), id=ServerId("c#2"))
    assert [m.id for m in replaced_by(reborn).members] == ["a", "b", "c#2"]


def test_departing_learner_is_not_kept_if_its_address_is_taken() -> None:
    new = msgspec.structs.replace(member("d", voter=False), raft_address=member("c").raft_address)
    added = changed(ABC, events.AddServer(new, sid("c")))
    final = membership.end_joint(membership.keep_departing(added, membership.begin_promotion(added, [new.id])))
    assert [m.id for m in final.members] == ["a", "b", "d"]


def test_successor_must_be_a_standby_that_has_caught_up() -> None:
    cluster, _ = with_leader()
    assert change(cluster, events.RemoveServers((sid("c"),), (sid("b"),))).change is Refusal.NO_STANDBY
    cluster.add("d", empty=True)
    cluster.isolate("d")
    change_and_settle(cluster, add_standby("d"))
    assert change(cluster, events.RemoveServers((sid("c"),), (sid("d"),))).change is Refusal.NO_STANDBY


def test_new_leader_completes_a_removal_with_its_successor() -> None:
    cluster, _ = with_leader()
    cluster.add("d", empty=True)
    change_and_settle(cluster, add_standby("d"))
    cluster.run(4 * T)
    assert isinstance(change(cluster, events.RemoveServers((sid("a"),), (sid("d"),))).change, Accepted)
    cluster.deliver(AppendEntries)
    cluster.crash("a")
    cluster.run(6 * T)
    assert (voters(cluster["b"]), members(cluster["b"]), joint(cluster["b"])) == ("bcd", "bcd", False)


def test_server_that_has_outlived_a_later_boot_reports_that_and_no_lost_entries() -> None:
    cluster, leader = with_leader()
    cluster.replicate("a", "x")
    leading, follower = leader.replica.leading, cluster["c"].replica
    assert leading is not None
    progress = leading.peers[sid("c")]
    late = HeartbeatResponse(leader.replica.term, sid("c"), sid("a"), progress.session, follower.boot, leading.round)
    cluster.receive(msgspec.structs.replace(late, boot=follower.boot + 1))
    cluster.receive(late)
    assert progress.earlier_boot_at < 0, "that response may have been delayed"
    cluster.heartbeat("a")
    (heartbeat,) = cluster.sent(Heartbeat, "a", "c")[-1:]
    logged = [event.name for _ in range(2) for event in cluster.output_of(heartbeat).log_events]
    assert logged == ["two hosts use one identity"]
    cluster.settle()
    assert progress.earlier_boot_at >= 0
