"""An etcd client is cut off from its agent, and neither side sees the connection close."""

import asyncio
from dataclasses import replace

import pytest

from coordd_agent.etcd.connection import wire
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.grpc import Call

pytestmark = pytest.mark.slow

WATCH, PUT = "etcdserverpb.Watch/Watch", "etcdserverpb.KV/Put"


async def create_watch(call: Call) -> None:
    call.send(wire.WatchRequest(create_request={"key": b"a"}).SerializeToString())
    assert wire.WatchResponse.FromString(await call.receive()).created


async def next_value(call: Call) -> bytes:
    (event,) = wire.WatchResponse.FromString(await call.receive()).events
    return bytes(event.kv.value)


async def test_watch_survives_an_outage_of_its_client(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent("h1")
    with host.grpc(WATCH) as call:
        await create_watch(call)
        await asyncio.sleep(100)  # a call answers PINGs only while it receives
        await host.etcd(PUT, key=b"a", value=b"1")
        assert await next_value(call) == b"1"


async def test_only_a_silent_connection_is_evicted_at_the_limit(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent("h1")
    await host.stop()
    assert host.settings.http is not None
    host.settings = replace(host.settings, http=replace(host.settings.http, connections=3))
    await host.start()
    with host.grpc(WATCH) as healthy, host.grpc(WATCH) as recovered, host.grpc(WATCH) as silent:
        for call in (healthy, recovered, silent):
            await create_watch(call)
        values = [asyncio.create_task(next_value(healthy))]
        await asyncio.sleep(70)
        values.append(asyncio.create_task(next_value(recovered)))
        await asyncio.sleep(0.01)
        await host.etcd(PUT, key=b"a", value=b"1")
        assert await asyncio.gather(*values) == [b"1", b"1"]
        with pytest.raises(ConnectionResetError):
            await silent.receive()
