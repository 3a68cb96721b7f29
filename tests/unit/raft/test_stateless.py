"""Tests of a server that has discarded its corrupt state: it votes and keeps its log, but leads only as a last resort."""

import pytest

from coordd.errors import InvariantError
from coordd.messages.peer import RequestVote, TimeoutNow
from coordd.raft import events
from coordd.raft.output import Role
from tests.support.raft.builders import SESSION, heartbeat, snapshot, timeout_now, vote_granted
from tests.support.raft.cluster import RaftCluster, T, sid


def test_rule_28_server_without_a_state_does_not_campaign() -> None:
    cluster = RaftCluster(terms={"a": 1})
    cluster.step("a", events.StateLost())
    cluster.receive(heartbeat(1, "b", "a"))
    cluster.campaign("a")
    cluster.receive(timeout_now(1, "b", "a"))
    assert (cluster["a"].role, cluster.pending(RequestVote)) == (Role.FOLLOWER, [])


def test_rule_28_server_without_a_state_does_not_become_leader() -> None:
    cluster = RaftCluster()
    cluster.make_candidate("a")
    cluster.step("a", events.StateLost())
    cluster.receive(vote_granted(1, "b", "a"))
    assert cluster.role("a") is Role.FOLLOWER


def test_leader_without_a_state_steps_down_if_no_server_takes_over() -> None:
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.heartbeat_round("a")
    cluster.step("a", events.StateLost())
    cluster.drop(TimeoutNow)
    cluster.run(T / 2)
    assert "resigned" not in leader.log_events
    cluster.run(T)
    assert "resigned" in leader.log_events
    cluster.run(3)
    assert cluster.role("a") is Role.FOLLOWER
    assert sum(server.role is Role.LEADER for server in cluster.servers.values()) == 1


def test_restored_state_allows_campaigning_again() -> None:
    cluster = RaftCluster(logs={"a": (1, 1, 1)})
    cluster.step("a", events.StateLost())
    cluster.step("a", events.StateRestored(2))
    replica = cluster["a"].replica
    assert (replica.log.commit, replica.log.applied) == (2, 2)
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_state_beyond_the_log_raises_an_invariant_error() -> None:
    cluster = RaftCluster(logs={"a": (1,)})
    cluster.step("a", events.StateLost())
    with pytest.raises(InvariantError, match="beyond the own log"):
        cluster.step("a", events.StateRestored(2))


def test_installed_snapshot_allows_campaigning_again() -> None:
    cluster = RaftCluster()
    cluster.step("a", events.StateLost())
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5)))
    cluster.persist("a")
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_rule_28_server_without_a_state_leads_as_a_last_resort() -> None:
    """Server a is gone, b has no state, and c's log is too short. So b leads until c has caught up."""
    cluster = RaftCluster(logs={"a": (1, 1, 1), "b": (1, 1, 1), "c": (1,)}, terms=dict.fromkeys("abc", 1))
    cluster.step("b", events.StateLost())
    cluster.isolate("a")
    cluster.run(5 * T)
    assert cluster["b"].log_events.count("leader") == 0, "others had their chance first"
    cluster.run(60 * T)
    assert (cluster.role("b"), cluster.role("c")) == (Role.FOLLOWER, Role.LEADER)
    assert cluster["b"].log_events.count("leader") == 1
    assert cluster["c"].log()[:3] == [1, 1, 1]


def test_elections_back_off_if_no_server_has_a_state() -> None:
    cluster = RaftCluster(logs=dict.fromkeys("abc", (1, 1, 1)), terms=dict.fromkeys("abc", 1))
    for name in "abc":
        cluster.step(name, events.StateLost())
    cluster.run(100 * T)
    terms = max(server.replica.term for server in cluster.servers.values())
    assert 3 <= terms <= 20, "servers campaign only occasionally"


def test_leader_without_a_state_makes_no_snapshot() -> None:
    cluster = RaftCluster()
    cluster.isolate("c")
    cluster.elect("b")
    cluster.propose("b", "x")
    cluster.run(2 * T)
    assert cluster.compact("b", 2) == 2
    cluster.heal()
    cluster.isolate("a")
    cluster.step("b", events.StateLost())
    cluster["b"].wanted_snapshots.clear()
    cluster.run(60 * T)
    assert cluster["b"].log_events.count("leader") > 1
    assert cluster["b"].wanted_snapshots == []
