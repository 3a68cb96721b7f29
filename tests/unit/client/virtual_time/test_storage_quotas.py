"""The library's recipes continue at the limit of a storage quota, and other writes are refused."""

import asyncio
from contextlib import suppress

import pytest

from coordd.client import AsyncClient, AsyncJobRun, AsyncPeriodicJob, AsyncWorkQueue, run_once_async
from coordd.client.transactions import put
from coordd.errors import InvalidError
from coordd.messages import jobs
from coordd.messages.command import KvPut
from coordd.messages.key_quotas import SetQuota
from tests.unit.agent.support.cluster import UnitCluster


def fill(cluster: UnitCluster) -> AsyncClient:
    for prefix in ("a/", ".jobs/a/"):
        for command in (*(KvPut(prefix + name, bytes(1 << 19)) for name in "12"), SetQuota(prefix, 1 << 20)):
            cluster.state.done(command)
    return cluster.client()


async def test_refusal_has_a_reason_and_is_permanent(cluster: UnitCluster) -> None:
    client = fill(cluster)
    for write in (
        lambda: client.kv_put("a/new", ""),
        lambda: client.transact([put("a/new", "")]),
        lambda: AsyncWorkQueue(client, "a/mail").put("job"),
    ):
        with pytest.raises(InvalidError) as refused:
            await write()
        assert (refused.value.reason, refused.value.retryable) == ("QUOTA_EXCEEDED", False)


async def test_large_job_is_retried_and_moved_to_the_dead_letters(cluster: UnitCluster) -> None:
    queue = AsyncWorkQueue(cluster.client(), "a/mail", tries=2, backoff=0)
    await queue.put(bytes(100_000))
    fill(cluster)
    for failures in range(2):
        with suppress(ZeroDivisionError):
            async with await queue.take(wait=5) as job:
                assert job.failures == failures
                raise ZeroDivisionError
    async with await queue.failed.take(wait=5) as job:
        assert len(job.value) == 100_000


async def test_run_is_recorded(cluster: UnitCluster) -> None:
    async def work(lock: object) -> None:
        await asyncio.sleep(0)

    client = fill(cluster)
    assert [await run_once_async(client, "a/nightly", turn, work) for turn in "1121"] == [True, False, True, False]


async def test_periodic_job_stores_its_failure_and_its_success(cluster: UnitCluster) -> None:
    client, errors = fill(cluster), list[str]()

    async def work(run: AsyncJobRun) -> None:
        errors.append(jobs.decode(await client.kv_get(".jobs/a/report")).error)  # type: ignore[union-attr]
        if len(errors) == 1:
            raise ValueError("\1" * 1000)  # JSON takes six bytes for each of these

    async with AsyncPeriodicJob(client, "a/report", 86_400, work) as job:
        await asyncio.sleep(10)
        assert job.error is None
    assert [error[:10] for error in errors] == ["", "ValueError"]
    assert await client.kv_get("a/report/.done") is not None
