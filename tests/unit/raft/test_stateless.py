"""A server whose state was found damaged, as the core sees it: it goes on as voter and keeper of the log, and never leads."""

import pytest

from coordd.errors import InvariantError
from coordd.messages.peer import RequestVote, TimeoutNow
from coordd.raft import events
from coordd.raft.output import Role
from tests.unit.raft.builders import SESSION, grant, heartbeat, order
from tests.unit.raft.cluster import Cluster, sid
from tests.unit.raft.test_snapshots import snapshot

T = 0.3


def test_rule_28_server_without_a_state_does_not_campaign() -> None:
    cluster = Cluster(terms={"a": 1})
    cluster.step("a", events.StateLost())
    cluster.receive(heartbeat(1, "b", "a"))
    cluster.campaign("a")
    cluster.receive(order(1, "b", "a"))
    assert (cluster["a"].role, cluster.pending(RequestVote)) == (Role.FOLLOWER, [])


def test_rule_28_server_without_a_state_does_not_become_leader() -> None:
    cluster = Cluster()
    cluster.stand("a")
    cluster.step("a", events.StateLost())
    cluster.receive(grant(1, "b", "a"))
    assert cluster.role("a") is Role.FOLLOWER


def test_leader_without_a_state_steps_down_if_no_server_takes_over() -> None:
    cluster = Cluster()
    leader = cluster.elect("a")
    cluster.heartbeat("a")
    cluster.settle()
    cluster.step("a", events.StateLost())
    cluster.invalidate(TimeoutNow)
    cluster.run(T / 2)
    assert "resigned" not in leader.facts
    cluster.run(T)
    assert "resigned" in leader.facts
    cluster.run(3)
    assert cluster.role("a") is Role.FOLLOWER
    assert sum(server.role is Role.LEADER for server in cluster.servers.values()) == 1


def test_with_a_state_of_the_leaders_it_may_lead_again() -> None:
    cluster = Cluster(logs={"a": (1, 1, 1)})
    cluster.step("a", events.StateLost())
    cluster.step("a", events.StateRestored(2))
    replica = cluster["a"].replica
    assert (replica.log.commit, replica.log.applied) == (2, 2)
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_state_beyond_the_own_log_does_not_count() -> None:
    cluster = Cluster(logs={"a": (1,)})
    cluster.step("a", events.StateLost())
    with pytest.raises(InvariantError, match="beyond the own log"):
        cluster.step("a", events.StateRestored(2))


def test_an_installed_snapshot_is_a_state_too() -> None:
    cluster = Cluster()
    cluster.step("a", events.StateLost())
    cluster.step("a", events.SnapshotReceived(1, sid("b"), SESSION, snapshot(5)))
    cluster.persist("a")
    cluster.campaign("a")
    assert cluster.role("a") is Role.PRE_CANDIDATE


def test_rule_28_as_a_last_resort_it_leads_until_a_server_with_a_state_has_its_log() -> None:
    """a is gone, b has no state, and c, which has one, lags: neither could lead, for ever."""
    cluster = Cluster(logs={"a": (1, 1, 1), "b": (1, 1, 1), "c": (1,)}, terms=dict.fromkeys("abc", 1))
    cluster.step("b", events.StateLost())
    cluster.isolate("a")
    cluster.run(5 * T)
    assert cluster["b"].facts.count("leader") == 0, "others had their chance first"
    cluster.run(60 * T)
    assert (cluster.role("b"), cluster.role("c")) == (Role.FOLLOWER, Role.LEADER)
    assert cluster["b"].facts.count("leader") == 1
    assert cluster["c"].log()[:3] == [1, 1, 1]


def test_it_resigns_and_waits_again_if_no_server_has_a_state() -> None:
    cluster = Cluster(logs=dict.fromkeys("abc", (1, 1, 1)), terms=dict.fromkeys("abc", 1))
    for name in "abc":
        cluster.step(name, events.StateLost())
    cluster.run(100 * T)
    terms = max(server.replica.term for server in cluster.servers.values())
    assert 3 <= terms <= 20, "now and then one tries"


def test_leader_without_a_state_makes_no_snapshot() -> None:
    cluster = Cluster()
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
    assert cluster["b"].facts.count("leader") > 1
    assert cluster["b"].wanted_snapshots == []
