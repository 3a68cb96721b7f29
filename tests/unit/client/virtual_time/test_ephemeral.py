"""Tests the renewal of an ephemeral key on virtual time."""

import asyncio

import pytest

from coordd.client import AsyncEphemeralKey
from coordd.errors import ConflictError, DeniedError
from coordd.messages.query import Transacted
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


async def test_denied_ephemeral_key_raises_denied_error(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("reader", {"key_prefix": {"": "read"}, "session_prefix": {"": "write"}})
    with pytest.raises(DeniedError, match="workers/1") as raised:
        await AsyncEphemeralKey(cluster.client("reader"), "workers/1").__aenter__()
    assert isinstance(raised.value, ConflictError)


async def test_cancelled_start_leaves_no_ephemeral_key(cluster: UnitCluster) -> None:
    other = cluster.client()
    cluster.proxy.on_reply = lambda _, reply: None if isinstance(getattr(reply, "result", reply), Transacted) else reply
    starting = asyncio.create_task(AsyncEphemeralKey(cluster.agent_client, "workers/1", ttl=3600).__aenter__())
    await eventually(lambda: other.kv_get("workers/1"))
    assert starting.cancel()
    await asyncio.sleep(1)
    assert await other.kv_get("workers/1") is None
