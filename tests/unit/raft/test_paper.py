"""Sentences of the Raft thesis (Ongaro 2014), with their sections, that are no rule of the core (docs/dev/rules.md)."""

from collections import Counter

import pytest

from coordd.messages.peer import (
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RaftMessage,
    VoteResponse,
)
from coordd.raft.output import Role
from coordd.raft.settings import RaftSettings
from coordd.types import Term
from tests.unit.raft.builders import accepted, append, grant, heartbeat, refusal, request
from tests.unit.raft.cluster import Cluster, sid

FIVE = ("a", "b", "c", "d", "e")


def as_role(cluster: Cluster, name: str, role: Role) -> None:
    """Bring a server into a role by means that leave the others untouched."""
    if role is Role.PRE_CANDIDATE:
        cluster.campaign(name)
    elif role is Role.CANDIDATE:
        cluster.stand(name)
    elif role is Role.LEADER:
        cluster.lead(name)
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
        (refusal(9, "b", "a"), None),
    ],
    ids=lambda given: type(given).__name__,
)
@pytest.mark.parametrize("role", Role)
def test_a_newer_term_is_adopted_from_a_message(role: Role, message: RaftMessage, leader: str | None) -> None:
    """3.3: "if one server's current term is smaller than the other's, then it updates its current term to the larger
    value"; "If a candidate or leader discovers that its term is out of date, it immediately reverts to follower state"."""
    cluster = Cluster()
    as_role(cluster, "a", role)
    cluster.receive(message)
    assert (cluster["a"].replica.term, cluster["a"].role, cluster["a"].replica.leader) == (9, Role.FOLLOWER, leader)
    assert cluster["a"].replica.vote is None


def test_a_leader_sends_heartbeats_to_all_followers_at_intervals() -> None:
    """3.4: "Leaders send periodic heartbeats (AppendEntries RPCs that carry no log entries) to all followers"."""
    cluster = Cluster()
    leader = cluster.elect("a")
    cluster.tick("a")
    for _ in range(3):
        assert leader.deadline == pytest.approx(cluster.now + cluster.settings.heartbeat_interval)
        cluster.heartbeat("a")
        heartbeats = cluster.invalidate(Heartbeat)
        assert [message.receiver for message in heartbeats] == ["b", "c"]
        assert {message.term for message in heartbeats} == {leader.replica.term}


@pytest.mark.parametrize(
    ("voted", "asks", "granted"),
    [(None, "b", True), (None, "c", True), ("b", "b", True), ("c", "c", True), ("b", "c", False), ("c", "b", False)],
)
def test_each_server_votes_for_at_most_one_candidate_in_a_term(voted: str | None, asks: str, granted: bool) -> None:
    """3.4: "Each server will vote for at most one candidate in a given term, on a first-come-first-served basis"."""
    cluster = Cluster()
    cluster.advance(1)
    if voted is not None:
        cluster.receive(request(1, voted, "a"))
    cluster.receive(request(1, asks, "a"))
    cluster.persist("a")
    assert cluster.pending(VoteResponse)[-1] == (grant if granted else refusal)(1, "a", asks)


@pytest.mark.parametrize("term", [1, 2])
def test_a_candidate_falls_back_to_follower_when_another_leads(term: Term) -> None:
    """3.4: "If the leader's term is at least as large as the candidate's current term, then the candidate recognizes the
    leader as legitimate and returns to follower state"."""
    cluster = Cluster()
    server = cluster.stand("a")
    assert server.replica.term == 1
    cluster.receive(append(term, "b", "a"))
    assert (server.role, server.replica.term, server.replica.leader) == (Role.FOLLOWER, term, "b")


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_election_timeouts_are_chosen_randomly_from_the_interval(role: Role) -> None:
    """3.4: "election timeouts are chosen randomly from a fixed interval". Here [T, 2T)."""
    base = RaftSettings().election_timeout
    seen = Counter[int]()
    for seed in range(200):
        cluster = Cluster(seed=seed)
        as_role(cluster, "a", role)
        waits = cluster["a"].replica.election_due - cluster.now
        assert base <= waits < 2 * base + 1e-9
        seen[int((waits - base) / base * 10)] += 1
    assert len(seen) == 10, f"not spread over the interval: {seen}"


def test_figure_8_a_new_leader_does_not_commit_what_an_old_one_could_have_lost() -> None:
    """3.6.2, figure 3.7: an entry of term 2 on a majority is not yet committed when a leader of term 4 replicates it."""
    cluster = Cluster(
        FIVE, logs={"a": [1, 2], "b": [1, 2], "c": [1], "d": [1], "e": [1, 3]}, terms=dict.fromkeys(FIVE, 3)
    )
    cluster.isolate("a", "b", "c")
    cluster.lead("a")
    cluster.persist("a")
    cluster.receive(accepted(cluster, "a", "b", 2))
    cluster.receive(accepted(cluster, "a", "c", 2))
    assert cluster["a"].replica.log.commit == 0, "(c): on a majority, and still replaceable by e"
    cluster.receive(accepted(cluster, "a", "c", 3))
    cluster.receive(accepted(cluster, "a", "b", 3))
    assert cluster["a"].replica.log.commit == 3, "(e): now e can't win any more"
