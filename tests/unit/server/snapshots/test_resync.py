"""A server whose state is lost: it keeps to what its log allows, asks for another state, and goes on from it."""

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
from tests.unit.server.builders import expect, put
from tests.unit.server.follower import TERM, append, following, snapshot_of, value_of
from tests.unit.server.support import MakeWorld, RequestHarness, World


@pytest.fixture
def follower(make_world: MakeWorld) -> World:
    return following(make_world(3))


def deliver(world: World, meta: SnapshotMeta, content: bytes) -> None:
    """The leader's snapshot arrives, from its announcement to its last byte."""
    leader = world.peers[0]
    world.shelf.orders.clear()
    world.node.receive(InstallSnapshot(TERM, leader, world.me, 3, meta), world.now)
    world.persist()
    if world.shelf.orders != [("expect", leader, 3, TERM, meta)]:
        return
    world.shelf.arrived = world.files.new_name(meta.index)
    world.files.path(world.shelf.arrived).write_bytes(content)
    world.node.snapshot_received(SnapshotReceived(TERM, leader, 3, meta), world.now)


def test_a_lost_state_is_asked_for_and_taken_above_the_own_log(follower: World) -> None:
    meta, content = snapshot_of(follower)
    follower.files.remove_all_but({follower.node.state_file})
    last = follower.node.raft.replica.log.last
    told: list[str] = []
    follower.node.on_machine = lambda: told.append("machine")
    old = follower.node.state_file
    follower.node.lose_state("a flipped bit", follower.now)
    assert (follower.node.has_state, follower.node.behind, follower.node.age(follower.now)) == (False, False, None)
    assert told == ["machine"]
    assert not follower.files.path(old).exists()
    assert follower.files.path(EVIDENCE).exists()
    assert follower.observed.states_lost == 1
    follower.node.resync.turn(follower.now)
    follower.node.resync.turn(follower.now + 0.5)
    assert follower.wire.wanted == [StateWanted(follower.me, follower.peers[0], 0)]
    follower.node.resync.turn(follower.now + 1.0)
    assert len(follower.wire.wanted) == 2
    # the log goes on meanwhile, acknowledged and not applied
    follower.wire.sent.clear()
    follower.node.receive(append(follower, TERM, (last, TERM), [put("new")], last + 1), follower.now)
    follower.settle()
    assert [m.index for m in follower.wire.sent if isinstance(m, AppendResponse)] in ([], [last + 1])
    assert (follower.node.raft.replica.log.commit, follower.node.machine.applied) == (last + 1, 0)
    deliver(follower, meta, content)
    (job,) = [job for job in follower.disk.jobs if isinstance(job, CompactLog)]
    assert (job.base.index, job.base.state_file) == (0, follower.shelf.arrived)
    follower.node.resync.turn(follower.now + 9.0)
    assert len(follower.wire.wanted) == 2  # it is about to have one
    follower.settle()
    assert follower.node.has_state
    assert follower.node.state_file == follower.shelf.arrived
    assert value_of(follower.node.machine, "k19") == b"v"
    assert value_of(follower.node.machine, "new") == b"v"
    follower.restart()
    assert (follower.node.has_state, value_of(follower.node.machine, "k19")) == (True, b"v")


def test_a_state_beyond_the_own_log_is_installed_with_it(make_world: MakeWorld) -> None:
    source = make_world(lead=True)
    for n in range(30):
        source.node.propose([put(f"k{n}")], source.now)
    source.settle()
    meta, content = snapshot_of(source)
    world = following(make_world(3), 2)
    world.node.lose_state("a flipped bit", world.now)
    deliver(world, meta, content)
    world.settle()
    assert world.node.has_state
    assert world.node.machine.applied == world.node.raft.replica.log.base_index == meta.index
    assert value_of(world.node.machine, "k29") == b"v"


@pytest.mark.parametrize("log_stays", [True, False])
def test_a_full_disk_that_a_new_state_met_is_over_with_it(make_world: MakeWorld, log_stays: bool) -> None:
    """A server that went on to call itself full kept its cluster of two from writing."""
    world = following(make_world(3))
    source = world if log_stays else following(make_world(3), 30)
    meta, content = snapshot_of(source)
    world.node.lose_state("a flipped bit", world.now)
    deliver(world, meta, content)
    assert [type(job) for job in world.disk.jobs] == [CompactLog if log_stays else InstallBase]
    world.node.completed(DiskFull(DiskFullError("no space")), world.now)
    assert world.node.disk_full
    world.persist()
    assert world.node.has_state
    assert not world.node.disk_full


def test_the_reserve_is_given_up_for_a_new_state_that_can_not_be_opened(follower: World) -> None:
    meta, content = snapshot_of(follower)
    follower.node.reserve = Reserve(follower.directory, 4096)
    follower.node.renew_reserve(follower.now)
    follower.node.lose_state("a flipped bit", follower.now)
    follower.shelf.slow = True
    deliver(follower, meta, content)
    follower.persist()
    before = follower.node.disk_full
    follower.shelf.full(DiskFullError("no space"))
    assert (before, follower.node.disk_full) == (False, True)
    follower.shelf.opening.pop()()
    assert follower.node.has_state


def forget(world: World, log: dict[Path, bytes]) -> None:
    """raft.db is again what it was; mark and state know more."""
    world.close()
    for path, content in log.items():
        path.write_bytes(content)
    world.open()
    assert world.node.raft.replica.log.last < world.node.machine.applied


def log_of(world: World) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in world.directory.glob("raft.db*")}


def test_rule_50_after_a_snapshot_older_than_the_own_state_nothing_is_applied_that_is_not_durable(
    make_world: MakeWorld,
) -> None:
    """Found by seed 2203: the log has forgotten its end, the state has not; the leader's snapshot lies between them."""
    world = following(make_world(3), 2)
    early = log_of(world)
    following(world, 10)
    meta, content = snapshot_of(world)
    following(world, 10)
    last = world.node.machine.applied
    forget(world, early)
    assert world.node.raft.replica.log.last < meta.index < last
    world.hear(last)
    assert world.node.age(world.now) == 0.0
    deliver(world, meta, content)
    world.persist()
    assert (world.node.machine.applied, world.node.behind) == (meta.index, False)
    assert world.node.age(world.now) is None, "it has gone back"
    world.node.receive(append(world, TERM, (meta.index, meta.term), [put("next")], last), world.now)
    assert not world.node.behind
    world.settle()
    assert world.node.machine.applied == meta.index + 1


def test_rule_50_an_adopted_state_is_followed_by_what_its_log_has_and_no_more(make_world: MakeWorld) -> None:
    """The log had forgotten its end; then the state that knew more is lost, and an older one taken above the log."""
    world = following(make_world(3), 10)
    meta, content = snapshot_of(world)
    following(world, 5)
    early = log_of(world)
    following(world, 10)
    forget(world, early)
    last = world.node.raft.replica.log.last
    world.node.lose_state("a flipped bit", world.now)
    deliver(world, meta, content)
    world.persist()
    assert (world.node.machine.applied, world.node.committed) == (meta.index, last)
    assert world.apply() is not None
    assert (world.node.machine.applied, world.node.behind) == (last, False)
    world.node.receive(append(world, TERM, (last, TERM), [put("next")], last), world.now)
    assert not world.node.behind


def test_a_state_below_the_beginning_of_the_log_is_lost_at_the_start(follower: World) -> None:
    """As one whose file was set aside, after the log before it was dropped."""
    meta, content = snapshot_of(follower)
    follower.node.machine.checkpoint()
    follower.node.compact(15, follower.now)
    follower.settle()
    follower.files.quarantine(follower.node.state_file)
    follower.restart()
    follower.node.receive(append(follower, TERM, (meta.index, TERM), [put("new")], meta.index + 1), follower.now)
    follower.node.resync.turn(follower.now)
    assert follower.wire.wanted == [StateWanted(follower.me, follower.peers[0], 15)]
    old = SnapshotMeta(10, TERM, 0, meta.configuration, 1, meta.size, "0" * 64)
    deliver(follower, old, content)
    assert ("expect", follower.peers[0], 3, TERM, old) not in follower.shelf.orders  # nothing could go on from there
    assert not follower.node.has_state
    deliver(follower, meta, content)
    follower.settle()
    assert value_of(follower.node.machine, "new") == b"v"


def test_without_others_a_state_below_the_log_is_refused(world: World) -> None:
    for n in range(20):
        world.node.propose([put(f"k{n}")], world.now)
    world.settle()
    with pytest.raises(DamagedError, match="restore"):
        world.node.lose_state("a flipped bit", world.now)
    world.node.machine.checkpoint()
    world.node.compact(10, world.now)
    world.settle()
    world.files.quarantine(world.node.state_file)
    with pytest.raises(DamagedError, match="begins after"):
        world.restart()


def test_a_compaction_under_way_is_waited_for(follower: World) -> None:
    """It moves the base on which the new state is to stand."""
    meta, content = snapshot_of(follower)
    follower.node.machine.checkpoint()
    follower.node.compact(15, follower.now)
    follower.node.lose_state("a flipped bit", follower.now)
    leader = follower.peers[0]
    follower.shelf.arrived = follower.files.new_name(meta.index)
    follower.files.path(follower.shelf.arrived).write_bytes(content)
    follower.node.snapshot_received(SnapshotReceived(TERM, leader, 3, meta), follower.now)
    assert not follower.node.taking_state
    follower.settle()
    deliver(follower, meta, content)
    follower.settle()
    assert (follower.node.has_state, follower.node.raft.replica.log.base_index) == (True, 15)


def test_it_votes_and_does_not_campaign(follower: World) -> None:
    follower.node.lose_state("a flipped bit", follower.now)
    follower.now += 10.0
    follower.wire.sent.clear()
    log = follower.node.raft.replica.log
    follower.node.receive(RequestVote(TERM + 1, follower.peers[1], follower.me, log.last, log.last_term), follower.now)
    follower.persist()
    assert [m.granted for m in follower.wire.sent if isinstance(m, VoteResponse)] == [True]
    follower.answering = False
    follower.wire.sent.clear()
    follower.pass_time(2.0)  # after some more it would: see `raft.election`
    assert not [m for m in follower.wire.sent if isinstance(m, RequestVote)]


def test_a_leader_hands_over_and_sends_no_state(make_world: MakeWorld) -> None:
    world = make_world(3, lead=True)
    peer = world.peers[0]
    world.node.resync.wanted(StateWanted(peer, world.me, 0), world.now)
    order = expect(SendSnapshot, *world.shelf.orders)
    assert (order.peer, order.at_least) == (peer, 0)
    world.node.resync.wanted(StateWanted(world.me, world.me, 0), world.now)  # of nobody that it leads
    world.shelf.orders.clear()
    world.node.lose_state("a flipped bit", world.now)
    world.node.lose_state("and another", world.now)
    assert world.observed.states_lost == 1
    assert [m for m in world.wire.sent if isinstance(m, TimeoutNow)]
    assert not world.node.ready
    world.node.resync.wanted(StateWanted(peer, world.me, 0), world.now)
    world.node.resync.turn(world.now)
    assert not world.shelf.orders
    assert not world.wire.wanted


def test_no_client_is_admitted_without_a_state_to_authorize_it(follower: World) -> None:
    follower.node.lose_state("a flipped bit", follower.now)
    with pytest.raises(NoLeaderError, match="damaged"):
        Authority(follower.node, None, lambda: follower.wall).require("", KvGet("k0"))


def test_client_is_sent_to_another_server(tmp_path_factory: pytest.TempPathFactory) -> None:
    desk = RequestHarness(tmp_path_factory.mktemp("desk"), 3)
    following(desk.world)
    desk.world.node.lose_state("a flipped bit", desk.world.now)
    number = desk.ask(Read(KvGet("k0"), "stale"))
    assert desk.told.codes()[-1] == (number, "no-leader")
    desk.close()


def test_a_subscriber_is_not_taken_back_with_the_state(tmp_path: Path) -> None:
    """The log had forgotten its end, and the leader's snapshot is older than the state that was shown."""
    world = following(World(tmp_path, 3), 2)
    early = log_of(world)
    following(world, 10)
    meta, content = snapshot_of(world)
    last = following(world, 5).node.machine.applied
    world.close()
    for path, log in early.items():
        path.write_bytes(log)
    desk = RequestHarness(tmp_path, 3, bootstrapped=False)
    desk.world.peers = world.peers
    desk.world.hear(last)
    number = desk.ask(Subscribe(1, KvGet("new")))
    deliver(desk.world, meta, content)
    desk.run()
    assert desk.world.node.machine.applied == meta.index
    rest = [*(put("k") for _ in range(last - meta.index)), put("new")]
    desk.world.node.receive(append(desk.world, TERM, (meta.index, meta.term), rest, last + 1), desk.world.now)
    desk.run()
    shown = [(view.index, view.previous) for view in desk.told.to(number) if isinstance(view, View)]
    assert shown == [(last, 0), (last + 1, last)]
    desk.close()
