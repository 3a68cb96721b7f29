"""Tests state checkpoints and log compaction, which must drop only entries that are durable in the state file."""

import random
import sqlite3
import threading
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
from coordd.server.maintenance.vacuum_schedule import PACE
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import RaftSettings
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.file import checkpoint
from coordd.storage.reserve import Reserve
from coordd.storage.writer import ChainFound, FindChain
from tests.support.server import harness as support
from tests.support.server.builders import put, sid
from tests.support.server.harness import MakeNode, NodeHarness, agreeing_response
from tests.support.waiting import TIMEOUT_S
from tests.unit.server.maintenance.compaction_harness import CompactionFixture

pytestmark = pytest.mark.slow


MIB = 1 << 20


class SlowTransfer:
    """A snapshot transfer to a follower that accepts one chunk every twenty seconds."""

    def __init__(self, fixture: CompactionFixture) -> None:
        self.fixture = fixture
        harness = fixture.harness
        self.chains: list[int] = []
        settings = RaftSettings(snapshot_chunk_bytes=512, snapshot_credits=1, snapshot_receivers=1)
        self.snapshots = Snapshots(
            replace(
                harness.deps,
                settings=replace(harness.settings, raft=settings),
                worker=cast(Any, fixture.worker),
                links=cast(Any, self),
                writer=cast(Any, self),
            ),
            state=lambda: (harness.node.state_file, harness.node.machine.applied),
            on_corrupt=lambda: None,
        )
        fixture.compaction._snapshots = lambda: self.snapshots.indexes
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
        harness = self.fixture.harness
        for _ in range(5):
            harness.now += 4.0
            self.snapshots.run_once(harness.now)
            self.fixture.worker.run_jobs()
            chains, self.chains = self.chains, []
            for index in chains:
                self.snapshots.builder.chain_found(ChainFound(index, harness.store.chain_at(index)))
        if self.announced is not None:
            self.stored += 512
            digest = self.announced.snapshot.digest
            self.snapshots.credited(SnapshotCredit(1, sid("s2"), harness.me, 1, digest, self.stored, 512), harness.now)


@pytest.fixture
def fixture(make_node: MakeNode) -> CompactionFixture:
    harness = make_node(lead=True)
    return CompactionFixture(harness)


def test_idle_state_needs_no_checkpoint(fixture: CompactionFixture) -> None:
    fixture.harness.now += 1000.0
    fixture.run_once()
    assert fixture.worker.jobs == []


def test_start_does_not_trigger_a_checkpoint(harness: NodeHarness) -> None:
    """The state file's name is set after `Compaction` is created. That must not count as a replaced state, whose
    checkpoint would delay the first writes."""
    CompactionFixture(harness).write(60)
    name, harness.node.state_file = harness.node.state_file, ""
    fixture = CompactionFixture(harness)
    harness.node.state_file = name
    fixture.run_once()
    assert fixture.worker.jobs == fixture.flusher.jobs == []


def test_checkpoint_is_due_by_time_or_entries(fixture: CompactionFixture) -> None:
    fixture.write(1)
    fixture.harness.now += 9.9
    fixture.round()
    assert fixture.compaction.checkpoints == 0
    fixture.harness.now += 0.2
    fixture.round()
    assert fixture.compaction.checkpoints == 1
    fixture.round()
    assert fixture.compaction.checkpoints == 1
    fixture.write(15)
    fixture.round()
    assert fixture.compaction.checkpoints == 1


def test_free_space_is_returned_in_steps_while_writes_continue(fixture: CompactionFixture) -> None:
    fixture.write(48, MIB // 4)
    fixture.idle(11)
    fixture.delete_all()
    fixture.idle(5)
    assert fixture.file_bytes() > 12 * MIB, "space that is soon needed again is kept"
    pages = []
    for number in range(80):
        fixture.write(1, number)
        fixture.idle(0.1)
        pages.append(fixture.node.machine._connection.execute("PRAGMA page_count").fetchone()[0])
    assert fixture.file_bytes() < MIB + MIB // 2
    assert max(before - after for before, after in pairwise(pages)) * 4096 < 5 * MIB, "a round has two steps"
    assert fixture.node.machine.verify()


@pytest.mark.parametrize("page_s", [0.001, 0.03])
def test_vacuum_is_sized_by_time_and_takes_a_bounded_share_of_the_loop(
    fixture: CompactionFixture, page_s: float
) -> None:
    harness, machine = fixture.harness, fixture.node.writable
    harness.commit(*(put(f"k{number}", bytes(MIB // 4)) for number in random.Random(1).sample(range(12), 12)))
    fixture.delete_all()
    fixture.idle(9)

    def spend(statement: str) -> None:
        harness.now += page_s * ("incremental_vacuum" in statement)

    machine.file.rows.connection.set_trace_callback(spend)
    pages, steps, began = machine.file_usage().reclaimable // 4096, [], harness.now
    while machine.file_usage().reclaimable:
        harness.now = min(harness.now + 0.1, fixture.compaction.next_at)
        before = harness.now
        fixture.run_once()
        steps.append(harness.now - before)
        fixture.worker.run_jobs()
        fixture.flusher.run_jobs()
    assert sum(steps) == pytest.approx(pages * page_s)
    assert max(steps) <= PACE.slice_s + page_s + 1e-6
    assert PACE.share / 2 < sum(steps) / (harness.now - began) <= PACE.share


def test_idle_server_returns_the_space_of_its_state_and_its_wal(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "_GIVEN_BACK_BYTES", 2 * MIB)
    fixture.compaction._wal_limit = MIB
    fixture.write(48, MIB // 4)
    fixture.idle(25)
    assert fixture.wal() <= MIB
    fixture.delete_all()
    fixture.idle(25)
    assert fixture.file_bytes() < MIB + MIB // 2
    checkpoints = fixture.compaction.checkpoints
    fixture.idle(25)
    assert fixture.compaction.checkpoints == checkpoints


def test_idle_vacuum_continues_if_the_wal_has_space_for_only_one_step(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a checkpoint lets the WAL be reused, and no write triggers one."""
    fixture.write(24, MIB // 4)
    fixture.idle(11)
    fixture.delete_all()
    fixture.idle(9)
    machine, used_wals = fixture.node.writable, set()
    release_pages = machine.release_pages

    def release_once(size: int, enough: Callable[[], bool]) -> None:
        if fixture.compaction.checkpoints in used_wals:
            raise DiskFullError("no space")
        used_wals.add(fixture.compaction.checkpoints)
        release_pages(size, enough)

    monkeypatch.setattr(machine, "release_pages", release_once)
    fixture.idle(30)
    assert fixture.file_bytes() < MIB + MIB // 2
    assert fixture.reports == []


def test_vacuum_waits_while_a_reader_blocks_checkpoints(fixture: CompactionFixture) -> None:
    fixture.write(48, MIB // 4)
    with closing(fixture.node.open_snapshot(fixture.harness.now)):
        fixture.delete_all()
        before = fixture.wal()
        fixture.idle(25)
        assert fixture.wal() <= before + 3 * MIB
    fixture.idle(15)
    assert fixture.file_bytes() < MIB + MIB // 2


def test_wal_is_checkpointed_between_long_entries(fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """The periodic check may always fall inside a long entry, so each completed batch must check the WAL's size too."""
    monkeypatch.setattr("coordd.state.rows._MAX_BUFFERED_BYTES", 1)
    harness, node = fixture.harness, fixture.node
    harness.budget.entry = harness.budget.slice = 100
    fixture.compaction._max_pending_growth = MIB
    node.propose([put("k", bytes([number]) * (MIB // 4)) for number in range(60)], harness.now)
    harness.persist()
    while node.machine.applied < node.committed:
        if (batch := harness.apply(1)) is not None:
            fixture.compaction.applied(batch.size)
        fixture.worker.run_jobs()
        fixture.flusher.run_jobs()
    assert harness.metrics.long_entries >= 60
    assert fixture.wal() < 8 * MIB


def test_one_checkpoint_at_a_time(fixture: CompactionFixture) -> None:
    fixture.write(60)
    for _ in range(3):
        fixture.run_once()
    assert len(fixture.worker.jobs) == 1


def test_loop_never_syncs_and_applying_pauses_during_the_final_pass(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An fsync may take longer than an election timeout if other servers write to the same disk."""
    node = fixture.node
    monkeypatch.setattr(node.machine, "checkpoint", None)
    fixture.write(60)
    fixture.run_once()
    fixture.write(1)
    applied = node.machine.applied
    fixture.worker.run_jobs()
    fixture.run_once()
    fixture.write(1)
    assert (node.committed, node.machine.applied, node.behind) == (applied + 1, applied, False)
    fixture.run_once()
    fixture.flusher.run_jobs()
    assert node.behind
    fixture.harness.settle()
    assert (node.machine.applied, fixture.compaction.checkpoints, fixture.compaction._last_index) == (
        applied + 1,
        1,
        applied,
    )


def test_applying_resumes_if_the_state_is_replaced_during_the_final_pass(fixture: CompactionFixture) -> None:
    fixture.write(60)
    fixture.run_once()
    fixture.worker.run_jobs()
    fixture.run_once()
    assert fixture.node.holding
    fixture.node.state_file = "another"
    fixture.flusher.run_jobs()
    assert (fixture.node.holding, fixture.compaction.checkpoints) == (False, 0)


def test_state_is_committed_once_a_second_under_load_and_at_once_when_idle(fixture: CompactionFixture) -> None:
    harness = fixture.harness
    harness.now += 1.0
    held = []
    for number in range(12):
        harness.now += 0.1
        harness.node.propose([put(f"k{number}")], harness.now)
        harness.persist()
        assert harness.apply() is not None
        fixture.run_once()
        held.append(len(harness.node.machine.held))
    assert held == [0, *range(1, 10), 0, 1], "the first entry is committed at once"
    harness.now += 0.1
    fixture.run_once()
    assert not harness.node.machine.held


def test_writeback_starts_before_much_data_is_dirty(harness: NodeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log's fsync would otherwise wait for seconds of dirty state pages, and a busy leader would be deposed."""
    fixture = CompactionFixture(harness)
    written: list[str] = []
    monkeypatch.setattr(harness.files, "start_writeback", written.append)
    for count, size, times in [(400, 100, 0), (100, 100, 1), (400, 100, 1), (90, 50_000, 2), (1, 100, 2)]:
        fixture.write(count, size)
        for _ in range(2):
            fixture.run_once()
            fixture.flusher.run_jobs()
        assert len(written) == times, (count, size)
    assert (set(written), len(fixture.worker.jobs)) == ({harness.node.state_file}, 1)


def test_long_log_is_compacted_and_keeps_trailing_entries(fixture: CompactionFixture) -> None:
    fixture.write(20)
    fixture.round()
    assert fixture.compactions == []
    fixture.write(10)
    fixture.round()
    assert fixture.compactions == [fixture.node.machine.applied - 5]
    fixture.harness.settle()
    assert fixture.node.raft.replica.log.base_index == fixture.compactions[0]
    fixture.round()
    assert len(fixture.compactions) == 1


def test_log_is_also_compacted_by_size(harness: NodeHarness) -> None:
    fixture = CompactionFixture(harness, compact_after_entries=10_000, compact_after_bytes=64 * 1024)
    fixture.write(200)
    fixture.round()
    assert fixture.compactions == []
    fixture.write(200)
    fixture.round()
    assert len(fixture.compactions) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_log_size_is_bounded_in_bytes(harness: NodeHarness, restarts: bool) -> None:
    """A few large entries among many small ones all fit into `trailing_entries`."""
    limits = {"compact_after_entries": 10_000, "trailing_entries": 5_000, "compact_after_bytes": 1 << 20}
    fixture, log, longest = CompactionFixture(harness, **limits), harness.node.raft.replica.log, []
    for _ in range(40):
        fixture.write(4, size=20_000)
        fixture.write(40, size=10)
        fixture.round()
        harness.settle()
        longest.append(log.memory_bytes)
        if restarts:
            fixture = CompactionFixture(harness, **limits)
            fixture.run_once()
    assert log.first == log.base_index + 1, "all of it is in memory"
    assert 300_000 < max(longest[20:]) <= 1 << 20
    assert min(longest[20:]) > 300_000, "some entries are kept for followers"


def test_full_disk_compacts_the_trailing_entries(fixture: CompactionFixture) -> None:
    """Each compaction is submitted once, or they would pile up on a disk without any space."""
    node = fixture.node
    fixture.write(10, size=1000)
    node.reserve.whole = False
    for _ in range(5):
        fixture.round()
    assert fixture.compactions == [node.machine.applied]
    fixture.harness.settle()
    fixture.write(1)
    for _ in range(5):
        fixture.round()
    assert fixture.compactions[1:] == [node.machine.applied]
    assert not node.holding


def test_full_disk_shrinks_the_state_periodically(fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    node, shrunk = fixture.node, []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path, new_slice: shrunk.append((path.name, node.holding)))
    fixture.write(10)
    for _ in range(5):
        fixture.round()
    assert not shrunk, "there is space"
    node.reserve.whole = False
    for _ in range(10):
        fixture.round()
        fixture.harness.settle()
    assert shrunk == [(node.state_file, True)]
    fixture.harness.now += 6.0
    for _ in range(3):
        fixture.round()
    assert len(shrunk) == 2


def test_state_file_without_space_to_grow_is_shrunk_until_it_fits(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a full disk would stay full after everything was deleted."""
    node, calls, results = fixture.node, [], [0, 0, 5000, 0]
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path, new_slice: calls.append("shrink"))

    def drop_end(path: object, minimum: int, new_slice: object) -> int:
        assert node.holding
        calls.append(minimum)
        return results.pop(0)

    monkeypatch.setattr(compaction.vacuum, "drop_end", drop_end)
    fixture.write(10)
    node.reserve.whole = False
    with monkeypatch.context() as full:
        full.setattr(node.reserve, "has_free", lambda size: False)
        full.setattr(node.reserve, "give_up", lambda: False)
        for _ in range(10):
            fixture.round()
        assert calls == [0, 0, 0], "repeated without delay while it frees space"
        fixture.harness.now += 6.0
        fixture.round()
        assert calls == [0, 0, 0, 5000]
    for _ in range(5):
        fixture.round()
        fixture.harness.settle()
    assert calls[4:] == ["shrink"]
    assert not node.holding


def test_state_is_also_shrunk_while_compaction_waits_for_space(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrunk: list[str] = []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path, new_slice: shrunk.append(path.name))
    fixture.write(10)
    fixture.node.reserve.whole = False
    for _ in range(5):
        fixture.round()
    assert len(fixture.compactions) == 1
    assert fixture.node.raft.replica.log.base_index < fixture.compactions[0], "the compaction is still pending"
    assert shrunk == [fixture.node.state_file]


def test_state_with_an_open_transaction_is_not_shrunk(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its file is locked, so the attempt would crash the server."""
    shrunk: list[str] = []
    monkeypatch.setattr(compaction.vacuum, "shrink", lambda path, new_slice: shrunk.append(path.name))
    fixture.write(10)
    node = fixture.node
    node.propose([put(f"k{number}", b"v") for number in range(10)], fixture.harness.now)
    fixture.harness.persist()
    fixture.harness.apply(100)
    assert node.machine.held
    with monkeypatch.context() as full:
        full.setattr(type(node.machine), "commit", Mock(side_effect=DiskFullError("no space left")))
        for _ in range(10):
            fixture.round()
            fixture.harness.now += 1.0
        assert node.machine.held
        assert not shrunk
    fixture.harness.settle()
    node.reserve.whole = False
    for _ in range(5):
        fixture.round()
        fixture.harness.settle()
    assert shrunk


def test_checkpoint_happens_before_the_wal_outgrows_the_reserve(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file's growth must fit into the reserve."""
    monkeypatch.setattr(compaction, "_MIN_PENDING_GROWTH", 1000)
    harness = make_node(lead=True)
    for size, checkpoints in ((10_000_000, 0), (100_000, 1)):
        harness.node.reserve = Reserve(harness.directory, size)
        harness.node.reserve.renew(harness.now)
        fixture = CompactionFixture(harness, compact_after_entries=10_000)
        fixture.write(15, size=4000)
        fixture.round()
        assert fixture.compaction.checkpoints == checkpoints


def test_checkpoint_without_space_is_skipped_and_the_log_is_compacted_first(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint would use the remaining space, and then nothing could be freed."""
    fixture.write(60)
    fixture.round()
    before = fixture.node.machine.applied
    fixture.write(60, size=5000)
    reserve = fixture.node.reserve = Reserve(fixture.harness.directory, 1000)  # already released
    monkeypatch.setattr(reserve, "has_free", lambda size: size < 100_000)
    for _ in range(3):
        fixture.round()
        fixture.harness.settle()
    assert fixture.compaction.checkpoints == 1
    assert fixture.compactions[-1] == before
    assert [report.partition(":")[0] for report in fixture.reports] == ["checkpoint failed"]
    monkeypatch.undo()
    fixture.round()
    assert fixture.compaction.checkpoints == 2


def test_rule_83_log_is_kept_after_a_snapshot_and_compacted_below_it(fixture: CompactionFixture) -> None:
    fixture.snapshots = [50, 40]
    for _ in range(3):
        fixture.write(30)
        fixture.round()
        fixture.harness.settle()
    assert fixture.compactions == [fixture.compactions[0], 40]
    assert fixture.compactions[0] < 40
    fixture.snapshots = []
    fixture.write(30)
    fixture.round()
    assert fixture.compactions[2:] == [fixture.node.machine.applied - 5]


def test_retained_entries_are_compacted_when_no_longer_needed(fixture: CompactionFixture) -> None:
    """The compaction must not wait for new entries, because the retained entries may be what fills the disk."""
    fixture.snapshots = [fixture.node.machine.applied]
    for _ in range(3):
        fixture.write(30)
        fixture.round()
        fixture.harness.settle()
    before = list(fixture.compactions)
    fixture.round()
    assert fixture.compactions == before
    fixture.snapshots = []
    for _ in range(3):
        fixture.run_once()
        assert not fixture.worker.jobs, "a second connection must not checkpoint an empty WAL during writes"
        assert fixture.node.holding == bool(fixture.flusher.jobs)
        fixture.flusher.run_jobs()
        fixture.harness.settle()
    assert fixture.compactions == [*before, fixture.node.machine.applied - 5]


def test_rule_83_log_is_kept_for_a_lagging_follower_while_it_responds(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = make_node(3, lead=True)
    fixture = CompactionFixture(harness)
    slow, silent = harness.peers[1], False

    def respond(message: RaftMessage) -> RaftMessage | None:
        responds = message.receiver != slow or (isinstance(message, Heartbeat) and not silent)
        return agreeing_response(message) if responds else None

    monkeypatch.setattr(support, "agreeing_response", respond)
    replicated = harness.last_index
    for _ in range(3):
        fixture.write(30)
        harness.advance(0.2)
        fixture.round()
        harness.settle()
    assert set(fixture.compactions) <= {replicated}
    silent = True
    harness.advance(5.0)
    fixture.write(30)
    fixture.round()
    assert fixture.compactions[-1] == harness.node.machine.applied - 5


def test_rule_82_slow_transfer_retains_no_more_log_than_the_states_size(harness: NodeHarness) -> None:
    """The transfer continues, although the follower will need a newer snapshot afterwards."""
    fixture = CompactionFixture(harness, compact_after_bytes=64 * 1024)
    sent = SlowTransfer(fixture)
    log, longest = harness.node.raft.replica.log, 0
    for _ in range(60):
        fixture.write(30, size=1000)
        sent.trickle()
        fixture.round()
        harness.settle()
        longest = max(longest, log.last - log.base_index)
    state = harness.files.path(harness.node.state_file).stat().st_size
    assert sent.snapshots.take_outcomes() == []
    assert sent.snapshots.indexes[0] < log.base_index
    assert 100 < longest < state / 1000 + 100 < 1_400


@contextmanager
def reading(fixture: CompactionFixture) -> Iterator[None]:
    """Keep a read transaction open on the WAL."""
    with closing(sqlite3.connect(fixture.harness.files.path(fixture.node.state_file))) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM kv").fetchone()
        yield


def test_checkpoint_is_postponed_while_a_reader_uses_the_wal(fixture: CompactionFixture) -> None:
    fixture.write(10)
    with reading(fixture):
        fixture.write(60)
        for _ in range(3):
            fixture.run_once()
            fixture.worker.run_jobs()
            assert not fixture.node.holding
        assert (fixture.compaction.checkpoints, fixture.compactions) == (0, [])
    fixture.round()
    assert fixture.compaction.checkpoints == 1
    assert len(fixture.compactions) == 1


def test_checkpoint_is_postponed_if_a_reader_arrives_before_the_final_pass(fixture: CompactionFixture) -> None:
    fixture.write(60)
    fixture.run_once()
    fixture.worker.run_jobs()
    with reading(fixture):
        fixture.write(1)
        fixture.run_once()
        fixture.flusher.run_jobs()
        assert (fixture.compaction.checkpoints, fixture.compactions, fixture.node.holding) == (0, [], False)
    fixture.round()
    assert fixture.compaction.checkpoints == 1


def test_compacted_entries_are_in_the_state_file_without_its_wal(fixture: CompactionFixture) -> None:
    fixture.write(60)
    fixture.round()
    harness = fixture.harness
    applied = harness.node.machine.applied
    harness.settle()
    (cut,) = fixture.compactions
    copy = harness.files.path(harness.node.state_file).read_bytes()
    harness.close()
    harness.files.remove(harness.node.state_file)
    harness.files.path(harness.node.state_file).write_bytes(copy)
    harness.open()
    assert harness.node.machine.applied == applied >= cut == harness.node.raft.replica.log.base_index


def test_no_compaction_while_the_state_is_being_replaced(fixture: CompactionFixture) -> None:
    fixture.write(60)
    fixture.run_once()
    fixture.worker.run_jobs()
    fixture.run_once()
    fixture.node._installing = cast(Any, "a snapshot")
    fixture.flusher.run_jobs()
    assert (fixture.compaction.checkpoints, fixture.compactions) == (0, [])
    fixture.round()
    assert fixture.worker.jobs == []


def test_replaced_state_is_checkpointed_without_new_entries(fixture: CompactionFixture) -> None:
    """A newly installed state may come with a long WAL."""
    fixture.write(60)
    fixture.round()
    before = fixture.compaction.checkpoints
    harness = fixture.harness
    path, harness.node.state_file = harness.files.path(harness.node.state_file), "state-60-other.db"
    path.rename(path.with_name(harness.node.state_file))
    for _ in range(2):
        harness.now += 10.1
        fixture.round()
    assert fixture.compaction.checkpoints == before + 1


def test_lost_state_is_closed(fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lost state's file may have to be deleted to make space for a snapshot."""
    closed: list[int] = []
    monkeypatch.setattr(fixture.harness.files, "close", lambda: closed.append(1))
    fixture.write(60)
    fixture.round()
    assert not closed
    fixture.node.resync.lost = True
    fixture.run_once()
    fixture.run_once()
    assert len(closed) == 1


@pytest.mark.parametrize("error", [DiskFullError("no space"), BusyError("too many open files")])
def test_transient_error_is_logged_and_retried_with_backoff(fixture: CompactionFixture, error: CoorddError) -> None:
    fixture.write(60)

    def fail(times: int) -> None:
        for _ in range(times):
            fixture.run_once()
            jobs, fixture.worker.jobs = fixture.worker.jobs, []
            for _, _, failed in jobs:
                failed(error)

    fail(10)
    fixture.harness.now += 5.1
    fail(1)
    assert fixture.reports == [f"checkpoint failed: {error}"]
    fixture.harness.now += 5.1
    fixture.round()
    assert fixture.compaction.checkpoints == 1
    applied = fixture.node.machine.applied
    assert fixture.reports[1:] == [f"checkpoints work again: the state is in its file up to index {applied}"]


@pytest.mark.parametrize("error", [StorageError("fsync failed"), ZeroDivisionError()])
def test_other_checkpoint_errors_are_fatal(fixture: CompactionFixture, error: Exception) -> None:
    """The kernel may have dropped the pages that it could not write, and a second fsync would report success."""
    with pytest.raises(type(error)):
        fixture.compaction._failed(fixture.node.state_file, error)


def test_damaged_state_is_discarded(make_node: MakeNode) -> None:
    harness = make_node(3)
    fixture = CompactionFixture(harness)
    fixture.compaction._failed(harness.node.state_file, DamagedError("malformed"))
    assert not harness.node.has_state
    fixture.compaction._failed(
        harness.node.state_file, StorageError("no such file")
    )  # from a checkpoint that was still running
    assert fixture.reports == []


def test_error_of_a_replaced_file_is_ignored(fixture: CompactionFixture) -> None:
    fixture.compaction._failed("state-of-before.db", StorageError("no such file"))
    assert fixture.reports == []


def test_full_disk_in_the_final_pass_is_retried(fixture: CompactionFixture) -> None:
    fixture.write(60)
    fixture.run_once()
    fixture.worker.run_jobs()
    fixture.run_once()
    [(_, _, failed)], fixture.flusher.jobs = fixture.flusher.jobs, []
    failed(DiskFullError("no space"))
    assert fixture.reports == ["checkpoint failed: no space"]
    assert not fixture.node.holding
    fixture.harness.now += 5.1
    fixture.round()
    assert fixture.compaction.checkpoints == 1


def test_checkpoint_repeats_a_bounded_number_of_concurrent_passes(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "_MUCH_ENTRIES", 6)
    monkeypatch.setattr(compaction, "_MUCH_BYTES", 10_000)
    synced: list[str] = []
    monkeypatch.setattr(fixture.harness.files, "sync_state", synced.append)
    fixture.write(60)
    for count, size, passes in [(10, 100, 1), (10, 100, 2), (1, 10_000, 3), (5, 100, 4), (1, 100, 4)]:
        fixture.run_once()
        fixture.worker.run_jobs()
        fixture.write(count, size)
        assert len(synced) == passes
    assert fixture.node.holding
    fixture.flusher.run_jobs()
    assert fixture.compaction.checkpoints == 1
    fixture.write(60)
    for _ in range(compaction._MAX_PASSES):
        fixture.run_once()
        fixture.worker.run_jobs()
        fixture.write(10)
    assert not fixture.node.holding
    fixture.run_once()
    assert fixture.node.holding


def full_at_commit(fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply an entry that can't be committed for lack of space."""
    monkeypatch.setattr(fixture.node.machine, "commit", Mock(side_effect=DiskFullError("no space")))
    fixture.write(1)
    assert fixture.node.disk_full


def test_wal_is_checkpointed_while_there_is_no_space_to_commit(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A checkpoint lets the WAL reuse its space. Without one, the disk would stay full until something is deleted."""
    fixture.write(60)
    full_at_commit(fixture, monkeypatch)
    fixture.run_once()
    assert fixture.node.holding
    assert not fixture.node.commit_state(fixture.harness.now), "writes pause during the checkpoint"
    shrunk: list[tuple[int, bool]] = []
    monkeypatch.setattr(compaction, "shrink_wal", lambda machine, kept, at_once: shrunk.append((kept, at_once)))
    fixture.flusher.run_jobs()
    assert shrunk == [(0, True)], "its space is needed now"
    fixture.run_once()
    assert not fixture.flusher.jobs, "nothing new is committed"
    monkeypatch.undo()
    fixture.harness.now += 10.0
    fixture.round()
    assert fixture.compaction.checkpoints == 1


def test_unneeded_log_is_compacted_while_there_is_no_space_for_the_state(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    fixture.snapshots = [10]
    fixture.write(60)
    fixture.round()
    fixture.harness.settle()
    [cut] = fixture.compactions
    assert cut == 10
    fixture.snapshots = []
    full_at_commit(fixture, monkeypatch)
    fixture.run_once()
    assert fixture.compactions[1:] == [fixture.compaction._last_index - 5]


def test_retained_entries_are_not_compacted_for_another_state(
    fixture: CompactionFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint that allowed a compaction belongs to the replaced state file. The new file may hold fewer
    entries."""
    fixture.snapshots = [10]
    fixture.write(60)
    fixture.round()
    fixture.harness.settle()
    fixture.snapshots = []
    full_at_commit(fixture, monkeypatch)
    fixture.node.state_file = "another"
    fixture.run_once()
    assert fixture.compactions == [10]


# --- the worker thread ---


def test_worker_delivers_results_and_errors_on_the_loop() -> None:

    woken = threading.Event()
    worker = WorkerThread("test", woken.set)
    results: list[object] = []

    def wait() -> None:
        assert woken.wait(TIMEOUT_S)
        woken.clear()

    def work() -> str:
        return threading.current_thread().name

    jobs: list[Callable[[], object]] = [work, Mock(side_effect=StorageError("no"))]
    for job in jobs:
        worker.run(job, results.append, results.append)
        wait()
        assert len(results) == jobs.index(job)  # nothing is called outside `turn`
        worker.run_once()
    assert str(results[0]).startswith("test")
    assert isinstance(results[1], StorageError)
    worker.close()
