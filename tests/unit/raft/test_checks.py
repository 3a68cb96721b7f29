"""The checks of a small cluster notice what they are for. Each test breaks one property of the Raft paper's figure 3."""

import pytest

from tests.unit.raft.cluster import Cluster


def test_leader_completeness() -> None:
    cluster = Cluster(logs={"a": [1], "b": [1, 1], "c": [1, 1]}, commits={"b": 2})
    with pytest.raises(AssertionError, match="the leader of term 2 lacks entry 2"):
        cluster.lead("a")  # by votes that nobody gave


def test_leader_completeness_of_a_leader_that_was_there_before() -> None:
    cluster = Cluster(logs={"a": [1], "b": [1, 1], "c": [1, 1]})
    cluster.lead("a")
    cluster["b"].replica.log.commit = 2
    with pytest.raises(AssertionError, match="the leader of term 2 lacks entry 2"):
        cluster.tick("b")


def test_leader_append_only() -> None:
    cluster = Cluster(logs={"a": [1, 1]})
    leader = cluster.lead("a")
    leader.replica.log.truncate(2)
    with pytest.raises(AssertionError, match="dropped entries behind 1"):
        cluster.checks.after_step(leader)


def test_log_matching() -> None:
    with pytest.raises(AssertionError, match="b: entry 2 of term 2"):
        Cluster(logs={"a": [1, 2], "b": [2, 2]})
