"""A server's log writer on virtual time, with the production log store on real SQLite files.

Jobs run in order, each all at once at its completion time. So at a power failure the current job has not run yet,
and `Disk` decides whether it is lost, written without acknowledgement, or torn. An inline write takes no time, so
one that a fault is waiting for goes to the thread.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from coordd.errors import DiskFullError, StorageError
from coordd.storage.journaled_log import JournaledLog
from coordd.storage.log_store import LogStore
from coordd.storage.writer import (
    RETRY_S,
    BaseInstalled,
    ChainFound,
    CompactLog,
    Completion,
    DiskFull,
    FindChain,
    InstallBase,
    Job,
    LogCompacted,
    LogRead,
    Reading,
    ReadLog,
    WriterFailed,
    WritesDone,
)
from coordd.types import LogWrite, ServerId
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.disk_health import DiskHealth
from tests.correctness.sim.virtual.environment import Environment


class VirtualWriter:
    """Replaces `LogWriter` for one incarnation. `on_done` is called with each completion, except an inline write's."""

    def __init__(
        self,
        env: Environment,
        store: LogStore,
        health: DiskHealth,
        rng: SeededRandom,
        clock: Callable[[], float],
        on_done: Callable[[Completion], None],
    ) -> None:
        self._env = env
        self.store = store
        self.log = JournaledLog(store, env.tuning.wal_limit >> 3)
        self.server: ServerId = store.identity.server
        self._health = health
        self._rng = rng
        self._clock = clock
        self._on_done = on_done
        self._queue: deque[tuple[Job, float]] = deque()
        self._busy = 0
        """The number of jobs at the head of the queue that are in progress."""
        self._ended = False
        self._waits_for_space = False
        self._done: list[Completion] = []
        self.usual_seconds = 0.0
        """The latency that was drawn last, so that inline and queued writes alternate."""

    @property
    def pending_since(self) -> float | None:
        """Return the time, on the server's clock, at which the oldest pending write was submitted."""
        return next((since for job, since in self._queue if isinstance(job, LogWrite)), None)

    def submit(self, job: Job) -> None:
        if self._waits_for_space and isinstance(job, Reading):
            self._env.schedule.after(self._env.tuning.write_latency, self._read, job)
            return
        self._queue.append((job, self._clock()))
        if not self._busy and not self._ended:
            self._begin()

    def write_at_once(self, writes: list[LogWrite]) -> bool:
        health = self._health
        if not (self._queue or self._ended or health.on_next_write or health.stalled_until > self._env.schedule.now):
            try:
                self._done.append(self._perform_with_upkeep([*writes]))
                self._env.counts["inline writes"] += 1
                self._draw_latency()
                return True
            except DiskFullError:
                pass
            except StorageError as error:
                self._fail(error)
                return True
        for write in writes:
            self.submit(write)
        return False

    def completions(self) -> list[Completion]:
        done, self._done = self._done, []
        return done

    def space_changed(self) -> None:
        self._health.limit(self.store._connection)

    def end(self) -> list[Job]:
        """Stop, because the process is gone, and return the jobs in progress."""
        self._ended = True
        return [job for job, _ in list(self._queue)[: self._busy]]

    def _begin(self) -> None:
        """Start the next job. Consecutive queued writes form one group commit."""
        self._busy = 1
        if isinstance(self._queue[0][0], LogWrite):
            self._busy = next((n for n, (job, _) in enumerate(self._queue) if not isinstance(job, LogWrite)), 0)
            self._busy = self._busy or len(self._queue)
        now, health = self._env.schedule.now, self._health
        done = max(now, health.stalled_until) + self._draw_latency()
        self._env.schedule.at(done, self._finish)
        health.busy(now, done)

    def _draw_latency(self) -> float:
        mean = self._env.tuning.write_latency * self._health.slowness
        self.usual_seconds = mean * (0.25 + self._rng.expovariate(1.3))
        return self.usual_seconds

    def _report(self, completion: Completion) -> None:
        self._done.append(completion)
        self._on_done(completion)

    def _perform_with_upkeep(self, group: list[Job]) -> Completion:
        with self._health.writing():
            completion = self.perform(group)
            if self.log.upkeep_due:
                with suppress(DiskFullError):
                    self.log.upkeep()
        return completion

    def _finish(self) -> None:
        if self._ended:
            return
        if self._health.stalled_until > self._env.schedule.now:
            self._env.schedule.at(self._health.stalled_until, self._finish)
            return
        group = [job for job, _ in islice(self._queue, self._busy)]
        try:
            completion = self._perform_with_upkeep(group)
        except DiskFullError as error:
            self._wait_for_space(error)
        except StorageError as error:
            self._fail(error)
        else:
            self._waits_for_space = False
            for _ in group:
                self._queue.popleft()
            self._busy = 0
            if self._queue:
                self._begin()
            self._report(completion)

    def _wait_for_space(self, error: DiskFullError) -> None:
        """Keep the group at the head of the queue and retry it, while reads continue, as the real writer does."""
        if not self._waits_for_space:
            self._waits_for_space = True
            self._report(DiskFull(error))
            waiting = list(islice(self._queue, self._busy, None))
            for job, since in waiting:
                if isinstance(job, Reading):
                    self._queue.remove((job, since))
                    self.submit(job)
        self._env.schedule.after(RETRY_S, self._retry)

    def _retry(self) -> None:
        if self._ended:
            return
        try:
            with suppress(DiskFullError), self._health.writing():
                self.log.checkpoint()
        except StorageError as error:
            self._fail(error)
        else:
            self._finish()

    def _read(self, job: Reading) -> None:
        if not self._ended:
            try:
                self._report(self.perform([job]))
            except StorageError as error:
                self._fail(error)

    def _fail(self, error: StorageError) -> None:
        """Report a fatal error. The next start reveals how far the current job got."""
        current = self._queue[0][0] if self._queue else None
        if isinstance(current, InstallBase | CompactLog):
            self._env.invariants.base_interrupted(self.server, current.base)
        self._ended, self._busy = True, 0
        self.log.abandon()
        self._report(WriterFailed(error))

    def perform(self, group: list[Job]) -> Completion:
        """Run jobs on the real files, and report them to the checker."""
        log, checker, counts = self.log, self._env.invariants, self._env.counts
        match group[0]:
            case LogWrite():
                writes = [job for job in group if isinstance(job, LogWrite)]
                replaces = any(
                    write.slice and write.slice.entries and write.slice.first <= self.store.last for write in writes
                )
                log.write(writes)
                counts["disk writes"] += 1
                for write in writes:
                    checker.durable(self.server, write)
                if replaces and self._health.on_replacement is not None:
                    self._health.on_replacement()
                return WritesDone(writes[-1].sequence, 0.0)
            case ReadLog(peer, session, first, max_bytes):
                previous_term, entries = log.read(first, max_bytes) or (0, None)
                counts["disk reads"] += 1
                return LogRead(peer, session, previous_term, entries)
            case FindChain(index):
                return ChainFound(index, log.chain_at(index))
            case CompactLog(base):
                done = log.set_base(base)
                checker.compacted(self.server, done)
                counts["compactions"] += 1
                return LogCompacted(done)
            case InstallBase(base):
                log.install(base)
                checker.installed(self.server, base)
                counts["snapshots installed"] += 1
                return BaseInstalled(base)
