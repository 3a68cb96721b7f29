"""Property tests that every quorum decision of the core agrees with brute force (rules 52, 53, 67).

One real server, `a`, runs in random configurations: plain or joint, with learners, and with `a` in only one voter
set. Its peers exist only as messages.
"""

from dataclasses import dataclass

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coordd.raft.output import Role
from coordd.raft.quorum import VoterSets, voter_sets_of
from coordd.types import Configuration, Index
from tests.support.raft.builders import accepted, confirm_round, vote_granted, vote_refused
from tests.support.raft.cluster import RaftCluster, RaftServer, configuration, sid
from tests.unit.raft.quorums import decide

PEERS = "bcde"


@dataclass(frozen=True)
class Shape:
    """A configuration. `outgoing` is empty unless the configuration is joint."""

    voters: str
    outgoing: str
    learners: str

    @property
    def configuration(self) -> Configuration:
        leaving = [name for name in self.outgoing if name not in self.voters]
        plain = configuration(self.voters, sorted({*self.learners, *leaving}))
        return msgspec.structs.replace(plain, outgoing=tuple(map(sid, self.outgoing)), leaving=tuple(map(sid, leaving)))

    @property
    def voter_sets(self) -> VoterSets:
        return voter_sets_of(self.configuration)

    @property
    def members(self) -> list[str]:
        """Return all members except `a`."""
        return [name for name in PEERS if self.configuration.member(sid(name)) is not None]

    def decides(self, agreeing: set[str], *, voter_sets: VoterSets | None = None) -> bool:
        return decide(voter_sets or self.voter_sets, set(map(sid, agreeing)))


@st.composite
def shapes(draw: st.DrawFn) -> Shape:
    """Draw a shape in which `a` is a voter ("v"), an outgoing voter ("o"), or both."""
    own = draw(st.sampled_from(["v", "vo", "o"]))
    roles = draw(st.tuples(*[st.sampled_from(["", "v", "o", "vo", "learns"])] * len(PEERS)))
    joint = own == "o" or draw(st.booleans())
    placed = {"a": own, **dict(zip(PEERS, roles, strict=True))}
    voters = "".join(name for name, role in placed.items() if role in ("v", "vo"))
    outgoing = "".join(name for name, role in placed.items() if role in ("o", "vo"))
    learners = "".join(name for name, role in placed.items() if role == "learns")
    return Shape(voters or "b", outgoing if joint else "", learners.replace("b", "") if not voters else learners)


some = st.sets(st.sampled_from(PEERS))


def alone(shape: Shape) -> RaftCluster:
    cluster = RaftCluster(())
    cluster.configuration = shape.configuration
    cluster.add("a")
    return cluster


def campaigning(shape: Shape, role: Role) -> RaftCluster:
    """Return a cluster in which `a` is a pre-candidate, or a candidate whose own vote is durable."""
    cluster = alone(shape)
    cluster.campaign("a")
    for name in PEERS:
        if role is Role.CANDIDATE and cluster.role("a") is Role.PRE_CANDIDATE:
            cluster.receive(vote_granted(1, name, "a", pre=True))
    if role is Role.CANDIDATE:
        cluster.persist("a", 1)
    return cluster


def elected(shape: Shape) -> tuple[RaftCluster, RaftServer]:
    """Return a cluster in which `a` has just won all votes, and nothing of its term is durable."""
    cluster = campaigning(shape, Role.CANDIDATE)
    for name in PEERS:
        cluster.receive(vote_granted(1, name, "a"))
    assert cluster.role("a") is Role.LEADER
    return cluster, cluster["a"]


@given(shape=shapes(), match=st.fixed_dictionaries({name: st.integers(0, 3) for name in PEERS}), own=st.integers(0, 3))
@example(shape=Shape("b", "a", ""), match={"b": 1, "c": 0, "d": 0, "e": 0}, own=0)
@example(shape=Shape("bc", "a", ""), match={"b": 1, "c": 1, "d": 0, "e": 0}, own=1)
def test_commit_needs_a_majority_of_each_voter_set(shape: Shape, match: dict[str, Index], own: Index) -> None:
    """Learners don't count, and a voting leader counts only with its durable entries."""
    cluster, leader = elected(shape)
    cluster.propose("a", "x")
    cluster.propose("a", "y")
    cluster.persist("a", own)
    for name in shape.members:
        cluster.receive(accepted(cluster, "a", name, match[name]))

    def agreed(voter_sets: VoterSets) -> Index:
        holding = {"a": own, **match}
        return max(
            at for at in range(4) if at == 0 or decide(voter_sets, {sid(s) for s, m in holding.items() if m >= at})
        )

    jointly = agreed(shape.voter_sets)
    # The joint configuration ends with the first commit under it; from then on the new voters decide alone.
    assert leader.replica.log.commit == (agreed(voter_sets_of(shape.configuration)[:1]) if jointly else 0)


@pytest.mark.parametrize("role", [Role.PRE_CANDIDATE, Role.CANDIDATE])
@given(shape=shapes(), granting=some, refusing=some)
def test_election_needs_a_majority_of_each_voter_set(
    role: Role, shape: Shape, granting: set[str], refusing: set[str]
) -> None:
    """Votes of learners and non-members don't count."""
    granting = granting - refusing
    cluster = campaigning(shape, role)
    pre = role is Role.PRE_CANDIDATE
    own_term = 0 if pre else 1
    for name in sorted(granting):
        cluster.receive(vote_granted(1, name, "a", pre=pre))
    for name in sorted(refusing):
        cluster.receive(vote_refused(own_term, name, "a", pre=pre))
    won = shape.decides({"a"} | granting)
    open_yet = shape.decides({"a", *PEERS} - refusing)
    above = Role.CANDIDATE if pre else Role.LEADER
    assert cluster.role("a") is (above if won else role if open_yet else Role.FOLLOWER)


@given(shape=shapes(), answering=some)
def test_heartbeat_round_needs_a_majority_of_each_voter_set(shape: Shape, answering: set[str]) -> None:
    cluster, leader = elected(shape)
    cluster.heartbeat("a")
    sent = cluster.now
    confirm_round(cluster, [name for name in shape.members if name in answering])
    confirmed = shape.decides({"a"} | answering)
    assert (leader.leading.confirmed_round == leader.leading.round) is confirmed
    if confirmed:
        assert leader.leading.lease_until == sent + cluster.settings.lease_duration
    else:
        assert leader.leading.lease_until <= sent


@given(shape=shapes(), answering=some)
def test_reads_and_the_lease_need_a_majority(shape: Shape, answering: set[str]) -> None:
    cluster, leader = elected(shape)
    cluster.persist("a")
    for _ in range(2):  # once for the joint configuration, once for its end
        for name in shape.members:
            if cluster.role("a") is Role.LEADER:
                cluster.receive(accepted(cluster, "a", name, leader.replica.log.last))
        cluster.persist("a")
    if cluster.role("a") is not Role.LEADER:
        return  # it has removed itself
    now = leader.replica.voter_sets
    cluster.advance(cluster.settings.lease_duration)
    cluster.read("a", 1)
    for name in shape.members:
        if name in answering and sid(name) in leader.leading.peers:
            confirm_round(cluster, name)
    confirmed = shape.decides({"a"} | answering, voter_sets=now)
    assert (leader.reads.get(1) is not None) is confirmed
    assert leader.raft.lease_valid(cluster.now) is confirmed


@given(shape=shapes(), answering=some)
def test_check_quorum_needs_a_majority_of_each_voter_set(shape: Shape, answering: set[str]) -> None:
    cluster, _ = elected(shape)
    cluster.advance(cluster.settings.election_timeout * 0.7)
    cluster.tick("a")
    confirm_round(cluster, [name for name in shape.members if name in answering])
    cluster.advance(cluster.settings.election_timeout * 0.5)
    cluster.tick("a")
    assert (cluster.role("a") is Role.LEADER) is shape.decides({"a"} | answering)
