"""Tests of rule 63: the time at which a server can prove that its commit index was current."""

from coordd.messages.peer import AppendEntries, Heartbeat
from coordd.raft.settings import RaftSettings
from tests.support.raft.builders import BOOT, SESSION, accepted
from tests.support.raft.cluster import RaftCluster, sid, with_leader

LEASE = RaftSettings().lease_duration
NEVER = float("-inf")


def heartbeat(cluster: RaftCluster, number: int, heard: int, leader_commit: int = 5, unsure: float = 0.0) -> None:
    """Deliver a heartbeat to b from a leader that exists only as messages."""
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, number, leader_commit, unsure, heard, heard_in=BOOT))


def known(cluster: RaftCluster, name: str) -> tuple[int, float]:
    return cluster[name].raft.vouched(cluster.now)


def test_rule_63_heartbeat_carries_the_leaders_own_commit_index() -> None:
    cluster, _ = with_leader()
    cluster.propose("a", "x")
    cluster.drop(AppendEntries, receiver="b")
    cluster.settle()
    began = cluster.now
    for _ in range(2):
        cluster.heartbeat("a")
        cluster.drop(AppendEntries)
        cluster.deliver()
        cluster.drop(AppendEntries)
        cluster.deliver()
        cluster.drop()
    assert cluster["b"].replica.log.commit == 1
    index, at = known(cluster, "b")
    assert index == 2
    assert at > began


def test_rule_63_new_leader_vouches_for_nothing_until_it_commits() -> None:
    cluster = RaftCluster()
    leader = cluster.make_leader("a")
    assert known(cluster, "a") == (0, NEVER)
    (message, *_) = cluster.sent(Heartbeat, receiver="b")
    assert (message.leader_commit, message.unsure) == (0, 0.0)
    cluster.settle()
    cluster.heartbeat_round("a")
    assert leader.replica.log.commit == 1
    assert known(cluster, "a") == (1, cluster.now)


def test_rule_63_leader_without_a_lease_reports_its_staleness() -> None:
    cluster, leader = with_leader()
    sent = cluster.now
    cluster.advance(LEASE + 0.01)
    assert known(cluster, "a") == (1, sent)
    cluster.tick("a")
    (message, *_) = cluster.sent(Heartbeat, receiver="b")
    assert message.unsure == cluster.now - sent
    assert leader.leading.confirmed_at == sent


def test_rule_63_heartbeat_is_not_older_than_the_response_that_it_names() -> None:
    cluster = RaftCluster()
    heartbeat(cluster, 1, 0)
    assert known(cluster, "b") == (0, NEVER)
    first = cluster.now
    cluster.advance(1.0)
    heartbeat(cluster, 2, 1)
    assert known(cluster, "b") == (5, first)
    heartbeat(cluster, 4, 2, unsure=0.25)
    assert known(cluster, "b") == (5, first + 0.75)


def test_rule_63_heartbeat_without_new_proof_changes_nothing() -> None:
    cluster = RaftCluster()
    heartbeat(cluster, 2, 0)
    heartbeat(cluster, 3, 2)
    before = known(cluster, "b")
    cluster.advance(1.0)
    heartbeat(cluster, 3, 2)  # a duplicate
    heartbeat(cluster, 4, 1)  # names an unknown response
    heartbeat(cluster, 5, 3, leader_commit=0)  # the leader can't vouch
    heartbeat(cluster, 6, 5, unsure=10.0)  # older than what is known
    assert known(cluster, "b") == before
    cluster.receive(Heartbeat(2, sid("y"), sid("b"), SESSION, 0, 7, 9, 0.0, 6, heard_in=BOOT))  # from another leader
    assert known(cluster, "b") == before


def test_rule_63_remote_follower_proves_freshness_despite_frequent_rounds() -> None:
    """Reads start a heartbeat round every millisecond, so the remote follower's responses are 500 rounds behind."""
    cluster = RaftCluster()
    lag = 500
    for number in range(1, 5000):
        heartbeat(cluster, number, max(0, number - lag))
        cluster.advance(0.001)
    _, at = known(cluster, "b")
    assert lag * 0.001 <= cluster.now - at < lag * 0.001 + 0.06


def test_rule_63_history_of_rounds_is_bounded() -> None:
    cluster = RaftCluster()
    for number in range(1, 100):
        cluster.advance(0.06)
        heartbeat(cluster, number, 0)
    heartbeat(cluster, 100, 1)
    assert known(cluster, "b") == (0, NEVER)
    heartbeat(cluster, 101, 99)
    assert known(cluster, "b") == (5, cluster.now)


def test_rule_63_response_of_an_earlier_boot_proves_nothing() -> None:
    """A heartbeat that acknowledges a response from before the restart may have been delayed for the whole downtime."""
    cluster = RaftCluster()
    heartbeat(cluster, 1, 0)
    cluster.crash("b")
    cluster.advance(5.0)
    cluster.restart("b")
    heartbeat(cluster, 1, 0)  # a duplicate
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 2, 5, heard=1, heard_in=1))
    assert known(cluster, "b") == (0, NEVER)
    cluster.receive(Heartbeat(1, sid("x"), sid("b"), SESSION, 0, 3, 5, heard=2, heard_in=2))
    assert known(cluster, "b") == (5, cluster.now)


def test_rule_63_heartbeat_names_the_boot_of_the_last_response() -> None:
    cluster, _ = with_leader()
    last_round = cluster["a"].leading.round
    cluster.heartbeat("a")
    (before,) = cluster.sent(Heartbeat, receiver="b")
    assert (before.heard, before.heard_in) == (last_round, 1)
    cluster.drop()
    cluster.receive(accepted(cluster, "a", "b", 1, boot=2))
    cluster.heartbeat("a")
    (after,) = cluster.sent(Heartbeat, receiver="b")
    assert (after.heard, after.heard_in) == (0, 2)
