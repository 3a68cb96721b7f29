"""When the state is made durable and the log is cut: never before the file holds everything, never below a snapshot."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import pairwise
from typing import Any, cast
from unittest.mock import Mock

import pytest

from coordd.errors import BusyError, CoorddError, DamagedError, DiskFullError, StorageError
from coordd.messages.peer import Heartbeat, InstallSnapshot, PeerMessage, RaftMessage, SnapshotCredit
from coordd.raft.output import SendSnapshot
from coordd.server.maintenance import compaction
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import RaftSettings
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.file import checkpoint
from coordd.storage.reserve import Reserve
from coordd.storage.writer import ChainFound, FindChain
from tests.unit.server import support
from tests.unit.server.builders import put, sid
from tests.unit.server.maintenance.compaction_harness import Room
from tests.unit.server.support import MakeNode, NodeHarness, agreeing_response

MIB = 1 << 20


class Sent:
    """A snapshot that is sent to somebody who takes one piece of it every twenty seconds."""

    def __init__(self, room: Room) -> None:
        self.room = room
        harness = room.harness
        self.chains: list[int] = []
        settings = RaftSettings(snapshot_chunk_bytes=512, snapshot_credits=1, snapshot_receivers=1)
        self.snapshots = Snapshots(
            replace(
                harness.deps,
                settings=replace(harness.settings, raft=settings),
                worker=cast(Any, room.bench),
                links=cast(Any, self),
                writer=cast(Any, self),
            ),
            state=lambda: (harness.node.state_file, harness.node.machine.applied),
            doubt=lambda: None,
        )
        room.compaction._snapshots = lambda: self.snapshots.indexes
        self.snapshots.send(SendSnapshot(sid("s2"), 1, 1, 1), harness.now)
        self.stored = 0
        self.announced: InstallSnapshot | None = None

    def send(self, message: PeerMessage) -> bool:
        if isinstance(message, InstallSnapshot):
            self.announced = message
        return True

    def submit(self, job: FindChain) -> None:
        self.chains.append(job.index)

    def trickle(self) -> None:
        harness = self.room.harness
        for _ in range(5):
            harness.now += 4.0
            self.snapshots.turn(harness.now)
            self.room.bench.turn()
            chains, self.chains = self.chains, []
            for index in chains:
                self.snapshots.builder.chain_found(ChainFound(index, harness.store.chain_at(index)))
        if self.announced is not None:
            self.stored += 512
            digest = self.announced.snapshot.digest
            self.snapshots.credited(SnapshotCredit(1, sid("s2"), harness.me, 1, digest, self.stored, 512), harness.now)


@pytest.fixture
def room(make_node: MakeNode) -> Room:
    harness = make_node()
    harness.become_leader()
    return Room(harness)


def test_nothing_new_is_nothing_to_do(room: Room) -> None:
    room.harness.now += 1000.0
    room.turn()
    assert room.bench.jobs == []


def test_start_does_not_trigger_a_checkpoint(harness: NodeHarness) -> None:
    """It learns the name of the state's file only then. What is left from before would hold up the first writes."""
    Room(harness).write(60)
    name, harness.node.state_file = harness.node.state_file, ""
    room = Room(harness)
    harness.node.state_file = name
    room.turn()
    assert room.bench.jobs == room.flusher.jobs == []


def test_it_is_made_durable_after_its_time_or_its_entries(room: Room) -> None:
    room.write(1)
    room.harness.now += 9.9
    room.round()
    assert room.compaction.checkpoints == 0
    room.harness.now += 0.2
    room.round()
    assert room.compaction.checkpoints == 1
    room.round()
    assert room.compaction.checkpoints == 1
    room.write(15)
    room.round()
    assert room.compaction.checkpoints == 1


def test_free_space_is_returned_in_steps_while_writes_continue(room: Room) -> None:
    room.write(48, MIB // 4)
    room.idle(11)
    room.delete_all()
    room.idle(5)
    assert room.file_bytes() > 12 * MIB, "space that is soon needed again is kept"
    pages = []
    for number in range(80):
        room.write(1, number)
        room.idle(0.1)
        pages.append(room.harness.node.machine._connection.execute("PRAGMA page_count").fetchone()[0])
    assert room.file_bytes() < MIB + MIB // 2
    assert max(before - after for before, after in pairwise(pages)) * 4096 < 5 * MIB, "a round has two turns"
    assert room.harness.node.machine.verify()


def test_idle_server_returns_the_space_of_its_state_and_its_wal(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "_GIVEN_BACK_BYTES", 2 * MIB)
    room.compaction._wal_limit = MIB
    room.write(48, MIB // 4)
    room.idle(25)
    assert room.wal() <= MIB
    room.delete_all()
    room.idle(25)
    assert room.file_bytes() < MIB + MIB // 2
    checkpoints = room.compaction.checkpoints
    room.idle(25)
    assert room.compaction.checkpoints == checkpoints


def test_vacuum_waits_while_a_reader_blocks_checkpoints(room: Room) -> None:
    room.write(48, MIB // 4)
    with closing(room.harness.node.open_snapshot(room.harness.now)):  # type: ignore[type-var]
        room.delete_all()
        before = room.wal()
        room.idle(25)
        assert room.wal() <= before + 3 * MIB
    room.idle(15)
    assert room.file_bytes() < MIB + MIB // 2


def test_wal_is_checkpointed_between_long_entries(room: Room) -> None:
    """The periodic `turn` may always fall into a long entry."""
    harness, node = room.harness, room.harness.node
    harness.budget.entry = harness.budget.slice = 100
    room.compaction._max_pending_growth = MIB
    node.propose([put("k", bytes([number]) * (MIB // 4)) for number in range(60)], harness.now)
    harness.persist()
    while node.machine.applied < node.committed:
        if (batch := harness.apply(1)) is not None:
            room.compaction.applied(batch.size)
        room.bench.turn()
        room.flusher.turn()
    assert harness.metrics.long_entries >= 60
    assert room.wal() < 8 * MIB


def test_one_checkpoint_at_a_time(room: Room) -> None:
    room.write(60)
    for _ in range(3):
        room.turn()
    assert len(room.bench.jobs) == 1


def test_the_loop_never_syncs_the_state_and_nothing_is_applied_while_the_rest_is_moved(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sync may take longer than an election timeout, while other servers write to the same disk."""
    node = room.harness.node
    monkeypatch.setattr(node.machine, "checkpoint", None)
    room.write(60)
    room.turn()
    room.write(1)
    applied = node.machine.applied
    room.bench.turn()
    room.turn()
    room.write(1)
    assert (node.committed, node.machine.applied, node.behind) == (applied + 1, applied, False)
    room.turn()
    room.flusher.turn()
    assert node.behind
    room.harness.settle()
    assert (node.machine.applied, room.compaction.checkpoints, room.compaction._last_index) == (applied + 1, 1, applied)


def test_state_replaced_while_idle_continues(room: Room) -> None:
    room.write(60)
    room.turn()
    room.bench.turn()
    room.turn()
    assert room.harness.node.holding
    room.harness.node.state_file = "another"
    room.flusher.turn()
    assert (room.harness.node.holding, room.compaction.checkpoints) == (False, 0)


def test_while_more_comes_in_the_state_is_committed_once_a_second_and_then_at_once(room: Room) -> None:
    harness = room.harness
    harness.now += 1.0
    held = []
    for number in range(12):
        harness.now += 0.1
        harness.node.propose([put(f"k{number}")], harness.now)
        harness.persist()
        assert harness.apply() is not None
        room.turn()
        held.append(len(harness.node.machine.held))
    assert held == [0, *range(1, 10), 0, 1], "the first one waits for nobody"
    harness.now += 0.1
    room.turn()
    assert not harness.node.machine.held


def test_what_changed_is_written_out_before_it_is_much(harness: NodeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Or the file system writes seconds' worth of it before it makes the log durable, and a busy leader loses its office.
    The helper may have other work for long."""
    room = Room(harness)
    written: list[str] = []
    monkeypatch.setattr(harness.files, "start_writeback", written.append)
    for count, size, times in [(400, 100, 0), (100, 100, 1), (400, 100, 1), (90, 50_000, 2), (1, 100, 2)]:
        room.write(count, size)
        for _ in range(2):
            room.turn()
            room.flusher.turn()
        assert len(written) == times, (count, size)
    assert (set(written), len(room.bench.jobs)) == ({harness.node.state_file}, 1)


def test_long_log_is_compacted_and_keeps_trailing_entries(room: Room) -> None:
    room.write(20)
    room.round()
    assert room.cuts == []
    room.write(10)
    room.round()
    assert room.cuts == [room.harness.node.machine.applied - 5]
    room.harness.settle()
    assert room.harness.node.raft.replica.log.base_index == room.cuts[0]
    room.round()
    assert len(room.cuts) == 1


def test_log_is_also_compacted_by_size(harness: NodeHarness) -> None:
    room = Room(harness, compact_after_entries=10_000, compact_after_bytes=64 * 1024)
    room.write(200)
    room.round()
    assert room.cuts == []
    room.write(200)
    room.round()
    assert len(room.cuts) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_the_log_has_no_more_bytes_than_are_set(harness: NodeHarness, restarts: bool) -> None:
    """Few large entries among many small ones, all within `trailing_entries`, also if the server is often started anew."""
    limits = {"compact_after_entries": 10_000, "trailing_entries": 5_000, "compact_after_bytes": 1 << 20}
    room, log, longest = Room(harness, **limits), harness.node.raft.replica.log, []
    for _ in range(40):
        room.write(4, size=20_000)
        room.write(40, size=10)
        room.round()
        harness.settle()
        longest.append(log.memory_bytes)
        if restarts:
            room = Room(harness, **limits)
            room.turn()
    assert log.first == log.base_index + 1, "all of it is in memory"
    assert 300_000 < max(longest[20:]) <= 1 << 20
    assert min(longest[20:]) > 300_000, "some is left for others"


def test_a_full_disk_gets_what_the_log_keeps_for_others_and_what_the_state_has_unused(room: Room) -> None:
    """Each order is given once, or they would pile up where there is no space at all."""
    node = room.harness.node
    room.write(10, size=1000)
    node.reserve.whole = False
    for _ in range(5):
        room.round()
    assert room.cuts == [node.machine.applied]
    room.harness.settle()
    room.write(1)
    for _ in range(5):
        room.round()
    assert room.cuts[1:] == [node.machine.applied]
    assert not node.holding


def test_the_state_is_shrunk_on_a_full_disk_now_and_then(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """And nothing is written to it meanwhile."""
    node, shrunk = room.harness.node, []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path: shrunk.append((path.name, node.holding)))
    room.write(10)
    for _ in range(5):
        room.round()
    assert not shrunk, "there is space"
    node.reserve.whole = False
    for _ in range(10):
        room.round()
        room.harness.settle()
    assert shrunk == [(node.state_file, True)]
    room.harness.now += 6.0
    for _ in range(3):
        room.round()
    assert len(shrunk) == 2


def test_state_file_without_space_to_grow_is_shrunk_until_it_fits(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a disk that was full would stay so after everything was deleted."""
    node, calls, answers = room.harness.node, [], [0, 0, 5000, 0]
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path: calls.append("shrink"))

    def drop_end(path: object, minimum: int) -> int:
        assert node.holding
        calls.append(minimum)
        return answers.pop(0)

    monkeypatch.setattr(compaction.vacuum, "drop_end", drop_end)
    room.write(10)
    node.reserve.whole = False
    with monkeypatch.context() as full:
        full.setattr(node.reserve, "has_free", lambda size: False)
        full.setattr(node.reserve, "give_up", lambda: False)
        for _ in range(10):
            room.round()
        assert calls == [0, 0, 0], "at once while it helps"
        room.harness.now += 6.0
        room.round()
        assert calls == [0, 0, 0, 5000]
    for _ in range(5):
        room.round()
        room.harness.settle()
    assert calls[4:] == ["shrink"]
    assert not node.holding


def test_state_is_also_shrunk_while_compaction_waits_for_space(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    shrunk: list[str] = []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path: shrunk.append(path.name))
    room.write(10)
    room.harness.node.reserve.whole = False
    for _ in range(5):
        room.round()
    assert len(room.cuts) == 1
    assert room.harness.node.raft.replica.log.base_index < room.cuts[0], "it is not done"
    assert shrunk == [room.harness.node.state_file]


def test_a_state_with_something_uncommitted_is_not_shrunk(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its file is locked then: to try it would end the server."""
    shrunk: list[str] = []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path: shrunk.append(path.name))
    room.write(10)
    node = room.harness.node
    node.propose([put(f"k{number}", b"v") for number in range(10)], room.harness.now)
    room.harness.persist()
    room.harness.apply(100)
    assert node.machine.held
    with monkeypatch.context() as full:
        full.setattr(type(node.machine), "commit", Mock(side_effect=DiskFullError("no space left")))
        for _ in range(10):
            room.round()
            room.harness.now += 1.0
        assert node.machine.held
        assert not shrunk
    room.harness.settle()
    node.reserve.whole = False
    for _ in range(5):
        room.round()
        room.harness.settle()
    assert shrunk


def test_the_state_is_made_durable_before_it_outgrows_the_reserve(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What its file lacks must fit on a disk that is full by then. Small values take several times their own size."""
    monkeypatch.setattr(compaction, "_MIN_PENDING_GROWTH", 1000)
    harness = make_node()
    harness.become_leader()
    for size, checkpoints in ((10_000_000, 0), (100_000, 1)):
        harness.node.reserve = Reserve(harness.directory, size)
        harness.node.reserve.renew(harness.now)
        room = Room(harness, compact_after_entries=10_000)
        room.write(15, size=1100)
        room.round()
        assert room.compaction.checkpoints == checkpoints


def test_checkpoint_without_space_is_skipped_and_the_log_is_compacted_first(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would take what is left, and then nothing could be freed."""
    room.write(60)
    room.round()
    before = room.harness.node.machine.applied
    room.write(60, size=5000)
    reserve = room.harness.node.reserve = Reserve(room.harness.directory, 1000)  # given up already
    monkeypatch.setattr(reserve, "has_free", lambda size: size < 100_000)
    for _ in range(3):
        room.round()
        room.harness.settle()
    assert room.compaction.checkpoints == 1
    assert room.cuts[-1] == before
    assert [report.partition(":")[0] for report in room.reports] == ["checkpoint failed"]
    monkeypatch.undo()
    room.round()
    assert room.compaction.checkpoints == 2


def test_rule_83_log_is_kept_after_a_snapshot_and_compacted_below_it(room: Room) -> None:
    room.snapshots = [50, 40]
    for _ in range(3):
        room.write(30)
        room.round()
        room.harness.settle()
    assert room.cuts == [room.cuts[0], 40]
    assert room.cuts[0] < 40
    room.snapshots = []
    room.write(30)
    room.round()
    assert room.cuts[2:] == [room.harness.node.machine.applied - 5]


def test_retained_entries_are_compacted_when_no_longer_needed(room: Room) -> None:
    """Also when nothing new is applied: the disk may be full of it."""
    room.snapshots = [room.harness.node.machine.applied]
    for _ in range(3):
        room.write(30)
        room.round()
        room.harness.settle()
    before = list(room.cuts)
    room.round()
    assert room.cuts == before
    room.snapshots = []
    for _ in range(3):
        room.turn()
        assert not room.bench.jobs, "a second connection must not move an empty write-ahead log while others write"
        assert room.harness.node.holding == bool(room.flusher.jobs)
        room.flusher.turn()
        room.harness.settle()
    assert room.cuts == [*before, room.harness.node.machine.applied - 5]


def test_rule_83_the_log_stays_for_a_follower_that_is_streamed_to(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As long as it is heard: whoever is away may come back too late."""
    harness = make_node(3, lead=True)
    room = Room(harness)
    slow, deaf = harness.peers[1], False

    def answer(message: RaftMessage) -> RaftMessage | None:
        takes = message.receiver != slow or (isinstance(message, Heartbeat) and not deaf)
        return agreeing_response(message) if takes else None

    monkeypatch.setattr(support, "agreeing_response", answer)
    has = harness.node.raft.replica.log.last
    for _ in range(3):
        room.write(30)
        harness.advance(0.2)
        room.round()
        harness.settle()
    assert set(room.cuts) <= {has}
    deaf = True
    harness.advance(5.0)
    room.write(30)
    room.round()
    assert room.cuts[-1] == harness.node.machine.applied - 5


def test_rule_82_a_receiver_that_is_slow_without_end_lets_the_log_grow_no_longer_than_the_state(
    harness: NodeHarness,
) -> None:
    """It goes on to be sent what it has a part of, though a newer snapshot is needed after that one."""
    room = Room(harness, compact_after_bytes=64 * 1024)
    sent = Sent(room)
    log, longest = harness.node.raft.replica.log, 0
    for _ in range(60):
        room.write(30, size=1000)
        sent.trickle()
        room.round()
        harness.settle()
        longest = max(longest, log.last - log.base_index)
    state = harness.files.path(harness.node.state_file).stat().st_size
    assert sent.snapshots.take_outcomes() == []
    assert sent.snapshots.indexes[0] < log.base_index
    assert 100 < longest < state / 1000 + 100 < 1_400


@contextmanager
def reading(room: Room) -> Iterator[None]:
    """Somebody needs what is in the write-ahead log now."""
    with closing(sqlite3.connect(room.harness.files.path(room.harness.node.state_file))) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM kv").fetchone()
        yield


def test_not_while_a_reader_uses_the_wal(room: Room) -> None:
    """Nothing else waits for it."""
    room.write(10)
    with reading(room):
        room.write(60)
        for _ in range(3):
            room.turn()
            room.bench.turn()
            assert not room.harness.node.holding
        assert (room.compaction.checkpoints, room.cuts) == (0, [])
    room.round()
    assert room.compaction.checkpoints == 1
    assert len(room.cuts) == 1


def test_not_if_a_reader_uses_the_wal_at_the_end(room: Room) -> None:
    room.write(60)
    room.turn()
    room.bench.turn()
    with reading(room):
        room.write(1)
        room.turn()
        room.flusher.turn()
        assert (room.compaction.checkpoints, room.cuts, room.harness.node.holding) == (0, [], False)
    room.round()
    assert room.compaction.checkpoints == 1


def test_compacted_entries_are_in_the_state_file_without_its_wal(room: Room) -> None:
    """The file alone must hold what the log no longer does."""
    room.write(60)
    room.round()
    harness = room.harness
    applied = harness.node.machine.applied
    harness.settle()
    (cut,) = room.cuts
    copy = harness.files.path(harness.node.state_file).read_bytes()
    harness.close()
    harness.files.remove(harness.node.state_file)
    harness.files.path(harness.node.state_file).write_bytes(copy)
    harness.open()
    assert harness.node.machine.applied == applied >= cut == harness.node.raft.replica.log.base_index


def test_no_compaction_while_the_state_is_being_replaced(room: Room) -> None:
    room.write(60)
    room.turn()
    room.bench.turn()
    room.turn()
    room.harness.node._installing = cast(Any, "a snapshot")
    room.flusher.turn()
    assert (room.compaction.checkpoints, room.cuts) == (0, [])
    room.round()
    assert room.bench.jobs == []


def test_a_state_that_took_the_place_of_another_is_made_durable_though_nothing_new_comes(room: Room) -> None:
    """Its log may be long."""
    room.write(60)
    room.round()
    before = room.compaction.checkpoints
    harness = room.harness
    path, harness.node.state_file = harness.files.path(harness.node.state_file), "state-60-other.db"
    path.rename(path.with_name(harness.node.state_file))
    for _ in range(2):
        harness.now += 10.1
        room.round()
    assert room.compaction.checkpoints == before + 1


def test_a_state_that_is_lost_keeps_no_space(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its file may be deleted to make room for another server's state."""
    closed: list[int] = []
    monkeypatch.setattr(room.harness.files, "close", lambda: closed.append(1))
    room.write(60)
    room.round()
    assert not closed
    room.harness.node.resync.lost = True
    room.turn()
    room.turn()
    assert len(closed) == 1


@pytest.mark.parametrize("error", [DiskFullError("no space"), BusyError("too many open files")])
def test_transient_error_is_logged_and_retried_with_backoff(room: Room, error: CoorddError) -> None:
    room.write(60)

    def fail(times: int) -> None:
        for _ in range(times):
            room.turn()
            jobs, room.bench.jobs = room.bench.jobs, []
            for _, _, failed in jobs:
                failed(error)

    fail(10)
    room.harness.now += 5.1
    fail(1)
    assert room.reports == [f"checkpoint failed: {error}"]
    room.harness.now += 5.1
    room.round()
    assert room.compaction.checkpoints == 1
    applied = room.harness.node.machine.applied
    assert room.reports[1:] == [f"checkpoints work again: the state is in its file up to index {applied}"]


@pytest.mark.parametrize("error", [StorageError("fsync failed"), ZeroDivisionError()])
def test_after_any_other_failure_nothing_is_tried_again(room: Room, error: Exception) -> None:
    """The kernel may have dropped what it could not write, and a second fsync would report success."""
    with pytest.raises(type(error)):
        room.compaction._failed(room.harness.node.state_file, error)


def test_a_state_that_makes_no_sense_is_given_up(make_node: MakeNode) -> None:
    harness = make_node(3)
    room = Room(harness)
    room.compaction._failed(harness.node.state_file, DamagedError("malformed"))
    assert not harness.node.has_state
    room.compaction._failed(harness.node.state_file, StorageError("no such file"))  # of a checkpoint that was under way
    assert room.reports == []


def test_a_file_that_was_replaced_meanwhile_matters_no_more(room: Room) -> None:
    room.compaction._failed("state-of-before.db", StorageError("no such file"))
    assert room.reports == []


def test_a_disk_that_fills_up_for_the_last_pass_is_waited_for(room: Room) -> None:
    room.write(60)
    room.turn()
    room.bench.turn()
    room.turn()
    [(_, _, failed)], room.flusher.jobs = room.flusher.jobs, []
    failed(DiskFullError("no space"))
    assert room.reports == ["checkpoint failed: no space"]
    assert not room.harness.node.holding
    room.harness.now += 5.1
    room.round()
    assert room.compaction.checkpoints == 1


def test_much_that_came_meanwhile_is_moved_beside_the_commits_too(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Though not without end."""
    monkeypatch.setattr(compaction, "_MUCH_ENTRIES", 6)
    monkeypatch.setattr(compaction, "_MUCH_BYTES", 10_000)
    synced: list[str] = []
    monkeypatch.setattr(room.harness.files, "sync_state", synced.append)
    room.write(60)
    for came, size, passes in [(10, 100, 1), (10, 100, 2), (1, 10_000, 3), (5, 100, 4), (1, 100, 4)]:
        room.turn()
        room.bench.turn()
        room.write(came, size)
        assert len(synced) == passes
    assert room.harness.node.holding
    room.flusher.turn()
    assert room.compaction.checkpoints == 1
    room.write(60)
    for _ in range(compaction._MAX_PASSES):
        room.turn()
        room.bench.turn()
        room.write(10)
    assert not room.harness.node.holding
    room.turn()
    assert room.harness.node.holding


def full_at_commit(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Something is applied, and there is no space to commit it."""
    monkeypatch.setattr(room.harness.node.machine, "commit", Mock(side_effect=DiskFullError("no space")))
    room.write(1)
    assert room.harness.node.disk_full


def test_committed_entries_are_moved_while_there_is_no_space_for_more(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then its place in the write-ahead log is used again. Without it the disk would stay full until somebody deletes something."""
    room.write(60)
    full_at_commit(room, monkeypatch)
    room.turn()
    assert room.harness.node.holding
    assert not room.harness.node.commit_state(room.harness.now), "nobody writes while the log is moved"
    shrunk: list[tuple[int, bool]] = []
    monkeypatch.setattr(compaction, "shrink_wal", lambda machine, kept, at_once: shrunk.append((kept, at_once)))
    room.flusher.turn()
    assert shrunk == [(0, True)], "its space is needed now"
    room.turn()
    assert not room.flusher.jobs, "nothing new is committed"
    monkeypatch.undo()
    room.harness.now += 10.0
    room.round()
    assert room.compaction.checkpoints == 1


def test_unneeded_log_is_compacted_while_there_is_no_space_for_the_state(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    room.snapshots = [10]
    room.write(60)
    room.round()
    room.harness.settle()
    [cut] = room.cuts
    assert cut == 10
    room.snapshots = []
    full_at_commit(room, monkeypatch)
    room.turn()
    assert room.cuts[1:] == [room.compaction._last_index - 5]


def test_retained_entries_are_not_compacted_for_another_state(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """One that went back may have less in its file."""
    room.snapshots = [10]
    room.write(60)
    room.round()
    room.harness.settle()
    room.snapshots = []
    full_at_commit(room, monkeypatch)
    room.harness.node.state_file = "another"
    room.turn()
    assert room.cuts == [10]


# --- the helper thread ------------------------------------------------------------------------------------------------


def test_the_helper_gives_results_and_errors_back_on_the_loop() -> None:
    import threading

    woken = threading.Event()
    helper = WorkerThread("test", woken.set)
    told: list[object] = []

    def wait() -> None:
        assert woken.wait(30.0)
        woken.clear()

    def work() -> str:
        return threading.current_thread().name

    jobs: list[Callable[[], object]] = [work, Mock(side_effect=StorageError("no"))]
    for job in jobs:
        helper.run(job, told.append, told.append)
        wait()
        assert len(told) == jobs.index(job)  # nothing is called outside `turn`
        helper.turn()
    assert str(told[0]).startswith("test")
    assert isinstance(told[1], StorageError)
    helper.close()
