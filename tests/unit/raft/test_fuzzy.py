"""Ports of hashicorp/raft's fuzzy tests: writes continue during transfers, membership changes and partitions.

Each test ends with equal logs that contain every acknowledged command.
"""

import pytest

from coordd.raft import events
from coordd.raft.output import Accepted, Role
from tests.support.raft.cluster import command, member, sid
from tests.unit.raft.lab import UNRELIABLE, LabCluster, seeds


class Writer:
    """A sequential client that records its acknowledged commands."""

    def __init__(self, lab: LabCluster) -> None:
        self.lab = lab
        self.acknowledged: list[str] = []

    def write(self, count: int = 3) -> None:
        for _ in range(count):
            text = f"work {len(self.acknowledged)}."
            self.lab.agree(text, 1)
            self.acknowledged.append(text)

    def verify(self) -> None:
        """Heal the cluster, and check that all logs are equal and have the acknowledged commands in order."""
        self.lab.heal()
        self.write()
        self.lab.all_equal()
        entries = self.lab.committed_strings()
        positions = [entries.index(command(text)) for text in self.acknowledged]
        assert positions == sorted(positions)


def change(lab: LabCluster, wanted: events.Change, within: float = 10.0) -> None:
    """Retry a membership change at the current leader until it is accepted."""
    end = lab.now + within
    while lab.now < end:
        for name in lab.leaders():
            if isinstance(lab.step(name, events.ChangeRequested(wanted)).change, Accepted):
                return
        lab.run(0.05)
    raise AssertionError(f"seed {lab.seed}: {wanted} was never accepted")


def voters(lab: LabCluster) -> set[str]:
    """Return the voters as soon as the configuration is not joint."""
    for _ in range(100):
        configuration = lab[lab.leader()].replica.configuration
        if configuration is not None and not configuration.joint:
            return set(map(str, configuration.voters))
    raise AssertionError(f"seed {lab.seed}: the joint configuration never ends")


def run_until_voters(lab: LabCluster, wanted: set[str], within: float = 10.0) -> None:
    end = lab.now + within
    while voters(lab) != wanted:
        assert lab.now < end, f"seed {lab.seed}: {voters(lab)} in place of {wanted}"
        lab.run(0.1)


def decommission(lab: LabCluster, *names: str) -> None:
    """Take removed servers out of the test cluster."""
    for name in names:
        del lab.servers[sid(name)]
    lab.disconnected -= set(names)


@pytest.mark.slow
@seeds
def test_leadership_transfers(seed: int) -> None:
    """Ported from FuzzyLeadershipTransfer."""
    lab = LabCluster(5, seed)
    writer = Writer(lab)
    for _ in range(15):
        leader = lab.leader()
        target = lab.rng.choice([name for name in lab.names if name != leader])
        output = lab.step(leader, events.TransferRequested(sid(target)))
        assert output.transfer == target
        lab.run(0.1)
        assert lab.leader() == target, "the transfer completes at once"
        writer.write()
    writer.verify()


@seeds
def test_members_are_added(seed: int) -> None:
    """Ported from AddMembership."""
    lab = LabCluster(3, seed, UNRELIABLE, compact_every=10)
    writer = Writer(lab)
    for name in "def":
        writer.write()
        lab.add(name, empty=True)
        change(lab, events.AddServer(member(name, voter=False, promote=True)))
        writer.write()
    run_until_voters(lab, set("abcdef"))
    writer.verify()


@seeds
def test_followers_are_removed_and_added_again(seed: int) -> None:
    """Ported from AddRemoveNodesNotLeader. Each server returns with a new ID and an empty disk."""
    lab = LabCluster(5, seed, compact_every=10)
    writer = Writer(lab)
    for fresh in "fgh":
        writer.write()
        leader = lab.leader()
        members = voters(lab)
        leaving = lab.rng.choice(sorted(members - {leader}))
        change(lab, events.RemoveServers((sid(leaving),)))
        run_until_voters(lab, members - {leaving})
        lab.run(0.2)
        decommission(lab, leaving)
        lab.add(fresh, empty=True)
        change(lab, events.AddServer(member(fresh, voter=False, promote=True)))
        run_until_voters(lab, members - {leaving} | {fresh})
    writer.verify()


@seeds
def test_successive_leaders_are_removed(seed: int) -> None:
    """Ported from RemoveLeader."""
    lab = LabCluster(7, seed)
    writer = Writer(lab)
    for _ in range(4):
        writer.write()
        leader = lab.leader()
        change(lab, events.RemoveServers((sid(leader),)))
        lab.run(0.2)
        assert lab.role(leader) is not Role.LEADER
        assert leader not in voters(lab)
        decommission(lab, leader)
    writer.verify()


@seeds
def test_partitioned_server_is_removed(seed: int) -> None:
    """Ported from RemovePartitionedNode. The server never learns of its removal, and must not disrupt the cluster."""
    lab = LabCluster(5, seed)
    writer = Writer(lab)
    away = next(name for name in lab.names if name != lab.leader())
    lab.disconnect(away)
    lab.run(0.5)
    change(lab, events.RemoveServers((sid(away),)))
    run_until_voters(lab, set(lab.names) - {away})
    writer.write()
    lab.run(lab.settings.departing_timeout + 1)
    leader, term = lab.leader(), lab[lab.leader()].replica.term
    lab.connect(away)
    lab.run(3)
    assert lab.role(away) is not Role.LEADER
    assert (lab.role(leader), lab[leader].replica.term) == (Role.LEADER, term)
    decommission(lab, away)
    writer.verify()


@pytest.mark.slow
@seeds
def test_leader_is_partitioned_with_a_minority(seed: int) -> None:
    """Ported from LeaderPartitions."""
    lab = LabCluster(5, seed)
    writer = Writer(lab)
    for _ in range(10):
        leader = lab.leader()
        away = {leader, *lab.rng.sample([name for name in lab.names if name != leader], lab.rng.randrange(2))}
        lab.isolate(*away)
        lab.disconnect(*away)  # clients don't reach them either
        writer.write()
        lab.cut.clear()
        lab.connect(*away)
        lab.run(lab.rng.uniform(0, 0.5))
    writer.verify()


@pytest.mark.slow
@seeds
@pytest.mark.parametrize("slow", ["abcde", "ab"])
def test_slow_votes(slow: str, seed: int) -> None:
    """Ported from SlowSendVote and SlowRecvVote."""
    lab = LabCluster(5, seed)
    writer = Writer(lab)
    lab.slow_voters = dict.fromkeys(slow, lab.settings.election_timeout * 0.4)
    for _ in range(5):
        leader = lab.leader(within=20)
        writer.write()
        lab.disconnect(leader)
        lab.leader(within=20)
        writer.write()
        lab.connect(leader)
    writer.verify()


@seeds
def test_run_without_faults_has_no_violation(seed: int) -> None:
    """Ported from NoIssueSanity."""
    lab = LabCluster(5, seed)
    writer = Writer(lab)
    leader, term = lab.leader(), lab[lab.leader()].replica.term
    writer.write(50)
    assert (lab.leader(), lab[leader].replica.term) == (leader, term)
    writer.verify()
