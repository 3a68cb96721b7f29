"""Leaders by preference: who waits, who is handed leadership, and that nobody waits for ever."""

import pytest

from coordd.messages.peer import Heartbeat
from coordd.raft import events
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from tests.unit.raft.builders import SESSION, accepted
from tests.unit.raft.cluster import Cluster, sid

T = RaftSettings().election_timeout


def led_by(name: str, priorities: dict[str, int], voters: str = "abc", learners: str = "") -> Cluster:
    cluster = Cluster(tuple(voters), tuple(learners), priorities=priorities)
    cluster.elect(name)
    cluster.run(0.2)
    assert cluster.role(name) is Role.LEADER
    return cluster


def ranks(cluster: Cluster) -> dict[str, int]:
    return {str(server.id): server.replica.rank for server in cluster.servers.values()}


# --- who campaigns ----------------------------------------------------------------------------------------------------


def test_a_follower_waits_for_those_of_higher_priority_but_not_for_the_leader() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 5, "d": 3, "e": 1}, "abcde")
    assert ranks(cluster) == {"a": 0, "b": 0, "c": 0, "d": 1, "e": 2}
    for name, steps in (("b", 0), ("d", 1), ("e", 2)):
        r = cluster[name].replica
        assert (1 + steps) * T <= r.election_due - r.leader_contact < (2 + steps) * T


def test_no_server_waits_more_than_two_timeouts() -> None:
    cluster = Cluster()
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 1, rank=50))
    assert cluster["b"].replica.election_due < cluster.now + 4 * T


def test_silent_and_non_voting_servers_are_not_waited_for() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3, "d": 7}, "abc", "d")
    assert ranks(cluster)["c"] == 1
    cluster.crash("b")
    cluster.run(2 * T)
    assert ranks(cluster)["c"] == 0


def test_server_of_unknown_priority_is_not_taken_for_the_lowest() -> None:
    cluster = Cluster(priorities=dict.fromkeys("abc", 7))
    cluster.lead("a")
    cluster.cut.add((sid("c"), sid("a")))
    cluster.run(2 * T)
    assert set(ranks(cluster).values()) == {0}


def test_unheard_server_still_waits_for_the_preferred_one() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3})
    cluster.cut.add((sid("c"), sid("a")))
    cluster.run(2 * T)
    assert ranks(cluster) == {"a": 0, "b": 0, "c": 1}


@pytest.mark.parametrize("seed", range(8))
def test_the_preferred_follower_is_elected(seed: int) -> None:
    cluster = Cluster(tuple("abcde"), priorities={"a": 9, "d": 5}, seed=seed)
    cluster.elect("a")
    cluster.run(0.2)
    cluster.crash("a")
    cluster.run(2 * T + 0.1)
    assert cluster.role("d") is Role.LEADER


def test_a_new_leader_ends_what_the_old_one_said_of_ranks() -> None:
    cluster = led_by("a", {"a": 9, "b": 5, "c": 3})
    assert cluster["c"].replica.rank == 1
    cluster.receive(Heartbeat(5, sid("b"), sid("c"), SESSION, 0, 1))
    assert cluster["c"].replica.rank == 0


# --- who is handed leadership -----------------------------------------------------------------------------------------


def test_default_transfer_target_has_the_highest_priority() -> None:
    by_hand = led_by("a", {"a": 9, "b": 3, "c": 5})
    assert by_hand.step("a", events.TransferRequested()).transfer == sid("c")


def test_rule_90_priority_does_not_prefer_a_server_that_lacks_committed_entries() -> None:
    cluster = led_by("a", {"a": 9, "b": 3, "c": 5})
    cluster.propose("a", "x")
    cluster.network.clear()
    cluster.persist("a")
    cluster.receive(accepted(cluster, "a", "b", 2))
    assert cluster["a"].replica.log.commit == 2
    assert cluster.step("a", events.TransferRequested()).transfer == sid("b")
