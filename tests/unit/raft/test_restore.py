"""Tests that a server takes its role from the configuration in an installed snapshot.

Ported from etcd's TestRestore, its variants for learners and outgoing voters, and TestLearnerReceiveSnapshot.
"""

import msgspec
import pytest

from coordd.raft import events
from coordd.raft.output import Role
from coordd.types import Configuration, SnapshotMeta
from tests.support.raft.builders import SESSION, heartbeat, install
from tests.support.raft.cluster import RaftCluster, configuration, sid

JOINT = msgspec.structs.replace(configuration("bcd", "a"), outgoing=(sid("a"), sid("b"), sid("c")), leaving=(sid("a"),))
BEFORE = {"a voter": ("abc", ""), "a learner": ("bcd", "a")}
AFTER = {
    "a voter": configuration("abc"),
    "a learner": configuration("bcd", "a"),
    "a voter of the old half": JOINT,
    "no member": configuration("bcd"),
}


@pytest.mark.parametrize("before", BEFORE)
@pytest.mark.parametrize("after", AFTER)
def test_snapshot_configuration_decides_whether_a_server_votes(before: str, after: str) -> None:
    known: Configuration = AFTER[after]
    cluster = RaftCluster(*BEFORE[before])
    server = cluster["a"]
    cluster.receive(heartbeat(3, "b", "a"))
    snapshot = SnapshotMeta(11, 3, 0, known, 9)
    cluster.receive(install(3, "b", "a", snapshot))
    cluster.step("a", events.SnapshotReceived(3, sid("b"), SESSION, snapshot))
    cluster.persist("a")
    log = server.replica.log
    assert (log.base_index, log.base_term, log.last, log.commit, log.applied) == (11, 3, 11, 11, 11)
    assert (server.replica.configuration, server.replica.configuration_index) == (known, 9)
    votes = "voter" in after
    assert server.replica.is_voter is votes
    cluster.campaign("a")
    assert server.role is (Role.PRE_CANDIDATE if votes else Role.FOLLOWER)
    receivers = {str(message.receiver) for message in cluster.pending(sender="a") if message.term == 4}
    assert receivers == ({str(s) for half in server.replica.voter_sets for s in half} - {"a"} if votes else set())
