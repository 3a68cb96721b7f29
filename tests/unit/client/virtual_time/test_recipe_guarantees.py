"""Counts the owners, permits and deliveries of recipes as an application sees them, on virtual time."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing, suppress
from typing import Any

import pytest

from coordd.client import AsyncBarrier, AsyncClient, AsyncRateLimit, AsyncShards, AsyncWorkQueue, run_once_async
from coordd.client.recipes import elections
from coordd.errors import (
    ConflictError,
    DeniedError,
    InvalidError,
    LockLostError,
    NoJobError,
    NoLeaderError,
    TimedOutError,
)
from coordd.messages.client import Read, ReplyBody, Request, Write
from coordd.messages.command import CreateSession, DestroySession, KvDeleteTree, KvPut, command_decoder
from coordd.messages.lock import AcquireLocks, ReleaseLocks
from coordd.messages.query import KvGet, KvList, ListLocks
from tests.support.seeds import seeds
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import Forward, command_of, query_of

pytestmark = pytest.mark.slow

TTL = 5.0


@pytest.fixture
async def client(cluster: UnitCluster) -> AsyncClient:
    """The client behind `cluster.proxy`."""
    return cluster.agent_client


@pytest.fixture
async def other(cluster: UnitCluster) -> AsyncClient:
    return cluster.client()


def hang_from(cluster: UnitCluster, is_first: Callable[[Any], bool]) -> None:
    """Drop the reply to the first command or query that matches, and hold back all later requests."""

    def on_reply(request: Request, reply: Any) -> Any:
        if not is_first(command_of(request) or query_of(request)):
            return reply
        cluster.proxy.pause()
        return None

    cluster.proxy.on_reply = on_reply


async def locked(other: AsyncClient) -> list[str]:
    locks: Any = (await other.read(ListLocks())).value
    return [lock.name for lock in locks.locks if lock.holders]


# --- shards ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("hanging", [ListLocks, AcquireLocks, ReleaseLocks])
async def test_member_that_is_cut_off_stops_before_another_gains_its_shards(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, hanging: type
) -> None:
    owners: dict[int, AsyncClient] = {}

    async def work(member: AsyncClient) -> None:
        with suppress(LockLostError):
            async with AsyncShards(member, "index", 12, ttl=TTL) as shards:
                async for change in shards.changes():
                    assert all(owners.pop(shard) is member for shard in change.leaving)
                    assert not owners.keys() & change.gained.keys(), "two owners"
                    owners.update(dict.fromkeys(change.gained, member))

    async def until_owned(by_client: int) -> None:
        await eventually(lambda: len(owners) == 12 and [*owners.values()].count(client) == by_client)

    cut_off = cluster.spawn(work(client))
    cluster.spawn(work(other))
    await until_owned(6)
    third = cluster.client()
    if hanging is AcquireLocks:
        leaving = cluster.spawn(work(third))
        await until_owned(4)
        hang_from(cluster, lambda message: isinstance(message, hanging))
        for shard in [shard for shard, owner in owners.items() if owner is third]:
            del owners[shard]
        leaving.cancel()
    else:
        hang_from(cluster, lambda message: isinstance(message, hanging))
        cluster.spawn(work(third))
    await asyncio.sleep(4 * TTL)
    assert (len(owners), client in owners.values()) == (12, False)
    cluster.proxy.on_reply = None
    cluster.proxy.resume()
    await cut_off


async def test_changes_continue_after_a_cancelled_call(client: AsyncClient) -> None:
    async with AsyncShards(client, "index", 60) as shards:
        first = asyncio.ensure_future(anext(shards.changes()))
        while not shards._held:  # noqa: ASYNC110
            await asyncio.sleep(1e-4)
        assert first.cancel()
        async with aclosing(shards.changes()) as changes:
            assert len((await anext(changes)).gained) == 60


@pytest.mark.parametrize("is_taking", [False, True])
async def test_cancelled_exit_releases_all_shards(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, is_taking: bool
) -> None:
    shards = await AsyncShards(client, "index", 12, ttl=TTL).__aenter__()
    first = asyncio.ensure_future(anext(shards.changes()))
    while len(shards._held) < (3 if is_taking else 12):  # noqa: ASYNC110
        await asyncio.sleep(1e-4)
    first.cancel()
    cluster.proxy.pause()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(shards.__aexit__(None, None, None), 0.1)
    cluster.proxy.resume()
    await asyncio.sleep(1)
    assert await locked(other) == []


async def test_exit_in_an_outage_does_not_wait_for_each_shard(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient
) -> None:
    shards = await AsyncShards(client, "index", 12, ttl=300).__aenter__()
    await anext(shards.changes())
    cluster.proxy.pause()
    async with asyncio.timeout(5 * client.timeout):
        await shards.__aexit__(None, None, None)
    assert client.renewer.is_idle
    cluster.proxy.resume()
    await asyncio.sleep(30)
    assert await locked(other) == []


# --- work queues -----------------------------------------------------------------------------------------------------


async def strand(cluster: UnitCluster, other: AsyncClient, count: int) -> None:
    """Add jobs with markers that no session holds, as a restore leaves them."""
    before = await other.kv_keys("mails/")
    for _ in range(count):
        await AsyncWorkQueue(other, "mails").put("stranded")
    for key in set(await other.kv_keys("mails/")).difference(before):
        await cluster.apply(KvPut(f"{key}/.lock", b"", elections.FLAGS))


async def test_new_worker_drains_a_restored_queue(cluster: UnitCluster, other: AsyncClient) -> None:
    await strand(cluster, other, 20)
    queue = AsyncWorkQueue(other, "mails")
    for _ in range(20):
        async with await queue.take(wait=0):
            pass
    assert await other.kv_keys("mails/") == ()


@pytest.mark.parametrize("is_busy", [False, True])
async def test_running_worker_finds_a_stranded_job_among_jobs_in_progress(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, is_busy: bool
) -> None:
    slow, queue = AsyncWorkQueue(other, "mails"), AsyncWorkQueue(client, "mails")
    async with AsyncExitStack() as in_progress:
        for _ in range(10):
            await slow.put("slow")
            await in_progress.enter_async_context(await slow.take())
        with pytest.raises(NoJobError):
            await queue.take(wait=0)
        reads = [query for query in cluster.proxy.queries if isinstance(query, KvGet)]
        assert len(reads) < 10
        await strand(cluster, other, 1)
        value = b""
        async with asyncio.timeout(120):
            while value != b"stranded":
                if is_busy:
                    await queue.put("quick")
                async with await queue.take() as job:
                    value = job.value
                    await asyncio.sleep(1)
    assert all(query.keys_only for query in cluster.proxy.queries if isinstance(query, KvList))


@pytest.mark.parametrize("late", [AcquireLocks, KvGet])
async def test_worker_skips_a_job_that_it_lost_while_taking_it(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, late: type
) -> None:
    async def delay(body: Any, forward: Forward) -> ReplyBody:
        reply = await forward(body)
        if isinstance(body.query if isinstance(body, Read) else command_decoder.decode(body.command), late):
            cluster.proxy.pause()
            await asyncio.sleep(4)
            cluster.proxy.resume()
        return reply

    await AsyncWorkQueue(other, "mails").put("x")
    cluster.proxy.intercept(Read if late is KvGet else Write, delay)
    taking = asyncio.create_task(AsyncWorkQueue(client, "mails", ttl=1).take(wait=30))
    await asyncio.sleep(0.5)
    async with await AsyncWorkQueue(other, "mails").take():
        with pytest.raises(NoJobError):
            await taking


async def die_in_job(cluster: UnitCluster, tries: int) -> tuple[bytes, int]:
    """Take a job, and let its session expire. Return the job's value and its earlier failures."""
    worker = cluster.client()
    job = await AsyncWorkQueue(worker, "mails", ttl=TTL, tries=tries, backoff=300).take(wait=0)
    worker.close()
    await asyncio.sleep(4 * TTL)
    return job.value, job.failures


@pytest.mark.parametrize("tries", [2, 10])
async def test_job_that_kills_its_workers_is_dead_lettered(
    cluster: UnitCluster, other: AsyncClient, tries: int
) -> None:
    """The servers remember only eight past holders of a lock."""
    queue = AsyncWorkQueue(other, "mails", tries=tries)
    await queue.put("poison")
    assert [await die_in_job(cluster, tries) for _ in range(tries)] == [(b"poison", count) for count in range(tries)]
    with pytest.raises(NoJobError):
        await queue.take(wait=0)
    async with await queue.failed.take(wait=0) as job:
        assert (job.value, job.failures) == (b"poison", 0)
    assert await other.kv_keys("mails") == ()


async def test_job_that_kills_its_worker_does_not_block_later_jobs(cluster: UnitCluster, other: AsyncClient) -> None:
    queue = AsyncWorkQueue(other, "mails")
    for value in ("poison", "next"):
        await queue.put(value)
    assert [await die_in_job(cluster, 100) for _ in range(3)] == [(b"poison", 0), (b"next", 0), (b"poison", 1)]


async def test_deaths_of_workers_that_count_none_are_counted(cluster: UnitCluster, other: AsyncClient) -> None:
    """A worker of 0.10 only locks the job."""
    queue = AsyncWorkQueue(other, "mails")
    await queue.put("poison")
    (key,) = await other.kv_keys("mails/")
    for dies in (True, False, True):
        worker = cluster.client()
        await (lock := worker.lock(key, ttl=TTL)).acquire()
        if not dies:
            await lock.release()
        worker.close()
    async with await queue.take(wait=60) as job:
        assert job.failures == 2


async def test_one_death_never_dead_letters_a_job(cluster: UnitCluster, client: AsyncClient) -> None:
    """The worker may have lost its connection before the work began."""
    queue = AsyncWorkQueue(client, "mails", tries=1)
    await queue.put("x")
    await die_in_job(cluster, 100)
    async with await queue.take(wait=0) as job:
        assert (job.value, job.failures) == (b"x", 1)


async def test_job_that_cannot_be_moved_after_a_death_is_delivered(
    cluster: UnitCluster, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise InvalidError("the cluster is full")

    queue = AsyncWorkQueue(client, "mails")
    await queue.put("x")
    await die_in_job(cluster, 100)
    monkeypatch.setattr(queue, "_move", refuse)
    async with await queue.take(wait=0) as job:
        assert (job.value, job.failures) == (b"x", 1)


async def test_many_workers_rarely_collide(cluster: UnitCluster, client: AsyncClient, other: AsyncClient) -> None:
    async def work() -> None:
        queue = AsyncWorkQueue(client, "mails")
        with suppress(NoJobError):
            while True:
                async with await queue.take(wait=0):
                    pass

    def count(body: Any, forward: Forward) -> Any:
        attempts.extend([body] * isinstance(command_decoder.decode(body.command), AcquireLocks))
        return forward(body)

    attempts: list[Write] = []
    for _ in range(200):
        await AsyncWorkQueue(other, "mails").put("x")
    cluster.proxy.intercept(Write, count)
    await asyncio.gather(*(work() for _ in range(8)))
    assert await other.kv_keys("mails/") == ()
    assert 200 <= len(attempts) < 400


async def test_job_whose_dead_letter_is_denied_is_postponed(
    cluster: UnitCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.enable_acls()
    rules = {"key_prefix": {"mails/": "write"}, "lock_prefix": {"mails/": "write"}, "session_prefix": {"": "write"}}
    await cluster.put_token("worker", rules)
    queue = AsyncWorkQueue(cluster.client("worker"), "mails", tries=1, backoff=60)
    await queue.put("x")
    with pytest.raises(ZeroDivisionError):
        async with await queue.take():
            raise ZeroDivisionError
    with pytest.raises(NoJobError):
        await queue.take(wait=0)
    assert "can't be moved to the dead-letter queue" in caplog.text


# --- rate limits -----------------------------------------------------------------------------------------------------


async def test_queued_callers_share_the_rate_with_a_new_member(cluster: UnitCluster, other: AsyncClient) -> None:
    permits: list[tuple[AsyncRateLimit, int]] = []

    async def call(limit: AsyncRateLimit, number: int) -> None:
        await limit.wait()
        permits.append((limit, number))

    async with AsyncExitStack() as stack:
        for _ in range(3):
            limit = await stack.enter_async_context(AsyncRateLimit(other, "api", 20))
            for number in range(200):
                stack.callback(cluster.spawn(call(limit, number)).cancel)
            await asyncio.sleep(1)
        before = len(permits)
        await asyncio.sleep(5)
        assert len(permits) - before == pytest.approx(5 * 20, abs=3)
        numbers = [number for member, number in permits if member is limit]
        assert numbers == sorted(numbers)


@pytest.mark.parametrize("per_second", [5, 0.001])
async def test_queued_callers_fail_when_the_membership_is_lost(
    cluster: UnitCluster, client: AsyncClient, per_second: float
) -> None:
    async with AsyncRateLimit(client, "api", per_second, ttl=TTL) as limit:
        cluster.proxy.pause()
        calls = [asyncio.create_task(limit.wait()) for _ in range(100)]
        _, pending = await asyncio.wait(calls, timeout=TTL)
        cluster.proxy.resume()
        assert not pending
        assert {type(call.exception()) for call in calls[int(TTL * per_second) + 1 :]} == {LockLostError}


async def test_cancelled_and_refused_calls_consume_no_capacity(other: AsyncClient) -> None:
    async with AsyncRateLimit(other, "api", 1) as limit:
        calls = [asyncio.create_task(limit.wait()) for _ in range(50)]
        await asyncio.sleep(0.5)
        with pytest.raises(TimedOutError, match=r"retry in 49\.5 s"):
            await limit.wait(timeout=40)
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)
        await limit.wait(timeout=0.6)


async def short_job(client: AsyncClient, per_second: float, wait: float | None = None) -> float:
    """Take one permit in a block of its own, and return the time of the permit."""
    async with AsyncRateLimit(client, "api", per_second, ttl=TTL) as limit:
        await limit.wait(wait)
        return time.monotonic()


@pytest.mark.parametrize(("per_second", "parallel"), [(1, 1), (0.1, 1), (1, 4)])
async def test_short_jobs_together_keep_the_rate(other: AsyncClient, per_second: float, parallel: int) -> None:
    async def run_jobs(delay: float) -> None:
        await asyncio.sleep(delay)
        for _ in range(15):
            permits.append(await short_job(other, per_second))
            assert time.monotonic() - permits[-1] < 0.2, "leaving has waited"

    permits: list[float] = []
    await asyncio.gather(*(run_jobs(0.3 * number) for number in range(parallel)))
    assert (permits[-1] - permits[0]) * per_second == pytest.approx(len(permits) - 1, abs=parallel - 0.8)
    assert not await locked(other)


@seeds(12)
async def test_workers_and_short_jobs_keep_the_rate_and_no_worker_starves(
    cluster: UnitCluster, other: AsyncClient, seed: int
) -> None:
    rng = random.Random(seed)
    rate, workers, schedules = rng.choice([0.5, 1, 4]), rng.choice([1, 1, 2]), (1, 3, 6)[seed % 3]
    members, intervals = workers + schedules, 120
    period, patience = rng.uniform(0, 1.5 * members) / rate, rng.choice([None, None, 0, 1 / rate])
    jitter, work = rng.choice([0, 0, period]), rng.choice([0, 0, members / rate / 2])
    permits: list[int | None] = []

    async def run_worker(number: int) -> None:
        async with AsyncRateLimit(other, "api", rate, ttl=60) as limit:
            while True:
                await limit.wait()
                permits.append(number)

    async def run_jobs() -> None:
        while True:
            await asyncio.sleep(0.2 / rate + period + rng.uniform(-jitter, jitter))
            with suppress(TimedOutError):
                async with AsyncRateLimit(other, "api", rate, ttl=60) as limit:
                    await limit.wait(patience)
                    permits.append(None)
                    await asyncio.sleep(rng.uniform(0, work))

    tasks = [
        cluster.spawn(call) for call in (*map(run_worker, range(workers)), *(run_jobs() for _ in range(schedules)))
    ]
    await asyncio.sleep(intervals / rate)
    assert all(task.cancel() for task in tasks)
    await asyncio.wait(tasks)
    assert 0.8 * intervals <= len(permits) <= intervals + members
    assert min(map(permits.count, range(workers))) >= intervals // members - 1


async def test_worker_that_leaves_does_not_reserve_the_shares_of_a_past_crowd(other: AsyncClient) -> None:
    async with AsyncRateLimit(other, "api", 1, ttl=60) as staying:
        async with AsyncRateLimit(other, "api", 1, ttl=60) as leaving:
            async with AsyncExitStack() as crowd:
                for _ in range(20):
                    await crowd.enter_async_context(AsyncRateLimit(other, "api", 1, ttl=60))
            await asyncio.sleep(30)
            await leaving.wait()
        await asyncio.sleep(0.5)
        for _ in range(2):
            await staying.wait(timeout=2.5)


async def test_jobs_without_a_permit_neither_use_nor_free_capacity(other: AsyncClient) -> None:
    async with AsyncRateLimit(other, "api", 0.05):
        pass
    first = await short_job(other, 0.05, wait=0)
    for _ in range(40):  # more than the lock's history holds
        with pytest.raises(TimedOutError):
            await short_job(other, 0.05, wait=0)
    assert await short_job(other, 0.05) - first == pytest.approx(20, abs=0.1)
    await asyncio.sleep(20.1)
    await short_job(other, 0.05, wait=0)
    await short_job(other, 5, wait=0)  # a new rate does not wait for an interval of the old one


async def test_permit_of_a_cancelled_job_counts(other: AsyncClient) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1), AsyncRateLimit(other, "api", 0.05) as limit:
            await asyncio.gather(limit.wait(), limit.wait())
    with pytest.raises(TimedOutError):
        await short_job(other, 0.05, wait=15)


async def test_job_leaves_although_its_permit_cannot_be_recorded(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncRateLimit(client, "api", 0.05) as limit:
        await limit.wait()
        cluster.proxy.on_reply = lambda request, reply: None if isinstance(command_of(request), AcquireLocks) else reply
    assert "recording the next permit of 'api' failed" in caplog.text
    assert not await locked(other)


# --- barriers, elections and runs ------------------------------------------------------------------------------------


async def test_party_with_another_count_does_not_open_the_barrier(cluster: UnitCluster, other: AsyncClient) -> None:
    await other.kv_put("import", '{"round": 1, "arrived": ["a"], "parties": 4}')  # the party `a` has died

    def arrive(parties: str) -> list[asyncio.Task[None]]:
        return [cluster.spawn(AsyncBarrier(other, "import", 4, party=party).arrive()) for party in parties]

    waiting = arrive("bc")
    await asyncio.sleep(1)
    with pytest.raises(ConflictError):
        await AsyncBarrier(other, "import", 2, party="a").arrive()
    await asyncio.sleep(1)
    assert not any(party.done() for party in waiting)
    await asyncio.gather(*waiting, *arrive("ad"))


@pytest.mark.parametrize("is_first", [True, False])
async def test_late_write_of_a_cancelled_party_does_not_count(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, is_first: bool
) -> None:
    async def delay(body: Any, forward: Forward) -> ReplyBody:
        if isinstance(command_decoder.decode(body.command), KvPut):
            cluster.proxy.intercept(Write, None)
            await asyncio.sleep(3)
        return await forward(body)

    if not is_first:
        await AsyncBarrier(other, "import", 1).arrive()
    for _ in range(2):
        cluster.proxy.intercept(Write, delay)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(AsyncBarrier(client, "import", 2).arrive(), 1)
        await asyncio.sleep(3)
        with pytest.raises(TimedOutError):
            await AsyncBarrier(other, "import", 2).arrive(wait=1)


async def test_late_withdrawal_does_not_remove_a_party_that_arrived_again(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient
) -> None:
    async def delay(body: Any, forward: Forward) -> ReplyBody:
        cluster.proxy.intercept(Write, None)
        await asyncio.sleep(3)
        return await forward(body)

    first = cluster.spawn(AsyncBarrier(client, "import", 2, party="a").arrive())
    await asyncio.sleep(1)
    cluster.proxy.intercept(Write, delay)
    first.cancel()
    await asyncio.sleep(1)
    restarted = cluster.spawn(AsyncBarrier(other, "import", 2, party="a").arrive())
    await asyncio.sleep(1)
    cluster.proxy.error = DeniedError("the first process has exited")
    await asyncio.sleep(2)
    await AsyncBarrier(other, "import", 2, party="b").arrive(wait=1)
    await restarted


async def test_leader_rewrites_its_deleted_key_after_a_retryable_error(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient
) -> None:
    async with client.election("lead", "a", ttl=300) as election:
        cluster.proxy.on_request = lambda request: (
            NoLeaderError("no quorum") if isinstance(command_of(request), KvPut) else None
        )
        await other.kv_delete("lead/.lock")
        await eventually(lambda: election.error)
        cluster.proxy.on_request = None
        await asyncio.sleep(15)
        assert (await other.leader("lead"), election.error) == ((b"a", election.session), None)


async def test_empty_run_id_is_refused(other: AsyncClient) -> None:
    with pytest.raises(InvalidError, match="the run id of 'job' is empty"):
        await run_once_async(other, "job", "", lambda _: pytest.fail("started"))


# --- semaphores ------------------------------------------------------------------------------------------------------


async def test_deleted_keys_admit_no_more_waiters_than_the_limit(cluster: UnitCluster, other: AsyncClient) -> None:
    admitted: list[Any] = []

    async def hold() -> None:
        async with other.lock("pool", limit=2) as slot:
            admitted.append(slot)
            await asyncio.Event().wait()

    for _ in range(7):
        cluster.spawn(hold())
    await asyncio.sleep(1)
    await cluster.apply(KvDeleteTree("pool/"))
    await asyncio.sleep(3)
    assert [slot.lost.is_set() for slot in admitted] == [True, True, False, False]


@pytest.mark.parametrize("limit", [1, 2])
async def test_session_that_vanishes_before_its_first_request_is_replaced(
    cluster: UnitCluster, client: AsyncClient, limit: int
) -> None:
    created: list[str] = []

    def on_reply(request: Request, reply: Any) -> Any:
        if isinstance(command := command_of(request), CreateSession):
            created.append(command.id)
            if len(created) == 1:
                cluster.state.done(DestroySession(command.id))
        return reply

    cluster.proxy.on_reply = on_reply
    async with client.lock("pool", limit=limit) as lock:
        assert lock.session == created[1]


async def test_waiter_whose_session_is_destroyed_waits_in_a_new_one(other: AsyncClient) -> None:
    async with other.lock("pool", limit=2), other.lock("pool", limit=2):
        waiter = other.lock("pool", limit=2, ttl=300)
        waiting = asyncio.create_task(waiter.acquire())
        await asyncio.sleep(1)
        await other.destroy_session(destroyed := waiter.session)
        await asyncio.sleep(1)
    await waiting
    assert waiter.session != destroyed
    await waiter.release()


async def test_only_live_holders_fix_the_limit(other: AsyncClient) -> None:
    dead = other.lock("pool", limit=3)
    await dead.acquire()
    with pytest.raises(ConflictError, match="limit 3, not 5"):
        await other.lock("pool", limit=5).acquire()
    assert await other.kv_keys("pool/") == ("pool/.lock", f"pool/{dead.session}")
    await other.destroy_session(dead.session)
    async with other.lock("pool", limit=5, wait=0) as slot:
        await asyncio.sleep(1)
        slot.check()
