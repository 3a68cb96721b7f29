"""The workload of key operations and watches, with its faults."""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from random import Random

from msgspec.structs import replace

from tests.correctness.etcd_guarantees.activity import activity, shortfalls
from tests.correctness.etcd_guarantees.admin import ADMIN_TOKEN, READER_TOKEN
from tests.correctness.etcd_guarantees.client import LARGE, TIMEOUT_S, Client, WatchStream
from tests.correctness.etcd_guarantees.faults import StalledError, deadline, find_leader, inject
from tests.correctness.etcd_guarantees.history import (
    NO_ENDPOINT,
    Action,
    Compaction,
    Compare,
    Delete,
    Event,
    Failure,
    Get,
    History,
    Operation,
    Put,
    Request,
    Response,
    WatchRequest,
)
from tests.correctness.etcd_guarantees.model import ChangeLog
from tests.correctness.etcd_guarantees.targets import Coordd, Target
from tests.correctness.etcd_guarantees.transport import GrpcTransport

CLIENTS = 6
STREAM_LIFETIMES_S = (1.0, 4.0, math.inf)
"""For each watcher, how long it keeps a stream before it resumes its watches on a new one."""
WATCHES_PER_STREAM, FRAGMENTING_WATCHES = 6, 2
MAX_OVERTIME_S = 600.0
"""How much longer than requested a run may take to reach its minimum of activity."""
_BURST = 12
_LAGS = 3
"""How often one fault makes each pair of a follower and an agent lag."""

KEYS = ("a/0", "a/1", "a/2", "a/\xff", "b/0", "b/1", "b/\0", "b/\xfd1")
TEXT_KEYS = ("a/0", "a/1", "a/2", "a/~", "b/0", "b/1", "b/!", "b/}1")
"""Keys in the same order, of which none is binary. Ranges without binary keys are read in another way."""
LARGE_KEYS = tuple(f"c/{number}" for number in range(8))
RANGES = (("a/", "a0"), ("b/", "b0"), ("a/1", "b/1"), ("a/", "b0"))
LARGE_RANGE, ALL_KEYS = ("c/", "c0"), ("a", "z")


class Workload:
    def __init__(self, target: Target, history: History, seed: int, keys: tuple[str, ...]) -> None:
        self._keys = keys
        self._target = target
        self._history = history
        self._seed = seed
        self._client = Client(
            GrpcTransport(target.addresses), history, ADMIN_TOKEN if isinstance(target, Coordd) else ""
        )
        self._writes_allowed = asyncio.Event()
        self._writes_allowed.set()
        self._writes_in_flight = 0
        self._recorder: asyncio.Task[None] | None = None
        self._values = map(str, itertools.count())
        self._stopping = False
        self._last_revision = math.inf
        """The revision that all watches must reach before they stop."""

    async def run(self, seconds: float) -> None:
        """Run for `seconds`, or longer until there was enough activity.

        Raises:
            ExceptionGroup: with StalledError or ProcessError.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                first = await self._until_answered(0, Get(*ALL_KEYS)) + 1
                self._recorder = tasks.create_task(self._client.record_changes(WatchRequest(*ALL_KEYS, first)))
                await self._recover()
                watchers = [tasks.create_task(self._watch(lifetime)) for lifetime in STREAM_LIFETIMES_S]
                writers = [self._use_keys(number) for number in range(CLIENTS)]
                if isinstance(target := self._target, Coordd):
                    writers += [self._write_past_agents(target), self._count_replica_reads(target)]
                    writers += [self._read_in_bursts(endpoint) for endpoint in self._client.endpoints]
                clients = [tasks.create_task(work) for work in (*writers, self._write_large_values(), self._compact())]
                await self._inject_faults(seconds)
                self._stopping = True
                await asyncio.wait(clients)
                await self._finish(watchers)
                self._recorder.cancel()
        finally:
            await self._client.close()

    def _random(self, name: str) -> Random:
        return Random(f"{self._seed}/{name}")

    async def _finish(self, watchers: list[asyncio.Task[None]]) -> None:
        """Wait until all watches and the change log have caught up."""
        await self._until_answered(0, Get(*ALL_KEYS))
        self._last_revision = await self._recover()
        with suppress(StalledError):  # the checks report what a watch has missed
            async with deadline("watches to catch up"):
                while not all(watcher.done() for watcher in watchers):
                    await self._until_answered(
                        0, *(Put(key, next(self._values)) for key in (*self._keys, LARGE_KEYS[0]))
                    )
                    await self._until_answered(0, Delete(*ALL_KEYS))
                    await asyncio.wait(watchers, timeout=0.5)
        self._history.stalled_watchers = sum(watcher.cancel() for watcher in watchers)
        await asyncio.wait(watchers)
        await self._wait_for_change_log()

    async def _wait_for_change_log(self) -> None:
        last, changes = await self._recover(), self._history.changes
        async with deadline("the change log to catch up"):
            while not changes or changes[-1].revision < last:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _until_answered(self, endpoint: int, *actions: Action) -> int:
        """Repeat a request until it succeeds, and return its revision."""
        async with deadline(f"a response of endpoint {endpoint}"):
            while not isinstance(outcome := await self._client.execute(endpoint, Request(actions)), Response):
                for process in self._target.processes:
                    process.check_alive()
                await asyncio.sleep(0.1)
        return outcome.revision

    async def _recover(self) -> int:
        """Wait until each endpoint takes a write, and return the last revision."""
        revisions = [await self._until_answered(endpoint, Put("marker", "")) for endpoint in self._client.endpoints]
        return revisions[-1]

    # --- key operations -----------------------------------------------------------------------------------------------

    async def _use_keys(self, number: int) -> None:
        random = self._random(f"client {number}")
        mod_revisions: dict[str, int] = {}
        revision = 0
        while not self._stopping:
            request = self._draw_request(random, mod_revisions, revision)
            # The shortest timeout leaves outcomes unknown. The middle one keeps new requests coming during a fault.
            (timeout,) = random.choices((random.uniform(0.001, 0.01), 0.3, TIMEOUT_S), (5, 80, 15))
            async with self._writing():
                outcome = await self._client.execute(random.choice(self._client.endpoints), request, timeout)
            if isinstance(outcome, Response):
                revision = outcome.revision
                mod_revisions |= {pair.key: pair.mod_revision for result in outcome.results for pair in result}
            # Most requests follow a response at once, when a stale replica is most likely to show.
            pause = random.choice((0, 0, 0, 0.08))
            await asyncio.sleep(0.05 if outcome == "unknown" else pause)

    def _draw_request(self, random: Random, mod_revisions: dict[str, int], revision: int) -> Request:
        """`mod_revisions` and `revision` are the last that the client has seen."""
        key, second, third = random.sample(self._keys, 3)
        prev_kv = random.random() < 0.5
        put, other_put = Put(key, next(self._values), prev_kv), Put(second, next(self._values), prev_kv)
        keys = random.choice([(key, ""), *RANGES])
        past = max(0, revision - random.choice((0, 0, 5, 500)))
        compare = Compare(key, random.choice((mod_revisions.get(key, 0), mod_revisions.get(key, 0), 0)))
        weights = {
            Request((put,)): 5,
            Request((Delete(key),)): 1,
            Request((Delete(*random.choice(RANGES)),)): 0.5,
            Request((put, other_put, Delete(third), Get(*keys))): 2,
            Request((put, other_put), random.choice(((Get(key),), (Delete(third),))), (compare,)): 3,
            Request((Get(key), Get(*keys))): 1,
            Request((Get(*keys),)): 5,
            Request((Get(*keys),), serializable=True): 3,
            Request((Get(*keys, past),), serializable=random.random() < 0.5): 2,
        }
        return random.choices(list(weights), list(weights.values()))[0]

    async def _write_large_values(self) -> None:
        """Delete several large values at once, so that watches with `prev_kv` get fragments."""
        random = self._random("large values")
        while not self._stopping:
            puts = [Put(key, next(self._values) + LARGE) for key in LARGE_KEYS]
            for action in (*puts, Delete(*LARGE_RANGE)):
                async with self._writing():
                    await self._client.execute(random.choice(self._client.endpoints), Request((action,)), 0.5)
            await asyncio.sleep(1)

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        await self._writes_allowed.wait()
        self._writes_in_flight += 1
        try:
            yield
        finally:
            self._writes_in_flight -= 1

    async def _write_past_agents(self, target: Coordd) -> None:
        random = self._random("writes past the agents")
        while not self._stopping:
            put = Put(random.choice(self._keys[:3]), next(self._values), prev_kv=False)
            async with self._writing():
                start, revision = self._client.now(), await target.admin.put(put.key, put.value)
            outcome: Response | Failure = Response(revision, ((),)) if revision else "unknown"
            self._history.operations.append(Operation(NO_ENDPOINT, start, self._client.now(), Request((put,)), outcome))
            await asyncio.sleep(0.05)

    async def _read_in_bursts(self, endpoint: int) -> None:
        """Read often enough for the endpoint to keep replicas, in turns with both tokens."""
        random = self._random(f"reader {endpoint}")
        for token in itertools.cycle(("", READER_TOKEN)):
            if self._stopping:
                return
            reads = [Get(*random.choice([(random.choice(self._keys), ""), *RANGES[:2]])) for _ in range(_BURST)]
            await asyncio.gather(*(self._client.execute(endpoint, Request((read,)), 0.5, token) for read in reads))
            await asyncio.sleep(0.04)

    async def _count_replica_reads(self, target: Coordd) -> None:
        counts = self._history.replica_reads
        while not self._stopping:
            for endpoint in self._client.endpoints:
                counts[endpoint] = counts.get(endpoint, 0) + await target.admin.new_replica_reads(endpoint)
            await asyncio.sleep(0.5)

    async def _compact(self) -> None:
        """Compact at a revision that the change log already has."""
        random = self._random("compaction")
        while not self._stopping:
            await asyncio.sleep(random.uniform(1, 3))
            # etcd 3.5.16 loses a deletion at the compact revision, so that revision is a single put.
            older = self._history.changes[-300 : -random.randint(20, 100)]
            revisions = [list(events) for _, events in itertools.groupby(older, lambda event: event.revision)][1:-1]
            if puts := [events[0].revision for events in revisions if len(events) == 1 and events[0].current]:
                await self._client.compact(random.choice(self._client.endpoints), puts[-1])

    # --- watches ------------------------------------------------------------------------------------------------------

    async def _watch(self, lifetime: float) -> None:
        """Keep several watches on one stream, and resume them on a new stream whenever it ends."""
        random = self._random(f"watcher {lifetime}")
        resumed: list[WatchRequest] = []
        while True:
            stream = self._client.open_stream(random.choice(self._client.endpoints))
            for request in resumed:
                stream.create(request, resumed=True)
            self._add_watches(stream, random)
            work = _read_slowly(stream, Random(random.random())), self._drive(stream, Random(random.random()))
            try:
                await _race(lifetime, *work)
            except asyncio.CancelledError:
                self._require_last_revision(stream)
                raise
            finally:
                stream.close()
            if self._has_finished(stream):
                self._require_last_revision(stream)
                return
            resumed = [replace(watch.request, start_revision=watch.next_revision) for watch in stream.watches]
            await asyncio.sleep(0.1)

    async def _drive(self, stream: WatchStream, random: Random) -> None:
        """Request progress, and replace watches, until all of them have reached the last revision."""
        while not self._has_finished(stream):
            await asyncio.sleep(random.uniform(0.01, 0.2))
            if self._target.orders_creation_and_progress or not stream.pending:
                stream.request_progress()
            if len(stream.active) > 2 and random.random() < 0.08:
                stream.cancel(random.choice(list(stream.active)))
            if self._target.orders_creation_and_progress:
                self._add_watches(stream, random)

    def _add_watches(self, stream: WatchStream, random: Random) -> None:
        while len(stream.watches) < WATCHES_PER_STREAM:
            recent = self._history.changes[-random.choice((1, 30, 1000)) :]
            start = random.choice((0, recent[0].revision)) if recent else 0
            if sum(watch.request.fragment for watch in stream.watches) < FRAGMENTING_WATCHES:
                request = WatchRequest(*random.choice((LARGE_RANGE, ALL_KEYS)), start, prev_kv=True, fragment=True)
            else:
                request = WatchRequest(
                    *random.choice([(random.choice(self._keys), ""), ("idle", ""), *RANGES]),
                    start,
                    prev_kv=random.random() < 0.5,
                    no_put=random.random() < 0.2,
                    progress_notify=random.random() < 0.7,
                )
            stream.create(request)

    def _has_finished(self, stream: WatchStream) -> bool:
        return self._last_revision < math.inf and all(
            watch.next_revision > self._last_revision for watch in stream.watches
        )

    def _require_last_revision(self, stream: WatchStream) -> None:
        for watch in stream.watches:
            if watch.first_revision and self._last_revision < math.inf:
                watch.must_reach = int(self._last_revision)

    # --- faults -------------------------------------------------------------------------------------------------------

    async def _inject_faults(self, seconds: float) -> None:
        """Inject one fault at a time, each kind once in a random order and then again."""
        random = self._random("faults")
        end = self._client.now() + seconds
        kinds = ["kill_leader", "restart_endpoint", "pause_leader", "pause_endpoint", "lag_replicas"]
        if isinstance(self._target, Coordd):
            kinds += ["isolate_endpoint", "isolate_leader", "revoke_permission", "restore"]
        rounds = (random.sample(kinds, len(kinds)) + ["lose_quorum"] * (turn % 3 == 0) for turn in itertools.count())
        for kind in itertools.chain.from_iterable(rounds):
            await asyncio.sleep(random.uniform(1.5, 2.5))
            overtime = self._client.now() - end
            minimum = self._target.minimum
            if overtime > MAX_OVERTIME_S or (
                overtime > 0 and not shortfalls(activity(self._history, minimum), minimum)
            ):
                return
            self._history.faults.append((self._client.now(), kind))
            await self._inject(kind, random)
            await self._recover()

    async def _inject(self, kind: str, random: Random) -> None:
        match kind, self._target:
            case "lag_replicas", _:
                await self._lag_replicas()
            case "revoke_permission", Coordd() as target:
                await target.admin.set_reader_access("deny")
                revoked_at = self._client.now()
                await asyncio.sleep(1)
                self._history.revocations.append((revoked_at, self._client.now()))
                await target.admin.set_reader_access("read")
            case "restore", Coordd() as target:
                await self._restore(target)
            case _:
                await inject(self._target, kind, random)

    async def _restore(self, target: Coordd) -> None:
        """Restore an archive without keys while reads and watches continue.

        The history records that as a deletion of all keys and a compaction. Writes pause, because a restore discards
        the events that the change log has not received yet.
        """
        self._writes_allowed.clear()
        while self._writes_in_flight:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)  # the deadlines of writes with unknown outcomes pass
        await self._wait_for_change_log()
        assert self._recorder is not None
        self._recorder.cancel()
        history, start = self._history, self._client.now()
        revision = await target.admin.restore()
        state = ChangeLog(history.changes).state_at(revision)
        history.changes += [Event(revision, key, None) for key in sorted(state)]
        deleted = Response(revision, (tuple(state[key] for key in sorted(state)),))
        history.operations.append(
            Operation(NO_ENDPOINT, start, self._client.now(), Request((Delete(*ALL_KEYS),)), deleted)
        )
        history.compactions.append(Compaction(start, revision + 1, acknowledged=False))
        self._recorder = self._tasks.create_task(self._client.record_changes(WatchRequest(*ALL_KEYS, revision + 1)))
        await asyncio.sleep(0.3)
        self._writes_allowed.set()

    async def _lag_replicas(self) -> None:
        """Provoke stale reads: pause a follower and an agent, write without them, and resume them while reads wait.

        Large values make catching up take several round trips.
        """
        target, execute = self._target, self._client.execute
        leader = await find_leader(target)
        followers = [server for server in target.servers if server is not leader]
        agents = [[endpoint] for endpoint in target.endpoints if endpoint not in target.servers]
        for follower, agent in list(itertools.product(followers, agents or [[]])) * _LAGS:
            victims = [follower, *agent]
            writer = next(index for index, endpoint in enumerate(target.endpoints) if endpoint not in victims)
            for victim in victims:
                victim.pause()
            for key in (*LARGE_KEYS[:2], self._keys[0]):
                await execute(writer, Request((Put(key, next(self._values) + LARGE * (key in LARGE_KEYS)),)), 1.0)
            reads = asyncio.gather(
                *(execute(endpoint, Request((Get(key),))) for endpoint in self._client.endpoints for key in self._keys)
            )
            await asyncio.sleep(0.03)
            for victim in victims:
                victim.resume()
            await reads


async def _read_slowly(stream: WatchStream, random: Random) -> None:
    """Read until the stream ends, with pauses during which responses pile up at the server."""
    while await stream.read():
        if random.random() < (0.5 if stream.is_collecting_fragments else 0.002):
            await asyncio.sleep(0.15)


async def _race(seconds: float, *work: Coroutine[None, None, None]) -> None:
    """Run coroutines until one of them returns or the time is over."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        timeout = seconds if seconds < math.inf else None
        done, _ = await asyncio.wait(tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
