"""Tests of leader priorities: election timers by rank, and the choice of a transfer target."""

import pytest

from coordd.messages.peer import Heartbeat
from coordd.raft import events
from coordd.raft.output import Role
from tests.support.raft.builders import SESSION, ack
from tests.support.raft.cluster import RaftCluster, T, sid


def led_by(name: str, priorities: dict[str, int], voters: str = "abc", learners: str = "") -> RaftCluster:
    cluster = RaftCluster(tuple(voters), tuple(learners), priorities=priorities)
    cluster.elect(name)
    cluster.run(0.2)
    assert cluster.role(name) is Role.LEADER
    return cluster


def ranks(cluster: RaftCluster) -> dict[str, int]:
    return {str(server.id): server.replica.rank for server in cluster.servers.values()}


# --- election timers ---


def test_follower_waits_longer_for_each_higher_priority_except_the_leaders() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 5, "d": 3, "e": 1}, "abcde")
    assert ranks(cluster) == {"a": 0, "b": 0, "c": 0, "d": 1, "e": 2}
    for name, steps in (("b", 0), ("d", 1), ("e", 2)):
        r = cluster[name].replica
        assert (1 + steps) * T <= r.election_due - r.leader_contact < (2 + steps) * T


def test_rank_delays_a_campaign_by_at_most_two_timeouts() -> None:
    cluster = RaftCluster()
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 1, rank=50))
    assert cluster["b"].replica.election_due < cluster.now + 4 * T


def test_rank_ignores_silent_servers_and_learners() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3, "d": 7}, "abc", "d")
    assert ranks(cluster)["c"] == 1
    cluster.crash("b")
    cluster.run(2 * T)
    assert ranks(cluster)["c"] == 0


def test_unknown_priority_is_not_treated_as_the_lowest() -> None:
    cluster = RaftCluster(priorities=dict.fromkeys("abc", 7))
    cluster.make_leader("a")
    cluster.cut.add((sid("c"), sid("a")))
    cluster.run(2 * T)
    assert set(ranks(cluster).values()) == {0}


def test_unheard_server_still_waits_for_the_preferred_one() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3})
    cluster.cut.add((sid("c"), sid("a")))
    cluster.run(2 * T)
    assert ranks(cluster) == {"a": 0, "b": 0, "c": 1}


@pytest.mark.parametrize("seed", range(8))
def test_follower_with_the_highest_priority_is_elected(seed: int) -> None:
    cluster = RaftCluster("abcde", priorities={"a": 9, "d": 5}, seed=seed)
    cluster.elect("a")
    cluster.run(0.2)
    cluster.crash("a")
    cluster.run(2 * T + 0.1)
    assert cluster.role("d") is Role.LEADER


def test_new_leader_resets_the_ranks() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3})
    assert cluster["c"].replica.rank == 1
    cluster.receive(Heartbeat(5, sid("b"), sid("c"), SESSION, 0, 1))
    assert cluster["c"].replica.rank == 0


# --- transfer targets ---


def test_default_transfer_target_has_the_highest_priority() -> None:
    cluster = led_by("a", {"a": 9, "b": 3, "c": 5})
    assert cluster.step("a", events.TransferRequested()).transfer == sid("c")


def test_rule_90_priority_does_not_prefer_a_server_that_lacks_committed_entries() -> None:
    cluster = led_by("a", {"a": 9, "b": 3, "c": 5})
    cluster.propose("a", "x")
    cluster.network.clear()
    cluster.persist("a")
    ack(cluster, "b", 2)
    assert cluster["a"].replica.log.commit == 2
    assert cluster.step("a", events.TransferRequested()).transfer == sid("b")
