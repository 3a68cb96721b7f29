"""Runs queries within a budget, so that none delays consensus.

A query is first attempted on the loop. If it exceeds its budget, it is run again as a task on a
read-only snapshot of the state, one slice per loop iteration. It sees one index, which is at least
the applied index at the time of the call.

- Slices are divided fairly among tokens and connections. A connection runs one query at a time.
- Queries with the same key share one run.
- A snapshot blocks checkpoints. So a run is aborted when the WAL has grown too much, and no run
  starts until a blocked checkpoint has had another attempt.
- Without a snapshot, as on a full disk or without file descriptors, the query runs on the loop.

The callers bound the number of waiting queries.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from coordd.errors import BusyError, RequestError, TimedOutError
from coordd.fair_queue import FairQueue, Owner
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.tasks import Budget, Task
from coordd.state.file.checkpoint import log_bytes
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import StateView
from coordd.storage.snapshot_store import SOURCE_WAL_LIMIT_BYTES

MAX_RUNS = 4
"""Open snapshots. Each takes a thread, two file descriptors and the memory of its result."""
MAX_S = 60.0
CHECKPOINT_S, CHECKPOINT_EVERY_S = 1.0, 5.0
"""How long, and how often, queries wait so that a blocked checkpoint can complete."""
MAX_CHECKPOINT_S = 10.0
"""The longest wait for a checkpoint that began during that pause."""
SERVER: Owner = ("server", b"")
"""The owner of the server's own queries."""


class State(Protocol):
    """The part of `Node` that the runner uses."""

    machine: StateView
    observed: ServerMetrics
    checkpoint_blocked: bool
    checkpoint_began_at: float

    @property
    def is_applying_long_entry(self) -> bool: ...

    def open_snapshot(self, now: float) -> StateView | None: ...

    def to_request_error(self, error: Exception) -> RequestError: ...


@dataclass(slots=True, eq=False)
class Job[T]:
    prepare: Callable[[], Callable[[StateView], T]]
    """Called when the snapshot is taken, and returns the work. The work may use only the state that
    it is given, and must have no side effects."""
    then: Callable[[T | RequestError], None]
    """Called exactly once, on the loop."""
    owner: Owner
    deadline: float
    key: Hashable = field(default_factory=object)


@dataclass(slots=True, eq=False)
class _Run:
    key: Hashable
    jobs: list[Job[Any]]
    snapshot: StateView
    task: Task[Any]
    wal_bytes: int


class QueryRunner:
    def __init__(self, state: State, budget: Budget, clock: Callable[[], float]) -> None:
        self._state = state
        self._budget = budget
        self._clock = clock
        self._queue: FairQueue[Job[Any] | _Run] = FairQueue()
        self._waiting: dict[Hashable, dict[Job[Any], None]] = {}
        """The jobs that have not started, by key."""
        self._runs: list[_Run] = []
        self._paused_at = float("-inf")
        """When the last run ended before a pause for a checkpoint."""
        self._draining = False

    def attempt[T](self, work: Callable[[StateView], T]) -> T:
        """Return the result of the work on the current state. Raises: OverBudgetError."""
        machine = self._state.machine
        return machine.meter.run(partial(work, machine), self._budget.query)

    def run[T](self, work: Callable[[StateView], T], owner: Owner, then: Callable[[T | RequestError], None]) -> None:
        """Call `then` with the result of the work, at once if the work fits the budget."""
        try:
            result: T | RequestError = self.attempt(work)
        except OverBudgetError:
            self.defer(Job(lambda: work, then, owner, self._clock() + MAX_S))
            return
        except Exception as error:
            result = self._state.to_request_error(error)
        then(result)

    def defer[T](self, job: Job[T]) -> None:
        applied = self._state.machine.applied
        for run in self._runs:
            if run.key == job.key and run.snapshot.applied == applied:
                run.jobs.append(job)
                return
        self._waiting.setdefault(job.key, {})[job] = None
        self._queue.push(job, job.owner)

    @property
    def has_jobs(self) -> bool:
        return bool(self._runs or self._waiting)

    def has(self, key: Hashable) -> bool:
        """Return whether a job with this key is pending, so that an attempt would be wasted."""
        return key in self._waiting or any(run.key == key for run in self._runs)

    @property
    def is_busy(self) -> bool:
        """Return whether `run_once` has work."""
        return bool(self._runs) or (bool(self._waiting) and not self._is_paused(self._clock()))

    def run_once(self) -> None:
        """Start a run, or give one a slice."""
        if not self.is_busy:
            return
        began = self._clock()
        item, owner = self._queue.pop()
        if isinstance(item, _Run) or not self._may_start(began):
            self._queue.push(item, owner, first=True)
            self._resume(item if isinstance(item, _Run) else self._runs[0])  # the oldest frees a slot soonest
        if isinstance(item, Job) and self._may_start(began):
            self._start(item, began)
        self._queue.charge(owner, self._clock() - began)

    def tick(self, now: float) -> None:
        """Fail the jobs whose deadline has passed, and the runs that keep too much of the WAL."""
        late = TimedOutError("deadline exceeded before the query was answered")
        for job in [job for jobs in self._waiting.values() for job in jobs if job.deadline <= now]:
            self._remove(job)
            job.then(late)
        for run in list(self._runs):
            overdue = [job for job in run.jobs if job.deadline <= now]
            run.jobs = [job for job in run.jobs if job.deadline > now]
            if not run.jobs or log_bytes(self._state.machine) - run.wal_bytes > SOURCE_WAL_LIMIT_BYTES:
                self._abort(run, BusyError("too much was written during this query: request less data"))
            for job in overdue:
                job.then(late)
        self._follow_checkpoints(now)

    def close(self) -> None:
        """Fail all jobs, because the state is about to be closed."""
        error = BusyError("this server's state is being replaced: try again")
        for run in list(self._runs):
            self._abort(run, error)
        for key in list(self._waiting):
            for job in self._take(key):
                job.then(error)

    def _follow_checkpoints(self, now: float) -> None:
        if not self._state.checkpoint_blocked:
            self._draining = False
        elif self._runs and now - self._paused_at >= CHECKPOINT_EVERY_S:
            self._draining = True
        if self._draining and not self._runs:
            self._draining, self._paused_at = False, now

    def _may_start(self, now: float) -> bool:
        return len(self._runs) < MAX_RUNS and not self._is_paused(now)

    def _is_paused(self, now: float) -> bool:
        if not self._state.checkpoint_blocked:
            return False
        is_attempted = self._state.checkpoint_began_at < self._paused_at + CHECKPOINT_S
        seconds = MAX_CHECKPOINT_S if is_attempted else CHECKPOINT_S
        return self._draining or now - self._paused_at < seconds

    def _start(self, job: Job[Any], now: float) -> None:
        state = self._state
        snapshot = state.open_snapshot(now)
        if snapshot is None and state.is_applying_long_entry:  # it is being committed
            self._queue.push(job, job.owner, first=True)
            return
        jobs = self._take(job.key)
        try:
            work = job.prepare()
        except Exception as error:
            if snapshot is not None:
                snapshot.close()
            _deliver(jobs, state.to_request_error(error))
            return
        if snapshot is None:
            _deliver(jobs, self._outcome(partial(work, state.machine)))
            return
        task = Task(partial(snapshot.meter.run, partial(work, snapshot), self._budget.slice), self._budget)
        self._runs.append(_Run(job.key, jobs, snapshot, task, log_bytes(state.machine)))
        self._queue.push(self._runs[-1], job.owner, first=True)
        self._state.observed.long_queries += 1

    def _resume(self, run: _Run) -> None:
        if run.task.resume():
            self._state.machine.learn_from(run.snapshot)
            self._end(run)
            _deliver(run.jobs, self._outcome(run.task.result))

    def _outcome[T](self, work: Callable[[], T]) -> T | RequestError:
        try:
            return work()
        except Exception as error:
            return self._state.to_request_error(error)

    def _abort(self, run: _Run, error: RequestError) -> None:
        run.task.cancel()
        self._end(run)
        _deliver(run.jobs, error)

    def _end(self, run: _Run) -> None:
        self._runs.remove(run)
        self._queue.discard(run)
        run.snapshot.close()

    def _take(self, key: Hashable) -> list[Job[Any]]:
        jobs = list(self._waiting[key])
        for job in jobs:
            self._remove(job)
        return jobs

    def _remove(self, job: Job[Any]) -> None:
        self._queue.discard(job)
        del self._waiting[job.key][job]
        if not self._waiting[job.key]:
            del self._waiting[job.key]


def _deliver[T](jobs: list[Job[T]], outcome: T | RequestError) -> None:
    for job in jobs:
        job.then(outcome)
