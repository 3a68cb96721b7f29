"""The programs of docs/locks.md and docs/recipes.md, and what the manual says about each.

Several applications run the same program, with a token for only its `name`. After the faults, a new
client runs `probe`, which must return.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter, deque
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any

from coordd.access.authorizer import ALLOW_ALL
from coordd.client import (
    AsyncBarrier,
    AsyncClient,
    AsyncElection,
    AsyncHttpClient,
    AsyncLock,
    AsyncPeriodicJob,
    AsyncRateLimit,
    AsyncShards,
    AsyncWorkQueue,
    Lock,
    run_as_leader,
    run_every,
)
from coordd.client.recipes import runs
from coordd.errors import CoorddError, DeniedError, NoJobError, TimedOutError
from coordd.messages.query import KvGet, ListLocks
from tests.correctness.sim.agents.holders.apps import THREADS, App
from tests.correctness.sim.agents.holders.beliefs import Belief, Beliefs, passes_check

TTL_S = 5.0


class Program:
    name: str
    apps = 3
    heading = ""
    """The heading of the threaded version in recipes.md, if `on_print` can follow that version."""

    def __init__(self, beliefs: Beliefs) -> None:
        self.beliefs = beliefs

    async def run(self, app: App) -> None:
        await app.repeat(partial(self._run_recipe if app.kind == THREADS else self.call, app))

    async def _run_recipe(self, app: App) -> None:
        try:
            await app.run_recipe(self.heading, partial(self.on_print, app), self.edit)
        finally:
            self.beliefs.remove(app)

    def edit(self, source: str) -> str:
        return source

    async def call(self, app: App) -> None:
        raise NotImplementedError

    def on_print(self, app: App, names: dict[str, Any], *words: Any) -> None:
        raise NotImplementedError

    async def probe(self, client: AsyncClient) -> None:
        async with client.lock(self.name):
            pass


class Locks(Program):
    """Exclusive locks, alone or several at once."""

    name = "nightly"
    _NAMES = ("nightly/a", "nightly/b")

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        names, wait = app.rng.sample(self._NAMES, 2), app.draw_wait()
        several = app.rng.happens(0.3)
        async with (
            app.client.locks(names, ttl=TTL_S, wait=wait)
            if several
            else app.client.lock(names[0], ttl=TTL_S, wait=wait)
        ) as lock:
            with self.beliefs.holding(app, lock):
                await app.work()

    async def probe(self, client: AsyncClient) -> None:
        async with client.locks(self._NAMES):
            pass


class SharedSession(Program):
    """Each application keeps a lock of its own, even during `probe`, and takes a common lock in that session."""

    name = "session"
    _TTL_S = 15.0

    async def run(self, app: App) -> None:
        outer: AsyncLock | None = None

        async def take_outer() -> None:
            nonlocal outer
            outer = app.client.lock(f"{self.name}/{app.number}", ttl=self._TTL_S)
            await outer.acquire()

        while True:
            await app.attempt(partial(self._take_inner, app, outer) if outer and outer.left else take_outer)

    async def _take_inner(self, app: App, outer: AsyncLock) -> None:
        app.maybe_cancel()
        async with app.client.lock(self.name, ttl=self._TTL_S, wait=app.draw_wait(), same_session_as=outer) as lock:
            with self.beliefs.holding(app, lock):
                await app.work()


class ReadWriteLock(Program):
    """Application 0 upgrades and downgrades all the time. If all did, few upgrades would succeed."""

    name = "data"

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        shared = app.rng.happens(0.8)
        async with app.client.lock(self.name, ttl=3 * TTL_S, wait=app.draw_wait(), shared=shared) as lock:
            for conversions in reversed(range(20 if app.number == 0 else app.rng.choice([1, 1, 1, 3]))):
                with self.beliefs.holding(app, lock, shared=shared):
                    await asyncio.sleep(app.draw_work_s() / (10 if shared else 2))
                if conversions:
                    shared = await self._convert(app, lock, shared)
            app.maybe_cancel()

    async def _convert(self, app: App, lock: AsyncLock, shared: bool) -> bool:
        """Upgrade or downgrade, and return whether the lock is shared. After a failure, it is at least shared."""
        with (
            self.beliefs.holding(app, lock, shared=True),
            contextlib.suppress(CoorddError, TimeoutError),
        ):
            async with asyncio.timeout(app.rng.choice([None, None, 0.005, 0.5])):
                await (lock.upgrade(app.draw_wait()) if shared else lock.downgrade())
            return not shared
        return True


class Semaphore(Program):
    name = "pool"
    apps = 4
    fenced = False
    _LIMIT = 2

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        async with self._lock(app.client, app.draw_wait()) as lock:
            with self.beliefs.holding(app, lock, limit=self._LIMIT, is_excused=self._is_restored):
                await app.work()

    def _lock(self, client: AsyncClient | AsyncHttpClient, wait: float | None = None) -> AsyncLock:
        return client.lock(self.name, ttl=TTL_S, wait=wait, limit=self._LIMIT, fenced=self.fenced)

    def _is_restored(self, belief: Belief) -> bool:
        """Return whether the semaphore's keys were restored, which docs/locks.md warns against."""
        return self.beliefs.is_restored and not self.fenced

    async def probe(self, client: AsyncClient) -> None:
        async with self._lock(client), self._lock(client):
            pass


class FencedSemaphore(Semaphore):
    name = "fenced-pool"
    fenced = True


@contextlib.contextmanager
def working(beliefs: Beliefs, app: App, lock: AsyncLock) -> Iterator[None]:
    """Believe in a lock until the block ends, like work that never checks it and relies on its cancellation."""
    beliefs.add(Belief(app, lock.name, lock.session))
    try:
        yield
    finally:
        beliefs.remove(app)


class Election(Program):
    name = "scheduler"
    heading = "Leader-elected worker"

    async def _lead(self, app: App, election: AsyncElection) -> None:
        app.counts["terms of run_as_leader"] += 1
        with working(self.beliefs, app, election):
            while app.rng.happens(0.7):
                await app.client.kv_put(f"{self.name}/last-run", app.name, fence=election.fence)
                await app.work()

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        if app.rng.happens(0.5):
            try:
                return await run_as_leader(app.client, self.name, partial(self._lead, app), value=app.name, ttl=TTL_S)
            except CoorddError as error:
                return self.beliefs.fail(self.name, f"has ended the loop of {app.name} with {error!r}")
        async with app.client.election(self.name, app.name, ttl=TTL_S, wait=app.draw_wait()) as election:
            with self.beliefs.holding(app, election):
                await election.proclaim(f"{app.name} leads")
                await app.work()

    def on_print(self, app: App, names: dict[str, Any], *words: Any) -> None:
        if words[0] == "leading":
            election = names["election"]
            self.beliefs.add(Belief(app, self.name, election.session, partial(passes_check, election)))


class Periodic(Program):
    """Runs never overlap, none begins in a recorded period, and no fault ends a loop. A job's block outlasts its run."""

    name = "report"
    heading = "Periodic job"
    _PERIOD_S = 3

    def edit(self, source: str) -> str:
        assert '"report", 60,' in source
        return source.replace('"report", 60,', f'"report", {self._PERIOD_S},')

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        attempts: list[bool] = []  # whether each has ended
        work = partial(self._report, app, attempts)
        if app.rng.happens(0.5):
            async with AsyncPeriodicJob(app.client, self.name, self._PERIOD_S, work, ttl=TTL_S) as job:
                await asyncio.sleep(app.rng.choice([0.1, 2.0, 15.0]))
                if job._worker.done():
                    self.beliefs.fail(self.name, f"has ended the job of {app.name}")
            app.counts["jobs closed"] += 1
            if not all(attempts):
                self.beliefs.fail(self.name, f"still runs in {app.name} after its block")
            attempts.append(False)
            return
        try:
            await run_every(app.client, self.name, self._PERIOD_S, work, ttl=TTL_S)
        except CoorddError as error:
            if attempts or not isinstance(error, DeniedError):
                self.beliefs.fail(self.name, f"has ended the loop of {app.name} with {error!r}")
            raise

    async def _report(self, app: App, attempts: list[bool], lock: AsyncLock) -> None:
        if not all(attempts):
            self.beliefs.fail(self.name, f"begins a run in {app.name} after its block")
        self._require_unrecorded(app, lock)
        attempts.append(False)
        try:
            with working(self.beliefs, app, lock):
                await app.work()
        finally:
            attempts[-1] = True
        if app.rng.happens(0.2):
            raise OSError("the job has failed")

    def on_print(self, app: App, names: dict[str, Any], *words: Any) -> None:
        self._require_unrecorded(app, names["run"])
        with self.beliefs.holding(app, names["run"]):
            time.sleep(app.draw_work_s())

    def _require_unrecorded(self, app: App, lock: AsyncLock | Lock) -> None:
        """Compare the run's period with the record in the newest state of the servers."""
        machines = [server.machine for server in self.beliefs.cluster.servers.values() if server.up]

        def read(query: KvGet | ListLocks) -> Any:
            return max(machines, key=lambda machine: machine.applied).query(query, ALLOW_ALL).value

        locks = read(ListLocks(self.name)).locks if machines else ()
        for since in (holder.since for each in locks for holder in each.holders if holder.token == lock.token):
            start = datetime.fromtimestamp(since // (self._PERIOD_S * 10**9) * self._PERIOD_S, UTC)
            keys = runs.last_key(self.name), runs.turns_key(self.name)
            done = runs.are_done(*(next(iter(read(KvGet(key)).pairs), None) for key in keys))
            app.counts["periods compared with a record"] += bool(done)
            if start in map(datetime.fromisoformat, done):
                self.beliefs.fail(self.name, f"runs the recorded period {start} again in {app.name}")

    async def probe(self, client: AsyncClient) -> None:
        has_run = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            loop = group.create_task(run_every(client, self.name, self._PERIOD_S, lambda _: has_run.set()))
            await has_run.wait()
            loop.cancel()


class Shards(Program):
    """A member works on a shard from `gained` until `leaving`, or until its loop ends."""

    name = "index"
    heading = "Shard assignment"
    _COUNT = 12

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        async with AsyncShards(app.client, self.name, self._COUNT, ttl=TTL_S) as shards:
            try:
                async with asyncio.timeout(app.rng.choice([None, 8.0])):
                    async for change in shards.changes():
                        for shard in change.leaving:
                            self.on_print(app, {}, "end", shard)
                        for shard in change.gained:
                            self.on_print(app, {"shards": shards}, "begin", shard)
            except TimeoutError:
                app.maybe_cancel()
            finally:
                self.beliefs.remove(app)

    def on_print(self, app: App, names: dict[str, Any], *words: Any) -> None:
        action, shard = words[:2]
        if action == "begin":
            self.beliefs.add(Belief(app, f"{self.name}/{shard}", names["shards"].lock(shard).session))
        else:
            self.beliefs.remove(app, f"{self.name}/{shard}")

    async def probe(self, client: AsyncClient) -> None:
        async with client.locks([self.name, *(f"{self.name}/{shard}" for shard in range(self._COUNT))]):
            pass


class Queue(Program):
    name = "mails"
    heading = "Work queue"

    def __init__(self, beliefs: Beliefs) -> None:
        super().__init__(beliefs)
        self._numbers = itertools.count()
        self._acknowledged: set[bytes] = set()
        self._delivered: set[bytes] = set()

    async def call(self, app: App) -> None:
        app.maybe_cancel()
        queue, value = AsyncWorkQueue(app.client, self.name, ttl=TTL_S), b"%d" % next(self._numbers)
        await queue.put(value)
        self._acknowledged.add(value)
        async with await queue.take(app.draw_wait()) as job:
            with self.beliefs.holding(app, job.lock):
                await app.work()
            if app.rng.happens(0.2):
                raise TimedOutError("the job has failed")
            self._delivered.add(job.value)

    def on_print(self, app: App, names: dict[str, Any], *words: Any) -> None:
        if words[0] == "sending":
            with self.beliefs.holding(app, names["job"].lock):
                time.sleep(app.draw_work_s())
            self._delivered.add(names["job"].value)

    async def probe(self, client: AsyncClient) -> None:
        queue = AsyncWorkQueue(client, self.name)
        while any(not pair.key.endswith("/.lock") for pair in await client.kv_list(f"{self.name}/")):
            with contextlib.suppress(NoJobError):
                async with await queue.take(wait=5.0) as job:
                    self._delivered.add(job.value)
        if (lost := self._acknowledged - self._delivered) and not self.beliefs.is_restored:
            self.beliefs.fail(self.name, f"has lost the jobs {sorted(lost)}")


class Barrier(Program):
    """Each round needs a call of each party. Party 0 is slow, and party 1 gives up soon and may have the wrong count."""

    name = "import"
    apps = 4

    def __init__(self, beliefs: Beliefs) -> None:
        super().__init__(beliefs)
        self._calls: Counter[int] = Counter()
        self._rounds: Counter[int] = Counter()

    async def call(self, app: App) -> None:
        if app.number == 0:
            await asyncio.sleep(app.rng.choice([2.0, 25.0]))
        parties, wait = (
            (app.rng.choice([2, self.apps]), app.rng.choice([0.3, 1.0])) if app.number == 1 else (self.apps, None)
        )
        app.maybe_cancel()
        self._calls[app.number] += 1
        await AsyncBarrier(app.client, self.name, parties, party=str(app.number)).arrive(wait)
        self._rounds[app.number] += 1
        app.counts["barriers passed"] += 1
        absent = [party for party in range(self.apps) if self._calls[party] < self._rounds[app.number]]
        if absent and not self.beliefs.is_restored:  # a restore returns the barrier to an earlier round
            self.beliefs.fail(self.name, f"has let {app.name} pass without the parties {absent}")


class RateLimit(Program):
    name = "mail-api"
    _PER_SECOND, _WINDOW_S = 10, 2.0
    _MOMENT_S = 1.0
    """For how long the limit may be exceeded after a join. A fault can keep the join from the others for longer."""

    def __init__(self, beliefs: Beliefs) -> None:
        super().__init__(beliefs)
        self._permits: deque[float] = deque()
        self._checked_from = 0.0

    async def call(self, app: App) -> None:
        async with AsyncRateLimit(app.client, self.name, self._PER_SECOND, ttl=TTL_S) as limit:
            moment_s = math.inf if app.proxy.fault_rate else self._MOMENT_S
            self._checked_from = max(self._checked_from, time.monotonic() + moment_s)
            while True:
                calls = [self._take_permit(app, limit) for _ in range(app.rng.choice([1, 60]))]
                for error in filter(None, await asyncio.gather(*calls, return_exceptions=True)):
                    if not isinstance(error, asyncio.CancelledError):
                        raise error

    async def _take_permit(self, app: App, limit: AsyncRateLimit) -> None:
        app.maybe_cancel()
        await limit.wait()
        if (now := time.monotonic()) < self._checked_from:
            return
        app.counts["permits"] += 1
        self._permits.append(now)
        while self._permits[0] <= now - self._WINDOW_S:
            self._permits.popleft()
        if len(self._permits) > self._PER_SECOND * self._WINDOW_S + self.apps:  # each member's share is rounded up
            self.beliefs.fail(self.name, f"has given {len(self._permits)} permits in {self._WINDOW_S} s")


PROGRAMS = (
    Locks,
    SharedSession,
    ReadWriteLock,
    Semaphore,
    FencedSemaphore,
    Election,
    Shards,
    Queue,
    Barrier,
    RateLimit,
    Periodic,
)
