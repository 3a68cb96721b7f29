"""Tests the asyncio recipes, from which the blocking ones are generated."""

import asyncio
from contextlib import aclosing

import pytest

from coordd.client import (
    AsyncBarrier,
    AsyncClient,
    AsyncLock,
    AsyncRateLimit,
    AsyncShards,
    AsyncWorkQueue,
    run_once_async,
)
from coordd.errors import TimedOutError
from coordd.testing import Cluster
from tests.support.waiting import TIMEOUT_S, eventually

TTL = 3600.0


@pytest.mark.asyncio
async def test_recipes_share_one_event_loop(coordd_server: Cluster) -> None:
    async with AsyncClient(coordd_server.addresses, timeout=TIMEOUT_S) as client:
        done: list[str] = []

        async def work(lock: AsyncLock) -> None:
            lock.check()
            done.append(lock.name)

        assert sorted(
            await asyncio.gather(*(run_once_async(client, "nightly", "monday", work, ttl=TTL) for _ in range(3)))
        ) == [
            False,
            False,
            True,
        ]
        assert done == ["nightly"]

        queue = AsyncWorkQueue(client, "mails", ttl=TTL)
        await queue.put("to Ann")
        with pytest.raises(ZeroDivisionError):
            async with await queue.take():
                raise ZeroDivisionError
        async with await queue.take() as job:  # the failed job
            assert job.value == b"to Ann"
        with pytest.raises(TimedOutError):
            await queue.take(wait=0.1)

        barriers = [AsyncBarrier(client, "start", 2, party=name) for name in "ab"]
        with pytest.raises(TimedOutError):
            await barriers[0].arrive(wait=0.1)
        for _ in range(2):
            await asyncio.gather(*(barrier.arrive() for barrier in barriers))

        limits = [AsyncRateLimit(client, "api", 20, ttl=TTL) for _ in range(2)]
        async with limits[0], limits[1]:
            await eventually(lambda: [limit.members for limit in limits] == [2, 2])
            began = asyncio.get_running_loop().time()
            await asyncio.gather(*(limit.wait() for limit in limits for _ in range(5)))
            assert asyncio.get_running_loop().time() - began > 0.39  # each member gets ten per second

        async with AsyncShards(client, "index", 4, ttl=TTL) as shards, aclosing(shards.changes()) as changes:
            first = await anext(changes)
            assert sorted(first.gained) == [0, 1, 2, 3]
            shards.lock(3).check()


@pytest.mark.asyncio
async def test_cancelled_party_has_not_arrived_at_a_barrier(coordd_server: Cluster) -> None:
    async with AsyncClient(coordd_server.addresses, timeout=TIMEOUT_S) as client, asyncio.timeout(TIMEOUT_S):
        arriving = asyncio.create_task(AsyncBarrier(client, "start", 2, party="a").arrive())
        await eventually(lambda: client.kv_get("start"))
        arriving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await arriving
        with pytest.raises(TimedOutError):
            await AsyncBarrier(client, "start", 2, party="b").arrive(wait=0)
