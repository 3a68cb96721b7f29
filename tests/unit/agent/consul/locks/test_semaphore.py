"""The client's semaphores share their keys with those of Consul's clients."""

import asyncio
import json

import pytest

from coordd.client._async.lock import AsyncLock
from coordd.client.recipes.locks import LockSettings
from coordd.errors import ConflictError, LockLostError, NoPathError, OutcomeUnknownError
from coordd.messages.command import KvDeleteTree, KvPut
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.proxy import query_of

FLAGS = 0xE0F69A2BAA414DE0


def semaphore(consul: ConsulApi, wait: float | None = None, limit: int = 2) -> AsyncLock:
    return AsyncLock(consul.cluster.agent_client, LockSettings("pool", wait=wait, places=limit))


async def holders(consul: ConsulApi) -> list[str]:
    response = await consul.get("/v1/kv/pool/.lock?raw")
    return list(json.loads(response.body)["Holders"]) if response.status == 200 else []


async def test_holders_are_bounded_by_the_limit(consul: ConsulApi) -> None:
    async with semaphore(consul) as first:
        second = semaphore(consul)
        await second.acquire()
        assert sorted(await holders(consul)) == sorted([first.session, second.session])
        with pytest.raises(ConflictError, match="all 2 slots"):
            await semaphore(consul, wait=0).acquire()
        third = semaphore(consul)
        waiting = asyncio.ensure_future(third.acquire())
        await asyncio.sleep(0.05)
        assert not waiting.done()
        await second.release()
        await asyncio.wait_for(waiting, 30)
        assert sorted(await holders(consul)) == sorted([first.session, third.session])
        await third.release()
    assert (await consul.get("/v1/kv/pool/?keys")).status == 404


async def test_slots_of_consul_clients_count_until_their_session_ends(consul: ConsulApi) -> None:
    theirs = await consul.session(Behavior="delete", LockDelay=0)
    await consul.put(f"/v1/kv/pool/{theirs}?acquire={theirs}&flags={FLAGS}")
    content = {"Limit": 2, "Holders": {theirs: True}}
    await consul.put(f"/v1/kv/pool/.lock?cas=0&flags={FLAGS}", content)
    async with semaphore(consul) as ours:
        assert sorted(await holders(consul)) == sorted([theirs, ours.session])
        with pytest.raises(ConflictError):
            await semaphore(consul, wait=0).acquire()
        await consul.put(f"/v1/session/destroy/{theirs}")
        async with semaphore(consul, wait=0) as other:
            assert sorted(await holders(consul)) == sorted([other.session, ours.session])


async def test_semaphore_conflicts_with_another_limit(consul: ConsulApi) -> None:
    async with semaphore(consul):
        for limit in (1, 3):
            with pytest.raises(ConflictError):
                await semaphore(consul, wait=0, limit=limit).acquire()


@pytest.mark.parametrize("restored", [False, True])
async def test_holder_loses_its_slot_if_its_keys_are_deleted_or_restored(consul: ConsulApi, restored: bool) -> None:
    """The session is still valid, but another client could take the slot."""
    lock = semaphore(consul)
    await lock.acquire()
    lock_key = await consul.get("/v1/kv/pool/.lock?raw")
    await consul.cluster.apply(KvDeleteTree("pool/"))
    if restored:
        for key, value in ((lock.session, b""), (".lock", lock_key.body)):
            await consul.cluster.apply(KvPut(f"pool/{key}", value, flags=FLAGS))
    await asyncio.wait_for(lock.lost.wait(), 30)
    with pytest.raises(LockLostError, match="deleted or replaced"):
        lock.check()


async def test_holder_that_loses_read_permission_on_its_slot_is_notified(consul: ConsulApi) -> None:
    cluster, lock = consul.cluster, semaphore(consul)
    await lock.acquire()
    await cluster.enable_acls()
    await cluster.put_token("sessions", {"session_prefix": {"": "write"}})
    cluster.agent_client.token = "sessions"
    await cluster.apply(KvPut("pool/other", b""))
    await asyncio.wait_for(lock.lost.wait(), 30)
    with pytest.raises(LockLostError, match="may no longer read"):
        lock.check()


async def test_holder_keeps_its_slot_during_a_partition(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """The semaphore may be in another datacenter. The session stays valid while renewals arrive in time."""
    monkeypatch.setattr("coordd.client.recipes.locks.PAUSE_S", 0.01)
    lock, faults = semaphore(consul), [NoPathError("cut"), OutcomeUnknownError("no answer")]
    await lock.acquire()
    consul.cluster.proxy.on_request = lambda request: faults.pop() if faults and query_of(request) else None
    await consul.cluster.apply(KvDeleteTree("pool/"))
    await asyncio.wait_for(lock.lost.wait(), 30)
    assert not faults
    with pytest.raises(LockLostError, match="deleted or replaced"):
        lock.check()
