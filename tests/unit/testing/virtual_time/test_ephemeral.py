"""Tests the renewal of an ephemeral key on virtual time."""

import asyncio

from coordd.client import AsyncEphemeralKey
from coordd.errors import ConflictError
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster

TTL = 1.0


async def test_async_ephemeral_key_is_renewed_recreated_and_deleted(cluster: UnitCluster) -> None:
    client = cluster.client()
    async with AsyncEphemeralKey(client, "workers/1", ttl=TTL):
        pair = await client.kv_get("workers/1")
        assert pair is not None
        await asyncio.sleep(5 * TTL)
        assert await client.kv_get("workers/1") == pair
        await client.destroy_session(pair.session)
        await eventually(lambda: client.kv_get("workers/1"))
    assert await client.kv_get("workers/1") is None


async def test_earlier_process_does_not_take_its_key_back_from_a_later_one(cluster: UnitCluster) -> None:
    client = cluster.client()
    async with AsyncEphemeralKey(client, "workers/1", "old", ttl=TTL):
        old = await client.kv_get("workers/1")
        assert old is not None
        async with AsyncEphemeralKey(client, "workers/1", "new", ttl=3600):
            new = await client.kv_get("workers/1")
            await client.destroy_session(old.session)
            await asyncio.sleep(3 * TTL)
            assert await client.kv_get("workers/1") == new
        await eventually(lambda: client.kv_get("workers/1"))
    assert await client.kv_get("workers/1") is None


async def test_ephemeral_key_reports_and_spares_a_permanent_key_in_its_place(cluster: UnitCluster) -> None:
    client = cluster.client()
    async with AsyncEphemeralKey(client, "workers/1", ttl=TTL) as key:
        await client.kv_delete("workers/1")
        await client.kv_put("workers/1", "permanent")
        await eventually(lambda: isinstance(key.error, ConflictError))
    assert await client.kv_get("workers/1") is not None
    assert key.error is None
