"""Tests the renewal of an ephemeral key on virtual time."""

import asyncio

from coordd.client import AsyncEphemeralKey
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
