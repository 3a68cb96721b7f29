"""The log writer thread, which keeps disk waits off the event loop.

The loop submits jobs, and later collects completions:

    writer.submit(LogWrite(7, ...))   the loop continues
    writer.submit(LogWrite(8, ...))
                                      the thread stores both with one sync, and calls `wake`
    writer.completions()              -> [WritesDone(8, 0.002)]

Jobs run in FIFO order. Queued writes are batched (group commit).

If the disk is full, the failed batch is retried until it fits, and `Reading` jobs run meanwhile.
After any other error the thread reports one `WriterFailed` and exits, and so must the process (rule
8).
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TypeAlias

import msgspec

from coordd.errors import CoorddError, DiskFullError, InvariantError, invariant
from coordd.storage.journaled_log import JournaledLog
from coordd.storage.latency import Latency
from coordd.storage.log_store import LogStore
from coordd.types import Base, Index, LogSlice, LogWrite, ServerId, Term

_MAX_JOBS = 100_000
"""A longer queue indicates a bug, since the core limits uncommitted bytes."""
_MAX_GROUP_BYTES = 8 * 1024 * 1024
_MAX_GROUP_WRITES = 4096
RETRY_S = 0.2
"""Delay between retries on a full disk."""
_UPKEEP_S = 0.02
"""The time slice of a vacuum, for which writes have to wait."""
_SMOOTHING = 32
"""A slower write moves `usual_seconds` by 1/_SMOOTHING of the difference."""


class ReadLog(msgspec.Struct, frozen=True):
    """Read entries for a follower. `LogRead` answers."""

    peer: ServerId
    session: int
    first: Index
    max_bytes: int


class FindChain(msgspec.Struct, frozen=True):
    """Return the chained checksum at an index. `ChainFound` answers."""

    index: Index


class CompactLog(msgspec.Struct, frozen=True):
    """Compact the log: see `LogStore.set_base`. `LogCompacted` answers once the base is durable."""

    base: Base


class InstallBase(msgspec.Struct, frozen=True):
    """Restart the log after a received snapshot: see `LogStore.install`. The result is
    `BaseInstalled`."""

    base: Base


class WritesDone(msgspec.Struct, frozen=True):
    """All writes up to this sequence number are durable. `seconds` is how long the last group took."""

    sequence: int
    seconds: float


class LogRead(msgspec.Struct, frozen=True):
    """The answer to `ReadLog`, with the fields of `raft.events.EntriesRead`."""

    peer: ServerId
    session: int
    previous_term: Term
    slice: LogSlice | None


class ChainFound(msgspec.Struct, frozen=True):
    """The answer to `FindChain`. `chain` is None if the entry is compacted or never existed."""

    index: Index
    chain: int | None


class LogCompacted(msgspec.Struct, frozen=True):
    """The answer to `CompactLog`: the durable base, completed with term and chain."""

    base: Base


class BaseInstalled(msgspec.Struct, frozen=True):
    """The result of `InstallBase`: the log now durably starts after this base."""

    base: Base


class DiskFull(msgspec.Struct, frozen=True):
    """Writes are stalled until there is space. Reported once per stall; the next completed write
    ends the stall."""

    error: DiskFullError


class WriterFailed(msgspec.Struct, frozen=True):
    """The last completion. The thread has exited, and the process must exit too."""

    error: CoorddError


Reading: TypeAlias = ReadLog | FindChain
"""Jobs that need no space, and so still run while the disk is full. A snapshot waiting for its
chain may hold the space that a write needs."""
Job: TypeAlias = LogWrite | Reading | CompactLog | InstallBase
Completion: TypeAlias = WritesDone | LogRead | ChainFound | LogCompacted | BaseInstalled | DiskFull | WriterFailed


class LogWriter:
    """The writer thread. It owns the store from the beginning. Only one other thread may call the
    methods and read the attributes."""

    def __init__(
        self,
        store: LogStore,
        wake: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
        retry_seconds: float = RETRY_S,
    ) -> None:
        """Start the thread. It calls `wake` after each completion."""
        self._store = JournaledLog(store)
        self._wake = wake
        self._clock = clock
        self._retry_seconds = retry_seconds
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._jobs: deque[Job] = deque()
        self._submitted: deque[float] = deque()
        self._done: deque[Completion] = deque()
        self._closing = self._failed = False
        self._in_use = True
        """Whether a thread is using the store: the writer thread, or the caller of `write_at_once`."""
        self._upkeep_not_before = 0.0
        self.batches = 0
        """Number of group commits so far."""
        self.latency = Latency()
        """How long the last group commits took."""
        self.usual_seconds = 0.0
        """The typical latency of a group commit. It drops immediately but rises slowly, since a
        slow sample may have waited for a CPU."""
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._thread.start()

    @property
    def pending_since(self) -> float | None:
        """Return when the oldest write that is not yet durable was submitted, or None."""
        with self._lock:
            return self._submitted[0] if self._submitted else None

    @property
    def fdatasyncs(self) -> int:
        return self._store.fdatasyncs

    def submit(self, job: Job) -> None:
        """Queue a job without waiting. After `close` or `WriterFailed` the job is dropped."""
        with self._lock:
            if self._failed:
                return
            invariant(len(self._jobs) < _MAX_JOBS, "jobs pile up at the log writer", jobs=len(self._jobs))
            if isinstance(job, LogWrite):
                self._submitted.append(self._clock())
            self._jobs.append(job)
            self._changed.notify()

    def write_at_once(self, writes: list[LogWrite]) -> bool:
        """Write on the caller's thread, which saves two thread switches. `completions` reports the
        write, but `wake` is not called. If the writer thread is busy or the disk is full, submit
        the writes instead and return False."""
        with self._lock:
            free = not (self._in_use or self._jobs or self._closing)
            self._in_use |= free
        if free:
            try:
                self._done.append(self._write(writes))
                return True
            except DiskFullError:
                pass  # the writer thread will wait for space
            except Exception as error:
                self._fail(error)
                return True
            finally:
                with self._lock:
                    self._in_use = False
                    if self._closing or self._store.upkeep_due:
                        self._changed.notify()
        for write in writes:
            self.submit(write)
        return False

    def completions(self) -> list[Completion]:
        """Return what has finished since the last call, in order."""
        with self._lock:
            finished = list(self._done)
            self._done.clear()
        return finished

    def close(self, timeout: float = 5.0) -> bool:
        """Finish all submitted jobs, close the store and stop the thread. On a full disk the jobs
        are dropped. Return False if the thread does not exit in time."""
        with self._lock:
            self._closing = True
            self._changed.notify()
        self._thread.join(timeout)
        return not self._thread.is_alive()

    # --- On the thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while (group := self._next()) is not None:
                if group and not self._run_with_retry(group):
                    break
                self._upkeep()
            if not self._failed:
                self._store.close()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._failed = self._closing = True
        self._store.abandon()
        known = error if isinstance(error, CoorddError) else InvariantError(f"the log writer failed: {error!r}")
        if known is not error:
            known.__cause__ = error  # the exit code depends on it
        self._report(WriterFailed(known))

    def _report(self, completion: Completion, writes: int = 0) -> None:
        self._finish(completion, writes)
        self._wake()

    def _finish(self, completion: Completion, writes: int) -> None:
        with self._lock:
            for _ in range(writes):
                self._submitted.popleft()
            self._done.append(completion)

    def _next(self) -> list[Job] | None:
        """Return the next batch of writes, or one other job. An empty list means run maintenance;
        None means exit."""
        with self._lock:
            self._in_use = False
            while self._in_use or not self._jobs:
                if self._in_use:  # `write_at_once` is using it, and notifies if work is left
                    self._changed.wait()
                    continue
                if self._closing:
                    return None
                delay = self._upkeep_not_before - time.monotonic() if self._store.upkeep_due else None
                if delay is not None and delay <= 0:
                    self._in_use = True
                    return []
                self._changed.wait(delay)
            self._in_use = True
            group = [self._jobs.popleft()]
            size = _size(group[0])
            while isinstance(group[0], LogWrite) and self._jobs and isinstance(self._jobs[0], LogWrite):
                size += _size(self._jobs[0])
                if size > _MAX_GROUP_BYTES or len(group) == _MAX_GROUP_WRITES:
                    break
                group.append(self._jobs.popleft())
            return group

    def _run_with_retry(self, group: list[Job]) -> bool:
        """Run a batch of jobs, retrying while the disk is full. Return False if shutdown aborted
        it."""
        reported = False
        while True:
            try:
                self._do(group)
                return True
            except DiskFullError as error:
                if not reported:
                    self._report(DiskFull(error))
                reported = True
            if not self._serve_reads_until(time.monotonic() + self._retry_seconds):
                return False
            with suppress(DiskFullError):
                self._store.checkpoint()  # makes the space inside the WAL usable again

    def _serve_reads_until(self, deadline: float) -> bool:
        """Run only read jobs until `deadline`. They may overtake queued writes, which change
        nothing committed. Return False on shutdown."""
        while (remaining := deadline - time.monotonic()) > 0:
            with self._lock:
                if self._closing:
                    return False
                read = next((job for job in self._jobs if isinstance(job, Reading)), None)
                if read is None:
                    self._changed.wait(remaining)
                else:
                    self._jobs.remove(read)
            if read is not None:
                self._do([read])
        return True

    def _do(self, group: list[Job]) -> None:
        match group[0]:
            case LogWrite():
                self._report(self._write([job for job in group if isinstance(job, LogWrite)]), len(group))
            case ReadLog(peer, session, first, max_bytes):
                previous_term, entries = self._store.read(first, max_bytes) or (0, None)
                self._report(LogRead(peer, session, previous_term, entries))
            case FindChain(index):
                self._report(ChainFound(index, self._store.chain_at(index)))
            case CompactLog(base):
                self._report(LogCompacted(self._store.set_base(base)))
            case InstallBase(base):
                self._store.install(base)
                self._report(BaseInstalled(base))

    def _write(self, writes: list[LogWrite]) -> WritesDone:
        began = time.perf_counter()
        self._store.write(writes)
        seconds = time.perf_counter() - began
        self.batches += 1
        self.latency.add(seconds)
        self.usual_seconds = min(seconds, self.usual_seconds + (seconds - self.usual_seconds) / _SMOOTHING)
        return WritesDone(writes[-1].sequence, seconds)

    def _upkeep(self) -> None:
        if self._store.upkeep_due and time.monotonic() >= self._upkeep_not_before:
            try:
                self._store.upkeep(_new_slice)
            except DiskFullError:
                self._upkeep_not_before = time.monotonic() + self._retry_seconds


def _new_slice() -> Callable[[], bool]:
    end = time.monotonic() + _UPKEEP_S
    return lambda: time.monotonic() >= end


def _size(job: Job) -> int:
    return sum(map(len, job.slice.entries)) if isinstance(job, LogWrite) and job.slice else 0
