"""Tests of snapshots and log compaction (rules 79-85)."""

import msgspec
import pytest

from coordd.errors import InvariantError
from coordd.messages.peer import AppendEntries, AppendResponse, Heartbeat, RequestVote
from coordd.raft import events
from coordd.raft.output import Role
from coordd.raft.progress import ProgressState
from coordd.raft.snapshots import follower_positions
from tests.support.raft.builders import (
    SESSION,
    ack,
    append,
    confirm_round,
    heartbeat,
    heartbeat_response,
    install,
    rejected,
    snapshot,
    timeout_now,
    vote_request,
)
from tests.support.raft.cluster import RaftCluster, RaftServer, configuration, member, sid


def lagging(cluster: RaftCluster, entries: int = 10, compact: int = 8) -> RaftServer:
    """Elect a, partition c, and compact entries that c needs. Return the leader."""
    leader = cluster.elect("a")
    cluster.isolate("c")
    for n in range(entries - 1):
        cluster.propose("a", f"{n}")
    cluster.settle()
    assert cluster.compact("a", compact) == compact
    cluster.network.clear()
    return leader


def needing_snapshot() -> tuple[RaftCluster, RaftServer]:
    """Return a cluster and its leader, which has just found that c needs a snapshot."""
    cluster = RaftCluster()
    leader = lagging(cluster)
    cluster.heal()
    cluster.heartbeat("a")
    cluster.receive(rejected(cluster, "a", "c", leader.progress("c").next - 1, (0, 0)))
    cluster["c"].trusted = True
    cluster.network.clear()
    assert leader.progress("c").state is ProgressState.SNAPSHOT
    return cluster, leader


# --- the follower (rules 79, 80) --------------------------------------------------------------------------------------


def test_rule_79_snapshot_below_the_commit_index_is_only_acknowledged() -> None:
    cluster = RaftCluster()
    cluster.receive_and_persist(append(1, "b", "a", terms=[1, 1, 1], commit=3))
    cluster.network.clear()
    output = cluster.output_of(install(1, "b", "a", snapshot(2)))
    assert output.expect_snapshot is None
    assert [(m.index, m.session) for m in cluster.sent(AppendResponse)] == [(3, SESSION)]
    assert cluster["a"].log() == [1, 1, 1]


def test_rule_79_snapshot_that_matches_the_log_only_advances_the_commit_index() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1, 1]})
    output = cluster.output_of(install(1, "b", "a", snapshot(2)))
    assert (output.expect_snapshot, output.committed) == (None, 2)
    assert (cluster["a"].log(), cluster["a"].replica.log.commit) == ([1, 1, 1, 1], 2)
    assert [m.index for m in cluster.sent(AppendResponse)] == [2]


@pytest.mark.parametrize("log", [[], [1], [2, 2, 2, 2, 2, 2, 2]])
def test_rule_79_snapshot_that_does_not_match_replaces_the_whole_log(log: list[int]) -> None:
    cluster = RaftCluster(logs={"a": log}, terms={"a": 2})
    meta = snapshot(5, 1, "abd")
    output = cluster.output_of(install(3, "b", "a", meta))
    assert output.expect_snapshot == (sid("b"), SESSION, 3, meta)
    output = cluster.step("a", events.SnapshotReceived(3, sid("b"), SESSION, meta))
    assert output.install_snapshot == meta
    assert cluster.sent(AppendResponse) == [], "not before it is installed"
    cluster.persist("a")
    log_now = cluster["a"].replica.log
    assert (log_now.base_index, log_now.last, log_now.commit, log_now.durable, log_now.applied) == (5, 5, 5, 5, 5)
    assert (log_now.term(5), log_now.last_term) == (1, 1)
    assert [(m.index, m.session, m.rejected) for m in cluster.sent(AppendResponse)] == [(5, SESSION, None)]


def test_rule_73_snapshot_replaces_the_configuration() -> None:
    cluster = RaftCluster()
    cluster.receive(install(3, "b", "a", snapshot(5, 1, "abd")))
    cluster.step("a", events.SnapshotReceived(3, sid("b"), SESSION, snapshot(5, 1, "abd")))
    cluster.persist("a")
    assert cluster["a"].replica.voter_sets == (("a", "b", "d"),)
    assert cluster.trace[-1][2].configuration_changed
    assert cluster["a"].replica.configurations == [(0, configuration("abd"))]


def test_rule_79_entries_in_a_snapshot_are_not_applied_again() -> None:
    cluster = RaftCluster()
    cluster.step("a", events.SnapshotReceived(3, sid("b"), SESSION, snapshot(5)))
    cluster.persist("a")
    assert [output.committed for _, _, output in cluster.trace if output.committed] == []
    cluster.receive_and_persist(append(3, "b", "a", (5, 1), [3], commit=6))
    assert cluster["a"].to_apply == 6


def test_rule_79_snapshot_overtaken_by_appends_is_not_installed() -> None:
    """Appends of a new leader can arrive during the transfer."""
    cluster = RaftCluster()
    cluster.receive(install(1, "b", "a", snapshot(3)))
    cluster.receive_and_persist(append(1, "b", "a", terms=[1, 1, 1, 1], commit=4))
    cluster.network.clear()
    output = cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(3)))
    assert output.install_snapshot is None
    assert [m.index for m in cluster.sent(AppendResponse)] == [4]
    assert not cluster["a"].replica.installing


def test_rule_80_log_is_frozen_while_a_snapshot_is_installed() -> None:
    cluster = RaftCluster(logs={"a": [1, 1]})
    cluster.receive(append(1, "b", "a", (1, 1), commit=1))
    cluster.apply("a")
    cluster.network.clear()
    cluster.receive(install(1, "b", "a", snapshot(5)))
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5)))
    for message in (append(1, "b", "a", (1, 1), [1, 1], commit=3), install(1, "b", "a", snapshot(7))):
        output = cluster.output_of(message)
        assert (output.write, output.expect_snapshot, output.messages_after_persist) == (None, None, [])
    cluster.receive(heartbeat(1, "b", "a", commit=2))
    assert cluster["a"].replica.log.commit == 1
    assert cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(7))).install_snapshot is None
    assert cluster.step("a", events.CompactionRequested(1)).compact == 0
    assert cluster["a"].log() == [1, 1]
    cluster.persist("a")
    assert cluster["a"].replica.log.last == 5


def test_rule_28_no_campaign_while_a_snapshot_is_installed() -> None:
    cluster = RaftCluster(terms={"a": 1})
    cluster.receive(heartbeat(1, "b", "a"))
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5)))
    cluster.campaign("a")
    cluster.receive(timeout_now(1, "b", "a"))
    assert (cluster["a"].role, cluster.pending(RequestVote)) == (Role.FOLLOWER, [])
    cluster.persist("a")
    cluster.campaign("a")
    assert cluster["a"].role is Role.PRE_CANDIDATE


def test_rule_81_snapshot_is_not_acknowledged_after_a_term_change() -> None:
    cluster = RaftCluster()
    cluster.receive(install(1, "b", "a", snapshot(5)))
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5)))
    cluster.receive_and_persist(heartbeat(2, "c", "a"))
    assert cluster.sent(AppendResponse) == [], "it is void in the old term, and unsolicited in the new one"
    assert cluster["a"].replica.log.last == 5


def test_unsolicited_installation_is_not_acknowledged() -> None:
    cluster = RaftCluster()
    cluster.step("a", events.SnapshotInstalled(snapshot(5)))
    assert (cluster["a"].replica.log.last, cluster.network) == (5, [])


def test_leader_installs_no_snapshot() -> None:
    cluster = RaftCluster()
    cluster.elect("a")
    assert cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5))).install_snapshot is None


def test_write_in_flight_does_not_change_the_durable_index_after_a_snapshot() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1, 1]))
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(9)))
    cluster.receive(vote_request(2, "b", "a", (9, 9), transfer=True))
    assert len(cluster["a"].jobs) == 3, "entries, snapshot, vote"
    cluster.persist("a")
    log = cluster["a"].replica.log
    assert (log.durable, log.last, cluster["a"].disk.hard_state.vote) == (9, 9, "b")


# --- the leader (rules 81, 82) ----------------------------------------------------------------------------------------


def test_rule_82_appends_pause_and_heartbeats_continue_during_a_snapshot() -> None:
    cluster, leader = needing_snapshot()
    cluster.propose("a", "x")
    assert cluster.sent(AppendEntries, receiver="c") == []
    assert len(cluster.sent(AppendEntries, receiver="b")) == 1
    cluster.heartbeat("a")
    assert [m.receiver for m in cluster.sent(Heartbeat)] == ["b", "c"]
    confirm_round(cluster, "c")
    assert cluster.sent(AppendEntries, receiver="c") == []
    assert len(leader.wanted_snapshots) == 1, "requested once"
    before = leader.progress("c").next
    cluster.receive(rejected(cluster, "a", "c", 10, (9, 1)))
    assert (leader.progress("c").state, leader.progress("c").next) == (ProgressState.SNAPSHOT, before)


def test_rule_82_snapshot_is_sent_only_to_a_responsive_follower() -> None:
    cluster = RaftCluster()
    leader = lagging(cluster)
    cluster.settle()
    for _ in range(3):
        cluster.heartbeat_round("a")
    assert leader.wanted_snapshots == []


def test_rule_82_failed_snapshot_is_retried_after_the_next_heartbeat_response() -> None:
    cluster, leader = needing_snapshot()
    (wanted,) = leader.wanted_snapshots
    leader.wanted_snapshots.clear()
    cluster.step("a", events.SnapshotFailed(sid("c"), wanted.session))
    assert leader.wanted_snapshots == []
    cluster.heartbeat("a")
    confirm_round(cluster, "c")
    assert [again.peer for again in leader.wanted_snapshots] == ["c"]


def test_outcome_of_a_stale_transfer_is_ignored() -> None:
    cluster, leader = needing_snapshot()
    session = leader.progress("c").session
    cluster.step("a", events.SnapshotFailed(sid("c"), session + 1))
    cluster.step("a", events.SnapshotSent(sid("z"), session, 8))
    cluster.step("a", events.SnapshotSent(sid("b"), leader.progress("b").session, 8))
    cluster.step("b", events.SnapshotSent(sid("c"), session, 8))
    assert leader.progress("c").state is ProgressState.SNAPSHOT
    assert leader.progress("b").state is ProgressState.REPLICATE


def test_rule_81_lost_acknowledgement_is_probed_after_the_snapshot() -> None:
    cluster, leader = needing_snapshot()
    session = leader.progress("c").session
    cluster.step("a", events.SnapshotSent(sid("c"), session, 10))
    assert (leader.progress("c").state, leader.progress("c").next) == (ProgressState.PROBE, 11)
    assert cluster.sent(AppendEntries, receiver="c") == []
    cluster.heartbeat("a")
    confirm_round(cluster, "c")
    assert [m.previous_index for m in cluster.sent(AppendEntries, receiver="c")] == [10]


@pytest.mark.parametrize("index", [8, 9, 10])
def test_rule_81_ack_at_or_above_the_base_resumes_streaming(index: int) -> None:
    """As in etcd-io/raft#110, the acknowledged index need not be the snapshot's."""
    cluster, leader = needing_snapshot()
    ack(cluster, "c", index)
    assert leader.progress("c").state is ProgressState.REPLICATE
    assert leader.wanted_snapshots == [], "the transfer is stopped"
    assert [m.previous_index for m in cluster.sent(AppendEntries, receiver="c")][:1] in ([index], [])
    assert leader.progress("c").next == 11


@pytest.mark.parametrize("index", [2, 7])
def test_rule_81_ack_below_the_base_keeps_the_transfer(index: int) -> None:
    cluster, leader = needing_snapshot()
    ack(cluster, "c", index)
    assert (leader.progress("c").state, leader.progress("c").match) == (ProgressState.SNAPSHOT, index)
    assert not cluster.trace[-1][2].stop_snapshot
    assert not cluster.trace[-1][2].send_snapshot


def test_follower_restart_stops_the_transfer() -> None:
    cluster, leader = needing_snapshot()
    leader.progress("c").boot = 1
    cluster.receive(heartbeat_response(cluster, "a", "c", 1, boot=2))
    assert leader.progress("c").state is not ProgressState.REPLICATE
    assert any("c" in output.stop_snapshot for _, _, output in cluster.trace)


def test_follower_that_restarts_before_its_first_acknowledgement_needs_no_snapshot() -> None:
    """This is the old leader in a rolling restart. Building a snapshot of a large state for it is costly."""
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.propose("a", "x", "y", "z")
    cluster.settle()
    assert cluster.compact("a", 3) == 3
    leader.progress("c").match = 0
    cluster.restart("c")
    cluster.clear_trace()
    cluster.run(1.0)
    assert not any(output.send_snapshot for _, _, output in cluster.trace)
    assert leader.progress("c").match == 4


def test_stepping_down_stops_all_transfers() -> None:
    cluster, _ = needing_snapshot()
    output = cluster.output_of(append(9, "b", "a", (10, 1)))
    assert "c" in output.stop_snapshot


# --- compaction (rules 10, 83, 85) ------------------------------------------------------------------------------------


def test_rule_10_compaction_stops_at_the_applied_and_durable_index() -> None:
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.propose("a", "x", "y", "z")
    assert cluster.step("a", events.CompactionRequested(9)).compact == 1
    leader.auto_apply = False
    cluster.settle()
    assert cluster.step("a", events.CompactionRequested(9)).compact == 1, "committed, but not applied"
    cluster.apply("a")
    assert cluster.step("a", events.CompactionRequested(3)).compact == 3
    assert cluster.step("a", events.CompactionRequested(9)).compact == 4
    assert cluster.compact("a", 4) == 4
    assert cluster.step("a", events.CompactionRequested(4)).compact == 0, "nothing more to drop"


def test_rule_83_leader_reports_the_positions_of_responsive_followers() -> None:
    cluster, leader = needing_snapshot()
    cluster.propose("a", "x")
    assert follower_positions(leader.replica, cluster.now) == [10, 1], "b lacks the last one, c what is compacted"
    cluster.step("a", events.SnapshotSent(sid("c"), leader.progress("c").session, 9))
    assert follower_positions(leader.replica, cluster.now) == [10, 9], "c may still be installing"
    assert follower_positions(leader.replica, cluster.now + 10.0) == []
    assert follower_positions(cluster["b"].replica, cluster.now) == []


def test_rule_85_term_at_the_base_stays_known() -> None:
    cluster = RaftCluster()
    leader = lagging(cluster, entries=10, compact=10)
    log = leader.replica.log
    assert (log.term(10), log.term(9), log.last, log.last_term, log.first) == (1, None, 10, 1, 11)
    cluster.propose("a", "x")
    assert [m.previous_index for m in cluster.sent(AppendEntries, receiver="b")] == [10]


def test_compaction_keeps_the_configuration_in_force_at_the_base() -> None:
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.settle()
    for name in "de":
        cluster.step("a", events.ChangeRequested(events.AddServer(member(name, voter=False))))
        cluster.settle()
        cluster.replicate("a", "x")
    assert [at for at, _ in leader.replica.configurations] == [0, 2, 4]
    cluster.compact("a", 3)
    assert [at for at, _ in leader.replica.configurations] == [2, 4]
    cluster.restart("a")
    assert [at for at, _ in leader.replica.configurations] == [2, 4]
    assert leader.replica.log.base_index == 3


def test_compaction_overtaken_by_a_snapshot_is_ignored() -> None:
    cluster = RaftCluster()
    cluster.receive_and_persist(append(1, "b", "a", terms=[1, 1, 1], commit=3))
    cluster.apply("a")
    old = msgspec.structs.replace(cluster["a"].disk.base, index=2, term=1)
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(9)))
    cluster.persist("a")
    cluster.step("a", events.Compacted(old))
    assert cluster["a"].replica.log.base_index == 9


def test_compaction_beyond_the_applied_index_raises_an_invariant_error() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1]})
    with pytest.raises(InvariantError, match="compaction beyond applied"):
        cluster.step("a", events.Compacted(msgspec.structs.replace(cluster["a"].disk.base, index=2, term=1)))
