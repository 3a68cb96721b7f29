"""A server's background thread on virtual time.

A job runs production code on real files, all at once at its completion time. So at a power failure the current job
has not run yet, and `Disk` decides how far it gets.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from coordd.errors import CoorddError
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.disk_health import DiskHealth
from tests.correctness.sim.virtual.environment import Environment

Work = Callable[[], Any]


class VirtualWorker:
    """Replaces `WorkerThread` for one incarnation.

    `on_sync` is called after each job, since any job may have synced the state. After `wake`, the loop
    calls `run_once`.
    """

    def __init__(
        self,
        env: Environment,
        health: DiskHealth,
        rng: SeededRandom,
        on_sync: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        self._env = env
        self._health = health
        self._rng = rng
        self._on_sync = on_sync
        self._wake = wake
        self._done: deque[Callable[[], None]] = deque()
        self._queue: deque[tuple[Work, Callable[[Any], None], Callable[[Exception], None]]] = deque()
        self._ended = False

    def run(self, work: Work, then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        self._queue.append((work, then, failed))
        if len(self._queue) == 1:
            self._begin()

    def run_once(self) -> None:
        while self._done:
            self._done.popleft()()

    def end(self) -> Work | None:
        """Stop, because the process is gone, and return the job in progress."""
        self._ended = True
        return self._queue[0][0] if self._queue else None

    def _begin(self) -> None:
        now = self._env.schedule.now
        latency = self._env.tuning.write_latency * self._health.slowness * (1.0 + 4.0 * self._rng.random())
        done = max(now, self._health.stalled_until) + latency
        self._env.schedule.at(done, self._finish)
        self._health.busy(now, done)

    def _finish(self) -> None:
        if self._ended:
            return
        if self._health.stalled_until > self._env.schedule.now:
            self._env.schedule.at(self._health.stalled_until, self._finish)
            return
        work, then, failed = self._queue.popleft()
        try:
            with self._health.writing():
                result = work()
        except CoorddError as error:
            answer = partial(failed, error)
        else:
            answer = partial(then, result)
        self._on_sync()
        self._done.append(answer)
        self._wake()
        if self._queue:
            self._begin()
