"""Tests of statements in the Raft thesis (Ongaro 2014) that have no number in docs/dev/rules.md."""

from collections import Counter

import pytest

from coordd.messages.peer import AppendResponse, Heartbeat, HeartbeatResponse, RaftMessage, VoteResponse
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from coordd.types import Term
from tests.support.raft.builders import ack, append, heartbeat, vote_granted, vote_refused, vote_request
from tests.support.raft.cluster import RaftCluster, sid

FIVE = ("a", "b", "c", "d", "e")


def as_role(cluster: RaftCluster, name: str, role: Role) -> None:
    """Bring a server into a role without affecting its peers."""
    if role is Role.PRE_CANDIDATE:
        cluster.campaign(name)
    elif role is Role.CANDIDATE:
        cluster.make_candidate(name)
    elif role is Role.LEADER:
        cluster.make_leader(name)
        cluster.persist(name)
    cluster.network.clear()
    assert cluster[name].role is role


@pytest.mark.parametrize(
    ("message", "leader"),
    [
        (append(9, "b", "a"), "b"),
        (heartbeat(9, "b", "a"), "b"),
        (AppendResponse(9, sid("b"), sid("a"), 1, 1, 0), None),
        (HeartbeatResponse(9, sid("b"), sid("a"), 1, 1, 0), None),
        (vote_refused(9, "b", "a"), None),
    ],
    ids=lambda given: type(given).__name__,
)
@pytest.mark.parametrize("role", Role)
def test_newer_term_is_adopted_from_any_message(role: Role, message: RaftMessage, leader: str | None) -> None:
    """Section 3.3: "if one server's current term is smaller than the other's, then it updates its current term to the larger
    value"; "If a candidate or leader discovers that its term is out of date, it immediately reverts to follower state"."""
    cluster = RaftCluster()
    as_role(cluster, "a", role)
    cluster.receive(message)
    assert (cluster["a"].replica.term, cluster["a"].role, cluster["a"].replica.leader) == (9, Role.FOLLOWER, leader)
    assert cluster["a"].replica.vote is None


def test_leader_sends_periodic_heartbeats() -> None:
    """Section 3.4: "Leaders send periodic heartbeats (AppendEntries RPCs that carry no log entries) to all followers"."""
    cluster = RaftCluster()
    leader = cluster.elect("a")
    cluster.tick("a")
    for _ in range(3):
        assert leader.deadline == pytest.approx(cluster.now + cluster.settings.heartbeat_interval)
        cluster.heartbeat("a")
        heartbeats = cluster.drop(Heartbeat)
        assert [message.receiver for message in heartbeats] == ["b", "c"]
        assert {message.term for message in heartbeats} == {leader.replica.term}


@pytest.mark.parametrize(
    ("voted", "asks", "granted"),
    [(None, "b", True), (None, "c", True), ("b", "b", True), ("c", "c", True), ("b", "c", False), ("c", "b", False)],
)
def test_server_votes_for_at_most_one_candidate_per_term(voted: str | None, asks: str, granted: bool) -> None:
    """Section 3.4: "Each server will vote for at most one candidate in a given term, on a first-come-first-served basis"."""
    cluster = RaftCluster()
    cluster.advance(1)
    if voted is not None:
        cluster.receive(vote_request(1, voted, "a"))
    cluster.receive(vote_request(1, asks, "a"))
    cluster.persist("a")
    assert cluster.pending(VoteResponse)[-1] == (vote_granted if granted else vote_refused)(1, "a", asks)


@pytest.mark.parametrize("term", [1, 2])
def test_candidate_yields_to_a_leader(term: Term) -> None:
    """Section 3.4: "If the leader's term is at least as large as the candidate's current term, then the candidate recognizes the
    leader as legitimate and returns to follower state"."""
    cluster = RaftCluster()
    server = cluster.make_candidate("a")
    assert server.replica.term == 1
    cluster.receive(append(term, "b", "a"))
    assert (server.role, server.replica.term, server.replica.leader) == (Role.FOLLOWER, term, "b")


@pytest.mark.slow
@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_election_timeouts_are_randomized(role: Role) -> None:
    """Section 3.4: "election timeouts are chosen randomly from a fixed interval". Here [T, 2T)."""
    base = RaftSettings().election_timeout
    seen = Counter[int]()
    for seed in range(200):
        cluster = RaftCluster(seed=seed)
        as_role(cluster, "a", role)
        waits = cluster["a"].replica.election_due - cluster.now
        assert base <= waits < 2 * base + 1e-9
        seen[int((waits - base) / base * 10)] += 1
    assert len(seen) == 10, f"not spread over the interval: {seen}"


def test_figure_8_entry_of_an_old_term_is_not_committed_by_counting() -> None:
    """Section 3.6.2, figure 3.7: an entry of term 2 on a majority is not yet committed when a leader of term 4 replicates it."""
    cluster = RaftCluster(
        FIVE, logs={"a": [1, 2], "b": [1, 2], "c": [1], "d": [1], "e": [1, 3]}, terms=dict.fromkeys(FIVE, 3)
    )
    cluster.isolate("a", "b", "c")
    cluster.make_leader("a")
    cluster.persist("a")
    ack(cluster, "bc", 2)
    assert cluster["a"].replica.log.commit == 0, "(c): on a majority, and still replaceable by e"
    ack(cluster, "cb", 3)
    assert cluster["a"].replica.log.commit == 3, "(e): now e can't win any more"
