"""The log writer thread: ordering, group commit, full disks and failures."""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordd.errors import DamagedError, InvariantError, StorageError
from coordd.storage.journal import COPY_BYTES
from coordd.storage.journaled_log import JournaledLog
from coordd.storage.latency import Latency
from coordd.storage.log_store import LogStore
from coordd.storage.writer import (
    BaseInstalled,
    ChainFound,
    CompactLog,
    Completion,
    DiskFull,
    FindChain,
    InstallBase,
    LogCompacted,
    LogRead,
    LogWriter,
    ReadLog,
    WriterFailed,
    WritesDone,
)
from coordd.types import Base, LogSlice, LogWrite, ServerId
from tests.support.storage.raft_log import NAME, append, contents, entry, filled, limit_growth
from tests.support.waiting import TIMEOUT_S, wait_for

PEER = ServerId("s2#" + "2" * 32)
LARGER_THAN_JOURNAL = 2 * COPY_BYTES


class GatedWriter:
    """A `LogWriter` whose thread `hold` can block at its next write."""

    def __init__(self, store: LogStore, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = store
        self.seen: list[Completion] = []
        self.entered = threading.Event()
        self._go = threading.Event()
        self._go.set()
        self.wakes = 0
        self.attempts = 0
        self.checkpoints = 0
        real = JournaledLog.write

        def write(log: JournaledLog, writes: list[LogWrite]) -> None:
            self.entered.set()
            self._go.wait(TIMEOUT_S)
            self.attempts += 1
            real(log, writes)

        real_checkpoint = store.checkpoint

        def checkpoint(mode: str = "RESTART") -> None:
            self.checkpoints += 1
            real_checkpoint(mode)

        monkeypatch.setattr(JournaledLog, "write", write)
        monkeypatch.setattr(store, "checkpoint", checkpoint)
        self.writer = LogWriter(store, self._wake, retry_seconds=0.01)

    def _wake(self) -> None:
        self.wakes += 1

    def hold(self, write: LogWrite) -> None:
        self._go.clear()
        self.entered.clear()
        self.writer.submit(write)
        assert self.entered.wait(TIMEOUT_S)

    def release(self) -> None:
        self._go.set()

    def close(self) -> bool:
        return self.writer.close(TIMEOUT_S)

    def completions(self) -> list[Completion]:
        """Return all completions so far."""
        self.seen += self.writer.completions()
        return self.seen

    def completed(self, kind: type) -> list[Completion]:
        """Wait for a completion of this type, and return all so far."""
        wait_for(lambda: any(isinstance(done, kind) for done in self.completions()), kind.__name__)
        return self.seen

    def written(self, sequence: int) -> list[Completion]:
        """Wait until this write is durable, and return all completions so far."""
        wait_for(lambda: last_sequence(self.completions()) == sequence, f"write {sequence}")
        return self.seen


@pytest.fixture
def gated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[GatedWriter]:
    writer = GatedWriter(filled(tmp_path / "data", 3), monkeypatch)
    yield writer
    writer.release()
    writer.close()


def last_sequence(seen: list[Completion]) -> int:
    return max((done.sequence for done in seen if isinstance(done, WritesDone)), default=0)


def waiting(gated: GatedWriter) -> bool:
    return gated.writer.pending_since is not None


def test_waiting_writes_form_one_group_commit(gated: GatedWriter) -> None:
    wait_for(lambda: gated.writer._store._journal is not None)
    gated.hold(append(4, 4, ["first"]))
    for index in range(5, 105):
        gated.writer.submit(append(index, index, [f"e{index}"]))
    assert waiting(gated)
    before = gated.writer.fdatasyncs
    gated.release()
    seen = gated.written(104)
    assert [done.sequence for done in seen if isinstance(done, WritesDone)] == [4, 104]
    assert gated.writer.batches == 2
    assert gated.writer.fdatasyncs == before + 2
    assert not waiting(gated)
    wait_for(lambda: gated.wakes == 2)  # The wake-up follows its completion.


def test_jobs_run_in_order(gated: GatedWriter) -> None:
    gated.hold(append(4, 4, ["e4"]))
    gated.writer.submit(ReadLog(PEER, 7, 4, 1000))
    gated.writer.submit(append(5, 5, ["e5"]))
    gated.writer.submit(CompactLog(Base(2)))
    gated.writer.submit(ReadLog(PEER, 8, 2, 1000))
    gated.writer.submit(InstallBase(Base(9, 3, 77)))
    gated.writer.submit(append(6, 10, ["e10"], term=3))
    gated.release()
    seen = gated.written(6)
    assert [type(done) for done in seen] == [
        WritesDone,
        LogRead,
        WritesDone,
        LogCompacted,
        LogRead,
        BaseInstalled,
        WritesDone,
    ]
    assert seen[1] == LogRead(PEER, 7, 1, LogSlice(4, [entry("e4")], ((4, 1),)))
    assert isinstance(seen[3], LogCompacted)
    assert (seen[3].base.index, seen[3].base.term) == (2, 1)
    assert seen[4] == LogRead(PEER, 8, 0, None)
    assert seen[5] == BaseInstalled(Base(9, 3, 77))


def test_pending_since_is_the_oldest_write(gated: GatedWriter) -> None:
    assert not waiting(gated)
    before = time.monotonic()
    gated.hold(append(4, 4, ["e4"]))
    between = time.monotonic()
    gated.writer.submit(append(5, 5, ["e5"]))
    pending = gated.writer.pending_since
    assert pending is not None
    assert before <= pending <= between


def test_compacted_prefix_is_deleted_in_the_background(gated: GatedWriter) -> None:
    gated.writer.submit(append(4, 4, ["x"] * 2000))
    gated.writer.submit(CompactLog(Base(1900)))
    gated.completed(LogCompacted)
    wait_for(lambda: not gated.store.upkeep_due)
    assert gated.close()
    again = LogStore.open(gated.store._directory, NAME)
    assert again.recover().tail.first == 1901
    assert not again.upkeep_due


def test_full_disk_blocks_only_writes(gated: GatedWriter) -> None:
    connection = gated.store._connection
    limit_growth(connection, 2)
    gated.writer.submit(append(4, 4, ["big"] * 50, size=LARGER_THAN_JOURNAL // 50))
    gated.writer.submit(append(5, 54, ["small"]))
    seen = gated.completed(DiskFull)
    assert "no space left" in str(seen[0].error if isinstance(seen[0], DiskFull) else "")
    gated.writer.submit(ReadLog(PEER, 1, 2, 10))
    seen = gated.completed(LogRead)
    assert seen[-1] == LogRead(PEER, 1, 1, LogSlice(2, [entry("e2"), entry("e3")], ((2, 1),)))
    gated.writer.submit(FindChain(2))  # A snapshot needs this, and may free the space.
    seen = gated.completed(ChainFound)
    assert last_sequence(seen) == 0
    assert waiting(gated)
    wait_for(lambda: gated.attempts > 3)
    assert gated.checkpoints > 1, "the writer tries to free space with checkpoints"
    connection.execute("PRAGMA max_page_count = 1000000")
    seen = gated.written(5)
    assert sum(isinstance(done, DiskFull) for done in seen) == 1
    assert gated.close()
    assert len(contents(reopened(gated))) == 54


def reopened(gated: GatedWriter) -> LogStore:
    store = LogStore.open(gated.store._directory, NAME)
    store.recover()
    return store


def test_close_drops_writes_that_do_not_fit(gated: GatedWriter) -> None:
    connection = gated.store._connection
    limit_growth(connection)
    gated.writer.submit(append(4, 2, ["big"] * 50, term=2, size=4000))  # A truncation bypasses the journal.
    gated.writer.submit(append(5, 52, ["never"], term=2))
    gated.completed(DiskFull)
    assert gated.close()
    store = reopened(gated)
    assert contents(store) == [entry("e1"), entry("e2"), entry("e3")]


def test_close_finishes_submitted_writes(gated: GatedWriter) -> None:
    for index in range(4, 204):
        gated.writer.submit(append(index, index, ["x"]))
    assert gated.close()
    assert reopened(gated).last == 203


@pytest.mark.parametrize("error", [StorageError("I/O"), DamagedError("rot")])
def test_storage_error_stops_the_thread(
    gated: GatedWriter, monkeypatch: pytest.MonkeyPatch, error: StorageError
) -> None:
    calls = []

    def fail(*_: object) -> None:
        calls.append(1)
        raise error

    monkeypatch.setattr(JournaledLog, "write", fail)
    gated.writer.submit(append(4, 4, ["e4"]))
    gated.writer.submit(ReadLog(PEER, 1, 1, 1))
    seen = gated.completed(WriterFailed)
    assert seen == [WriterFailed(error)]
    assert gated.close()
    assert gated.writer.completions() == []
    assert calls == [1], "a failed sync must not be tried again"


def test_internal_error_is_reported_and_stops_the_thread(gated: GatedWriter) -> None:
    gated.writer.submit(append(9, 99, ["gap"]))
    seen = gated.completed(WriterFailed)
    assert isinstance(seen[0], WriterFailed)
    assert isinstance(seen[0].error, InvariantError)


def test_cpu_wait_does_not_count_as_disk_latency(gated: GatedWriter, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the disk seems slow, the event loop hands writes to the thread, which costs a busy host more."""
    writer = gated.writer
    clock = SimpleNamespace(monotonic=time.monotonic, perf_counter=None)
    monkeypatch.setattr("coordd.storage.writer.time", clock)
    usual = []
    for number, seconds in enumerate([0.0002, *[0.01] * 5, 0.0003, *[0.01] * 30], 1):
        clock.perf_counter = iter((0.0, seconds)).__next__
        writer._write([append(number, number, ["x"])])
        usual.append(writer.usual_seconds)
    assert max(usual[:7]) < 0.002
    assert usual[6] < 0.0004
    assert usual[-1] > 0.005, "it is slow"


def test_latency_quantiles_are_estimated() -> None:
    latency = Latency()
    assert latency.quantile(0.99) == 0.0
    for number in range(1, 1001):
        latency.add(number / 1000)
    assert latency.quantile(0.99) == pytest.approx(0.995, abs=0.0011)
    assert latency.quantile(0.5) == pytest.approx(0.744, abs=0.0011)


# --- inline writes on the caller's thread ---


def idle(gated: GatedWriter) -> None:
    """Wait until the thread is idle."""

    def is_free() -> bool:
        with gated.writer._lock:  # Without the lock, the thread may be about to take a job.
            return not gated.writer._in_use

    wait_for(is_free)


def test_small_writes_are_durable_at_once_without_a_wakeup(gated: GatedWriter) -> None:
    idle(gated)
    before = gated.writer.fdatasyncs
    assert gated.writer.write_at_once([append(4, 4, ["e4"]), append(5, 5, ["e5"])])
    assert gated.writer.fdatasyncs > before
    assert [done.sequence for done in gated.writer.completions() if isinstance(done, WritesDone)] == [5]
    assert (gated.wakes, waiting(gated), gated.writer.batches) == (0, False, 1)


def test_inline_write_waits_for_earlier_submissions(gated: GatedWriter) -> None:
    gated.hold(append(4, 4, ["e4"]))
    assert not gated.writer.write_at_once([append(5, 5, ["e5"])])
    gated.release()
    gated.written(5)
    assert gated.close()
    assert contents(reopened(gated))[-2:] == [entry("e4"), entry("e5")]


def test_thread_runs_the_upkeep_after_inline_writes(gated: GatedWriter) -> None:
    gated.store._wal_limit = 1
    idle(gated)
    assert gated.writer.write_at_once([append(4, 4, ["e4"])])
    wait_for(lambda: gated.checkpoints > 0)
    gated.writer.submit(CompactLog(Base(2)))
    gated.completed(LogCompacted)


def test_writer_thread_takes_over_small_writes_on_a_full_disk(gated: GatedWriter) -> None:
    idle(gated)
    connection = gated.store._connection
    limit_growth(connection)
    assert not gated.writer.write_at_once([append(4, 4, ["big"] * 50, size=LARGER_THAN_JOURNAL // 50)])
    gated.completed(DiskFull)
    assert waiting(gated)
    connection.execute("PRAGMA max_page_count = 1000000")
    gated.written(4)
    assert not waiting(gated)


def test_failed_inline_write_stops_the_writer(gated: GatedWriter, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def fail(*_: object) -> None:
        calls.append(1)
        raise StorageError("I/O")

    idle(gated)
    monkeypatch.setattr(JournaledLog, "write", fail)
    monkeypatch.setattr(JournaledLog, "close", lambda _: calls.append(2))
    gated.writer.write_at_once([append(4, 4, ["e4"])])
    assert [type(done) for done in gated.writer.completions()] == [WriterFailed]
    assert not gated.writer.write_at_once([append(5, 5, ["e5"])])
    assert gated.close()
    assert calls == [1], "a failed sync must not be tried again, nor may the log be closed normally"
