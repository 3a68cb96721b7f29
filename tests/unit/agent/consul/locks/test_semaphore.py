"""Locks with several places, taken as Consul's clients do, over the whole application."""

import asyncio
import json

import msgspec
import pytest

from coordd.client._async.lock import AsyncLock
from coordd.client._async.renewer import AsyncRenewer
from coordd.client.locks import LockSettings
from coordd.errors import ConflictError, LockLostError, NoPathError, OutcomeUnknownError
from coordd.messages.command import KvDeleteTree, KvPut, RaiseFeatureLevel
from coordd.messages.query import KvPairs
from tests.unit.agent.consul.served import Served

FLAGS = 0xE0F69A2BAA414DE0


class Client:
    """As much of `AsyncClient` as a lock needs."""

    def __init__(self, served: Served) -> None:
        self.cluster = served.cluster
        self.renewer = AsyncRenewer(lambda ask: asyncio.ensure_future(self.cluster.ask(ask)))

    async def ask(self, ask):  # type: ignore[no-untyped-def]
        return await self.cluster.ask(ask)

    async def agent_obstacle(self) -> None:
        """No agent of an earlier version stands in the way."""

    async def follow(self, steps):  # type: ignore[no-untyped-def]
        try:
            ask = next(steps)
            while True:
                try:
                    result = await self.cluster.ask(ask)
                except Exception as error:
                    ask = steps.throw(error)
                else:
                    ask = steps.send(result)
        except StopIteration as stop:
            return stop.value


def place(served: Served, wait: float | None = None, places: int = 2) -> AsyncLock:
    return AsyncLock(Client(served), LockSettings("pool", wait=wait, places=places))  # type: ignore[arg-type]


async def holders(served: Served) -> list[str]:
    got = await served.get("/v1/kv/pool/.lock?raw")
    return list(json.loads(got.body)["Holders"]) if got.status == 200 else []


async def test_holders_are_bounded_by_the_limit(served: Served) -> None:
    async with place(served) as first:
        second = place(served)
        await second.acquire()
        assert sorted(await holders(served)) == sorted([first.session, second.session])
        with pytest.raises(ConflictError, match="all 2 slots"):
            await place(served, wait=0).acquire()
        third = place(served)
        waiting = asyncio.ensure_future(third.acquire())
        await asyncio.sleep(0.05)
        assert not waiting.done()
        await second.release()
        await asyncio.wait_for(waiting, 30)
        assert sorted(await holders(served)) == sorted([first.session, third.session])
        await third.release()
    assert (await served.get("/v1/kv/pool/?keys")).status == 404


async def test_slots_of_consul_clients_count_until_their_session_ends(served: Served) -> None:
    theirs = await served.session(Behavior="delete", LockDelay=0)
    await served.put(f"/v1/kv/pool/{theirs}?acquire={theirs}&flags={FLAGS}")
    content = {"Limit": 2, "Holders": {theirs: True}}
    await served.put(f"/v1/kv/pool/.lock?cas=0&flags={FLAGS}", content)
    async with place(served) as ours:
        assert sorted(await holders(served)) == sorted([theirs, ours.session])
        with pytest.raises(ConflictError):
            await place(served, wait=0).acquire()
        await served.put(f"/v1/session/destroy/{theirs}")
        async with place(served, wait=0) as other:
            assert sorted(await holders(served)) == sorted([other.session, ours.session])


async def test_a_name_is_used_in_one_way_at_a_time(served: Served) -> None:
    world = served.cluster.world
    if world.machine.feature_level < 2:
        world.done(RaiseFeatureLevel(world.term, 2))
    async with place(served):
        for places in (1, 3):
            with pytest.raises(ConflictError):
                await place(served, wait=0, places=places).acquire()


@pytest.mark.parametrize("restored", [False, True])
async def test_a_holder_whose_keys_are_deleted_or_restored_gives_up(served: Served, restored: bool) -> None:
    """Its session lives on, but somebody else can have the place."""
    lock = place(served)
    await lock.acquire()
    list_of_places = await served.get("/v1/kv/pool/.lock?raw")
    await served.cluster.apply(KvDeleteTree("pool/"))
    if restored:
        for key, value in ((lock.session, b""), (".lock", list_of_places.body)):
            await served.cluster.apply(KvPut(f"pool/{key}", value, flags=FLAGS))
    await asyncio.wait_for(lock.lost.wait(), 30)
    with pytest.raises(LockLostError, match="deleted or replaced"):
        lock.check()


async def test_holder_that_loses_read_permission_on_its_slot_is_notified(monkeypatch: pytest.MonkeyPatch) -> None:
    served = Served()
    lock = place(served)

    async def ask(wanted):  # type: ignore[no-untyped-def]
        return msgspec.structs.replace(await served.cluster.ask(wanted), value=KvPairs(()), filtered=True)

    await lock.acquire()
    monkeypatch.setattr(lock._client, "ask", ask)
    await served.put("/v1/kv/pool/other")
    await asyncio.wait_for(lock.lost.wait(), 30)
    with pytest.raises(LockLostError, match="may no longer read"):
        lock.check()


async def test_holder_keeps_its_slot_during_a_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is in another datacenter. The session lives as long as it is renewed in time."""
    monkeypatch.setattr("coordd.client.locks.PAUSE_SECONDS", 0.01)
    served = Served()
    lock, faults = place(served), [NoPathError("cut"), OutcomeUnknownError("no answer")]
    await lock.acquire()

    async def ask(wanted):  # type: ignore[no-untyped-def]
        if faults:
            raise faults.pop()
        return await served.cluster.ask(wanted)

    monkeypatch.setattr(lock._client, "ask", ask)
    await served.cluster.apply(KvDeleteTree("pool/"))
    await asyncio.wait_for(lock.lost.wait(), 30)
    assert not faults
    with pytest.raises(LockLostError, match="deleted or replaced"):
        lock.check()
