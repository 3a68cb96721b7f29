"""Tests a server that has lost its state: it keeps following the log, requests a snapshot and resumes from it."""

from pathlib import Path

import pytest

from coordd.errors import DamagedError, DiskFullError, NoLeaderError
from coordd.messages.client import Read, Subscribe, View
from coordd.messages.peer import AppendResponse, InstallSnapshot, RequestVote, StateWanted, TimeoutNow, VoteResponse
from coordd.messages.query import KvGet
from coordd.raft.events import SnapshotReceived
from coordd.raft.output import SendSnapshot
from coordd.server.requests.authorization import Authority
from coordd.storage.reserve import Reserve
from coordd.storage.snapshot_store import EVIDENCE
from coordd.storage.writer import CompactLog, DiskFull, InstallBase
from coordd.types import SnapshotMeta
from tests.support.server.builders import expect, put
from tests.support.server.harness import MakeNode, NodeHarness, RequestHarness
from tests.unit.server.follower import TERM, append, following, snapshot_of, value_of

pytestmark = pytest.mark.slow


@pytest.fixture
def follower(make_node: MakeNode) -> NodeHarness:
    return following(make_node(3))


def deliver(harness: NodeHarness, meta: SnapshotMeta, content: bytes) -> None:
    """Deliver the leader's snapshot, from its announcement to its last byte."""
    leader = harness.peers[0]
    harness.snapshots.orders.clear()
    harness.receive(InstallSnapshot(TERM, leader, harness.me, 3, meta))
    harness.persist()
    if harness.snapshots.orders != [("expect", leader, 3, TERM, meta)]:
        return
    harness.snapshots.arrived = harness.files.new_name(meta.index)
    harness.files.path(harness.snapshots.arrived).write_bytes(content)
    harness.node.snapshot_received(SnapshotReceived(TERM, leader, 3, meta), harness.now)


def test_lost_state_is_requested_and_adopted_on_top_of_the_existing_log(follower: NodeHarness) -> None:
    meta, content = snapshot_of(follower)
    follower.files.remove_all_but({follower.node.state_file})
    last = follower.last_index
    callbacks: list[str] = []
    follower.node.on_machine = lambda: callbacks.append("machine")
    old = follower.node.state_file
    follower.node.lose_state("a flipped bit", follower.now)
    assert (follower.node.has_state, follower.node.behind, follower.node.age(follower.now)) == (False, False, None)
    assert callbacks == ["machine"]
    assert not follower.files.path(old).exists()
    assert follower.files.path(EVIDENCE).exists()
    assert follower.metrics.states_lost == 1
    follower.node.resync.run_once(follower.now)
    follower.node.resync.run_once(follower.now + 0.5)
    assert follower.links.wanted == [StateWanted(follower.me, follower.peers[0], 0)]
    follower.node.resync.run_once(follower.now + 1.0)
    assert len(follower.links.wanted) == 2
    # Meanwhile entries are acknowledged, but not applied.
    follower.links.sent.clear()
    follower.receive(append(follower, TERM, (last, TERM), [put("new")], last + 1))
    follower.settle()
    assert [m.index for m in follower.links.sent if isinstance(m, AppendResponse)] in ([], [last + 1])
    assert (follower.node.raft.replica.log.commit, follower.node.machine.applied) == (last + 1, 0)
    deliver(follower, meta, content)
    (job,) = [job for job in follower.disk.jobs if isinstance(job, CompactLog)]
    assert (job.base.index, job.base.state_file) == (0, follower.snapshots.arrived)
    follower.node.resync.run_once(follower.now + 9.0)
    assert len(follower.links.wanted) == 2  # no further request while the snapshot is installed
    follower.settle()
    assert follower.node.has_state
    assert follower.node.state_file == follower.snapshots.arrived
    assert value_of(follower.node.machine, "k19") == b"v"
    assert value_of(follower.node.machine, "new") == b"v"
    follower.restart()
    assert (follower.node.has_state, value_of(follower.node.machine, "k19")) == (True, b"v")


def test_snapshot_beyond_the_log_replaces_state_and_log(make_node: MakeNode) -> None:
    source = make_node(lead=True)
    source.commit(*(put(f"k{n}") for n in range(30)))
    meta, content = snapshot_of(source)
    harness = following(make_node(3), 2)
    harness.node.lose_state("a flipped bit", harness.now)
    deliver(harness, meta, content)
    harness.settle()
    assert harness.node.has_state
    assert harness.node.machine.applied == harness.node.raft.replica.log.base_index == meta.index
    assert value_of(harness.node.machine, "k29") == b"v"


@pytest.mark.parametrize("log_stays", [True, False])
def test_disk_full_flag_clears_when_the_snapshot_is_installed(make_node: MakeNode, log_stays: bool) -> None:
    """A server that kept reporting a full disk blocked writes in a cluster of two."""
    harness = following(make_node(3))
    source = harness if log_stays else following(make_node(3), 30)
    meta, content = snapshot_of(source)
    harness.node.lose_state("a flipped bit", harness.now)
    deliver(harness, meta, content)
    assert [type(job) for job in harness.disk.jobs] == [CompactLog if log_stays else InstallBase]
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    assert harness.node.disk_full
    harness.persist()
    assert harness.node.has_state
    assert not harness.node.disk_full


def test_reserve_is_released_if_a_new_state_cannot_be_opened(follower: NodeHarness) -> None:
    meta, content = snapshot_of(follower)
    follower.node.reserve = Reserve(follower.directory, 4096)
    follower.node.renew_reserve(follower.now)
    follower.node.lose_state("a flipped bit", follower.now)
    follower.snapshots.slow = True
    deliver(follower, meta, content)
    follower.persist()
    before = follower.node.disk_full
    follower.snapshots.full(DiskFullError("no space"))
    assert (before, follower.node.disk_full) == (False, True)
    follower.snapshots.opening.pop()()
    assert follower.node.has_state


def roll_back_log(harness: NodeHarness, log: dict[Path, bytes]) -> None:
    """Restore an earlier raft.db, so that the high-water mark and the state are ahead of the log."""
    harness.close()
    for path, content in log.items():
        path.write_bytes(content)
    harness.open()
    assert harness.last_index < harness.node.machine.applied


def log_of(harness: NodeHarness) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in harness.directory.glob("raft.db*")}


def test_rule_50_snapshot_older_than_the_state_applies_only_durable_entries(make_node: MakeNode) -> None:
    """Found by seed 2203: the log has lost its tail, the state has not, and the leader's snapshot lies between them."""
    harness = following(make_node(3), 2)
    early = log_of(harness)
    following(harness, 10)
    meta, content = snapshot_of(harness)
    following(harness, 10)
    last = harness.node.machine.applied
    roll_back_log(harness, early)
    assert harness.last_index < meta.index < last
    harness.receive_heartbeats(last)
    assert harness.node.age(harness.now) == 0.0
    deliver(harness, meta, content)
    harness.persist()
    assert (harness.node.machine.applied, harness.node.behind) == (meta.index, False)
    assert harness.node.age(harness.now) is None, "the state has moved backwards"
    harness.receive(append(harness, TERM, (meta.index, meta.term), [put("next")], last))
    assert not harness.node.behind
    harness.settle()
    assert harness.node.machine.applied == meta.index + 1


def test_rule_50_adopted_state_applies_only_entries_in_the_log(make_node: MakeNode) -> None:
    """The log loses its tail, then the newer state is lost, and an older one is adopted on top of the log."""
    harness = following(make_node(3), 10)
    meta, content = snapshot_of(harness)
    following(harness, 5)
    early = log_of(harness)
    following(harness, 10)
    roll_back_log(harness, early)
    last = harness.last_index
    harness.node.lose_state("a flipped bit", harness.now)
    deliver(harness, meta, content)
    harness.persist()
    assert (harness.node.machine.applied, harness.node.committed) == (meta.index, last)
    assert harness.apply() is not None
    assert (harness.node.machine.applied, harness.node.behind) == (last, False)
    harness.receive(append(harness, TERM, (last, TERM), [put("next")], last))
    assert not harness.node.behind


def test_state_older_than_the_log_base_counts_as_lost_at_startup(follower: NodeHarness) -> None:
    """The state falls behind the log's base if its file is quarantined after a compaction."""
    meta, content = snapshot_of(follower)
    follower.node.machine.checkpoint()
    follower.node.compact(15, follower.now)
    follower.settle()
    follower.files.quarantine(follower.node.state_file)
    follower.restart()
    follower.receive(append(follower, TERM, (meta.index, TERM), [put("new")], meta.index + 1))
    follower.node.resync.run_once(follower.now)
    assert follower.links.wanted == [StateWanted(follower.me, follower.peers[0], 15)]
    old = SnapshotMeta(10, TERM, 0, meta.configuration, 1, meta.size, "0" * 64)
    deliver(follower, old, content)
    assert ("expect", follower.peers[0], 3, TERM, old) not in follower.snapshots.orders  # the log starts later
    assert not follower.node.has_state
    deliver(follower, meta, content)
    follower.settle()
    assert value_of(follower.node.machine, "new") == b"v"


def test_single_server_refuses_a_state_older_than_the_log_base(harness: NodeHarness) -> None:
    harness.commit(*(put(f"k{n}") for n in range(20)))
    with pytest.raises(DamagedError, match="restore"):
        harness.node.lose_state("a flipped bit", harness.now)
    harness.node.machine.checkpoint()
    harness.node.compact(10, harness.now)
    harness.settle()
    harness.files.quarantine(harness.node.state_file)
    with pytest.raises(DamagedError, match="begins after"):
        harness.restart()


def test_snapshot_waits_for_a_running_compaction(follower: NodeHarness) -> None:
    """The compaction moves the log base to which the new state refers."""
    meta, content = snapshot_of(follower)
    follower.node.machine.checkpoint()
    follower.node.compact(15, follower.now)
    follower.node.lose_state("a flipped bit", follower.now)
    leader = follower.peers[0]
    follower.snapshots.arrived = follower.files.new_name(meta.index)
    follower.files.path(follower.snapshots.arrived).write_bytes(content)
    follower.node.snapshot_received(SnapshotReceived(TERM, leader, 3, meta), follower.now)
    assert not follower.node.taking_state
    follower.settle()
    deliver(follower, meta, content)
    follower.settle()
    assert (follower.node.has_state, follower.node.raft.replica.log.base_index) == (True, 15)


def test_server_without_state_votes_but_does_not_campaign(follower: NodeHarness) -> None:
    follower.node.lose_state("a flipped bit", follower.now)
    follower.now += 10.0
    follower.links.sent.clear()
    log = follower.node.raft.replica.log
    follower.receive(RequestVote(TERM + 1, follower.peers[1], follower.me, log.last, log.last_term))
    follower.persist()
    assert [m.granted for m in follower.links.sent if isinstance(m, VoteResponse)] == [True]
    follower.peers_respond = False
    follower.links.sent.clear()
    follower.advance(2.0)  # it would campaign later: see `raft.election`
    assert not follower.sent(RequestVote)


def test_leader_without_state_transfers_leadership_and_sends_no_snapshot(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    peer = harness.peers[0]
    harness.node.resync.wanted(StateWanted(peer, harness.me, 0), harness.now)
    order = expect(SendSnapshot, *harness.snapshots.orders)
    assert (order.peer, order.at_least) == (peer, 0)
    harness.node.resync.wanted(StateWanted(harness.me, harness.me, 0), harness.now)  # not from a follower
    harness.snapshots.orders.clear()
    harness.node.lose_state("a flipped bit", harness.now)
    harness.node.lose_state("and another", harness.now)
    assert harness.metrics.states_lost == 1
    assert harness.sent(TimeoutNow)
    assert not harness.node.ready
    harness.node.resync.wanted(StateWanted(peer, harness.me, 0), harness.now)
    harness.node.resync.run_once(harness.now)
    assert not harness.snapshots.orders
    assert not harness.links.wanted


def test_authorization_fails_without_a_state(follower: NodeHarness) -> None:
    follower.node.lose_state("a flipped bit", follower.now)
    with pytest.raises(NoLeaderError, match="damaged"):
        Authority(follower.node, None, lambda: follower.wall).require("", KvGet("k0"))


def test_client_is_sent_to_another_server(tmp_path_factory: pytest.TempPathFactory) -> None:
    server = RequestHarness(tmp_path_factory.mktemp("server"), 3)
    following(server)
    server.node.lose_state("a flipped bit", server.now)
    number = server.send(Read(KvGet("k0"), "stale"))
    assert server.replies.codes()[-1] == (number, "no-leader")
    server.close()


def test_subscription_does_not_go_back_with_the_state(tmp_path: Path) -> None:
    """The log has lost its tail, and the leader's snapshot is older than the last view."""
    harness = following(NodeHarness(tmp_path, 3), 2)
    early = log_of(harness)
    following(harness, 10)
    meta, content = snapshot_of(harness)
    last = following(harness, 5).node.machine.applied
    harness.close()
    for path, log in early.items():
        path.write_bytes(log)
    server = RequestHarness(tmp_path, 3, bootstrapped=False)
    server.peers = harness.peers
    server.receive_heartbeats(last)
    number = server.send(Subscribe(1, KvGet("new")))
    deliver(server, meta, content)
    server.run()
    assert server.node.machine.applied == meta.index
    rest = [*(put("k") for _ in range(last - meta.index)), put("new")]
    server.receive(append(server, TERM, (meta.index, meta.term), rest, last + 1))
    server.run()
    views = [(view.index, view.previous) for view in server.replies.to(number) if isinstance(view, View)]
    assert views == [(last, 0), (last + 1, last)]
    server.close()
