"""Tests that `checks.py` detects a violation of each property in figure 3 of the Raft paper."""

import pytest

from tests.support.raft.cluster import RaftCluster


def test_leader_completeness() -> None:
    cluster = RaftCluster(logs={"a": [1], "b": [1, 1], "c": [1, 1]}, commits={"b": 2})
    with pytest.raises(AssertionError, match="the leader of term 2 lacks entry 2"):
        cluster.make_leader("a")  # by forged votes


def test_leader_completeness_for_an_entry_committed_later() -> None:
    cluster = RaftCluster(logs={"a": [1], "b": [1, 1], "c": [1, 1]})
    cluster.make_leader("a")
    cluster["b"].replica.log.commit = 2
    with pytest.raises(AssertionError, match="the leader of term 2 lacks entry 2"):
        cluster.tick("b")


def test_leader_append_only() -> None:
    cluster = RaftCluster(logs={"a": [1, 1]})
    leader = cluster.make_leader("a")
    leader.replica.log.truncate(2)
    with pytest.raises(AssertionError, match="dropped entries after 1"):
        cluster.checks.after_step(leader)


def test_log_matching() -> None:
    with pytest.raises(AssertionError, match="b: entry 2 of term 2"):
        RaftCluster(logs={"a": [1, 2], "b": [2, 2]})
