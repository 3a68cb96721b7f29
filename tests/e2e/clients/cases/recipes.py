"""Cases for the recipes."""

import asyncio
import json
from typing import Any

import pytest

from coordd.client import AsyncBarrier, AsyncClient, AsyncRateLimit, AsyncShards, AsyncWorkQueue, request_types
from coordd.errors import InvalidError, LockLostError, NoJobError, TimedOutError
from coordd.messages.local import DeregisterService
from tests.e2e.clients.deployment import ROOT_TOKEN
from tests.e2e.clients.trial import LONG_TTL_S, Trial
from tests.support.waiting import TIMEOUT_S


async def ephemeral_key_is_kept_or_reports_why_not(t: Trial) -> None:
    async with t.library.EphemeralKey(t.client, t.name, "1", ttl=t.ttl) as key:
        created = await t.stored()
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until_reported(key)
        await t.fault_ends()
        assert t.fault.is_outage or await t.stored() == created
        await t.admin.kv_delete(t.name)
        assert (await t.until(t.stored, "the key to return")).value == b"1"
        await t.until(lambda: key.error is None, "`error` to be cleared")
    assert await t.stored() is None


async def service_is_kept_or_reports_why_not(t: Trial) -> None:
    async def ports() -> list[int]:
        return [entry.port for entry in await t.admin.instances(t.name)]

    async def is_deregistered() -> bool:
        return not await ports()

    async with t.library.Service(t.client, t.name, port=80, ttl=t.ttl) as service:
        assert await t.until(ports, "the instance") == [80]
        await t.fault_begins()
        if t.fault.is_outage and t.fault.stops_agent:
            await t.until_reported(service)
        await t.fault_ends()
        assert t.fault.is_outage or await ports() == [80]
        await t.until(ports, "the instance")
        async with AsyncClient(agent=str(t.agent.socket), token=ROOT_TOKEN, timeout=TIMEOUT_S) as operator:
            body: Any = DeregisterService(service.id)
            await operator.ask(request_types.request(body))
        await t.until(lambda: asyncio.to_thread(lambda: service.id in t.agent.services()), "a new registration")
        assert await t.until(ports, "the instance") == [80]
        await t.until(lambda: service.error is None, "`error` to be cleared")
    await t.until(is_deregistered, "the instance to leave")


async def barrier_opens_when_all_have_arrived(t: Trial) -> None:
    barrier = t.library.Barrier(t.client, t.name, 2, party="tested")
    arriving = t.start(barrier.arrive())
    await t.until(t.stored, "the first party")
    await t.fault_ends()
    assert not arriving.done(), arriving
    await AsyncBarrier(t.admin, t.name, 2).arrive()
    await arriving
    assert barrier.error is None
    with pytest.raises(TimedOutError):
        await barrier.arrive(wait=0.1)


async def waits_that_begin_under_the_fault_report_it(t: Trial) -> None:
    barrier = t.library.Barrier(t.client, f"{t.name}/barrier", 1)
    queue = t.library.WorkQueue(t.client, f"{t.name}/queue", ttl=LONG_TTL_S)
    await queue.put("mail")
    await t.fault_begins()
    arriving, taking = t.start(barrier.arrive(wait=LONG_TTL_S)), t.start(queue.take(wait=LONG_TTL_S))
    if t.fault.is_outage:
        await t.until_reported(barrier, f"{t.name}/barrier")
        await t.until_reported(queue, f"{t.name}/queue")
    await t.fault_ends()
    await arriving
    assert (await t.client.kv_get(f"{t.name}/barrier")).version == 1
    async with await taking as job:
        assert job.value == b"mail"
    assert (barrier.error, queue.error) == (None, None)


async def rate_limit_follows_its_members(t: Trial) -> None:
    async with t.library.RateLimit(t.client, t.name, 1000, ttl=LONG_TTL_S) as limit:
        await t.fault_begins()
        await limit.wait()
        await t.fault_ends()
        async with AsyncRateLimit(t.admin, t.name, 1000, ttl=LONG_TTL_S):
            await t.until(lambda: (limit.members, limit.error) == (2, None), "two members")


async def rate_limit_stops_in_an_outage(t: Trial) -> None:
    async def is_stopped() -> bool:
        try:
            await limit.wait()
        except LockLostError:
            return True
        return False

    async with t.library.RateLimit(t.client, t.name, 1000, ttl=t.ttl) as limit:
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until(is_stopped, "the limit to refuse")
            await t.until_reported(limit)
        await t.fault_ends()
        assert await is_stopped() == t.fault.is_outage


async def shards_are_kept_and_handed_over(t: Trial) -> None:
    async with t.library.Shards(t.client, t.name, 2, ttl=LONG_TTL_S) as shards:
        changes = shards.changes()
        assert sorted((await anext(changes)).gained) == [0, 1]
        following = t.start(anext(changes))
        await t.fault_ends()
        assert not following.done(), following
        async with AsyncShards(t.admin, t.name, 2, ttl=LONG_TTL_S):
            (leaving,) = (await following).leaving
        shards.lock(1 - leaving).check()
        assert shards.error is None


async def shards_stop_in_an_outage(t: Trial) -> None:
    async with t.library.Shards(t.client, t.name, 1, ttl=t.ttl) as shards:
        assert list((await anext(shards.changes())).gained) == [0]
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until(shards.lock(0).lost.is_set, "the loss of the shard")
            await t.until_reported(shards)
        await t.fault_ends()
        assert shards.lock(0).lost.is_set() == t.fault.is_outage


async def job_is_queued_once(t: Trial) -> None:
    queue = t.library.WorkQueue(t.client, t.name, ttl=LONG_TTL_S)
    await t.write(lambda: queue.put("mail"), lambda: t.admin.kv_keys(t.name))
    async with await queue.take() as job:
        assert (job.value, job.failures) == (b"mail", 0)
        job.lock.check()
    with pytest.raises(NoJobError):
        await queue.take(wait=0)


async def waiting_worker_gets_a_job(t: Trial) -> None:
    queue = t.library.WorkQueue(t.client, t.name, ttl=LONG_TTL_S, tries=2, backoff=0)
    taking = t.start(queue.take(wait=LONG_TTL_S))
    await t.fault_ends()
    await AsyncWorkQueue(t.admin, t.name).put("mail")
    with pytest.raises(ZeroDivisionError):
        async with await taking:
            raise ZeroDivisionError
    job = await queue.take()
    assert (job.failures, queue.error) == (1, None)
    await queue.put_back(job)
    await job.lock.release()
    async with await queue.failed.take() as job:
        assert job.value == b"mail"


async def job_that_ends_under_the_fault_is_done(t: Trial) -> None:
    queue = t.library.WorkQueue(t.client, t.name, ttl=LONG_TTL_S)
    await queue.put("mail")
    job = await queue.take()

    async def work() -> None:
        async with job:
            job.lock.check()

    await t.outlast(work)
    assert await t.admin.kv_keys(t.name) == ()


async def run_that_ends_under_the_fault_is_recorded(t: Trial) -> None:
    runs: list[str] = []

    async def work(lock: Any) -> None:
        runs.append(lock.name)
        await t.round.began.wait()

    running = t.start(t.library.run_once(t.client, t.name, "monday", work, ttl=LONG_TTL_S))
    await t.until(lambda: runs or running.done(), "the work to begin")
    await t.fault_ends()
    assert await running
    assert not await t.library.run_once(t.client, t.name, "monday", work, ttl=LONG_TTL_S)
    assert runs == [t.name]


async def leader_whose_work_ends_under_the_fault_resigns(t: Trial) -> None:
    terms: list[int] = []

    async def work(election: Any) -> str:
        terms.append(election.token)
        await t.round.began.wait()
        return "done"

    running = t.start(t.library.run_as_leader(t.client, t.name, work, value="host 1", ttl=LONG_TTL_S))
    await t.until(lambda: terms or running.done(), "the work to begin")
    await t.fault_ends()
    assert (await running, len(terms)) == ("done", 1)


async def periodic_job_continues_after_the_fault(t: Trial) -> None:
    runs: list[int] = []

    async def work(lock: Any) -> object:
        runs.append(lock.token)
        await t.round.began.wait()
        return (each for each in runs) if len(runs) > 1 else None  # only such a mistake ends a thread's loop

    running = t.start(t.library.run_every(t.client, t.name, 1, work, ttl=LONG_TTL_S))
    await t.until(lambda: runs or running.done(), "the work to begin")
    await t.fault_ends()
    with pytest.raises(InvalidError, match="work returned a generator"):
        await running
    assert len(json.loads((await t.admin.kv_get(f"{t.name}/.done/turns")).value)) == 1


async def periodic_job_finishes_its_run_when_it_is_closed(t: Trial) -> None:
    runs: list[tuple[int, object]] = []

    async def work(target: Any) -> None:
        run = t.library.wrap(target)
        runs.append((run.scheduled_at.year, run.last_success))
        await t.round.began.wait()

    job = t.library.PeriodicJob(t.client, t.name, 10**10, work, ttl=LONG_TTL_S)
    async with await job.start():
        await t.until(lambda: runs, "the work to begin")
        assert (job.name, job.error) == (t.name, None)
        closing = t.start(job.close())
        await t.fault_ends()
        await closing
    assert runs == [(1970, None)]
    assert await t.admin.kv_get(f"{t.name}/.done")


async def caches_and_service_work_without_a_block(t: Trial) -> None:
    await t.admin.kv_put(f"{t.name}/limit", "1")
    service = t.library.Service(t.client, t.name, port=80, ttl=LONG_TTL_S)
    keys, instances = t.library.KvCache(t.client, f"{t.name}/"), t.library.ServiceCache(t.client, t.name)
    for each in (service, keys, instances):
        await each.close()
        assert (await each.start()).target is each.target
        t.stack.push_async_callback(each.close)
    await service.start()
    await t.until(lambda: instances.instances, "the instance")
    await service.close()
    await t.until(lambda: not instances.instances, "the deregistration")
    for cache in (keys, instances):
        await cache.close()
        await t.until(cache.freshness.age, "the closed cache to age")
    assert json.dumps(keys.values) == '{"limit": "1"}'
    with pytest.raises(TypeError, match="read-only"):
        keys.values["limit"] = "2"
    await t.fault_ends()
