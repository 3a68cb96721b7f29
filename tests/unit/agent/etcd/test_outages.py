"""Busy watches whose clients are unreachable, with a whole agent on virtual time."""

import asyncio
import contextlib
from typing import Any

import pytest

from coordd_agent.etcd import caller
from coordd_agent.etcd.connection.wire import WatchResponse, message_class
from coordd_agent.settings import HttpSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.grpc import Call
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

SOCKET_BYTES = 64 * 1024


class Outage:
    """Holds back what the agent sends to a client, as a full socket does."""

    def __init__(self, call: Call) -> None:
        self.transport: Any = call._stream.peer
        self.connection = self.transport._protocol
        self._unsent = bytearray()
        self.transport.write = self._write

    def _write(self, data: bytes) -> None:
        self._unsent += data
        if len(self._unsent) - len(data) <= SOCKET_BYTES < len(self._unsent):
            self.connection.pause_writing()

    def end(self) -> None:
        del self.transport.write
        self.transport.write(self._unsent)
        self.transport._loop.call_soon(self.connection.resume_writing)


async def watch(host: SimulatedHost, calls: contextlib.ExitStack, key: bytes) -> Call:
    call = calls.enter_context(host.grpc("etcdserverpb.Watch/Watch"))
    call.send(message_class("WatchRequest")(create_request={"key": key}).SerializeToString())
    assert WatchResponse.FromString(await call.receive()).created
    return call


async def put(host: SimulatedHost, key: bytes, value: bytes) -> None:
    await host.etcd("etcdserverpb.KV/Put", key=key, value=value)


async def values(call: Call, count: int) -> list[bytes]:
    received: list[bytes] = []
    while len(received) < count:
        received += [event.kv.value for event in WatchResponse.FromString(await call.receive()).events]
    return received


async def test_busy_watch_survives_an_outage_of_two_minutes() -> None:
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent()
        with contextlib.ExitStack() as calls:
            call = await watch(host, calls, b"a")
            outage = Outage(call)
            written = [bytes([number]) * 20_000 for number in range(5)]
            for value in written:
                await put(host, b"a", value)
            await asyncio.sleep(120.0)
            assert not outage.transport.is_closing()
            outage.end()
            await put(host, b"a", b"last")
            assert await values(call, 6) == [*written, b"last"]


@pytest.mark.parametrize(
    ("scarce", "full"), [("nothing", "socket"), ("connections", "socket"), ("memory", "socket"), ("memory", "window")]
)
async def test_healthy_client_is_served_beside_1000_unreachable_ones(
    monkeypatch: pytest.MonkeyPatch, scarce: str, full: str
) -> None:
    if scarce == "memory":
        monkeypatch.setattr(caller, "MAX_HELD_BYTES", 40 << 20)
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent(http=HttpSettings(connections=1000 if scarce == "connections" else 2000))
        with contextlib.ExitStack() as calls:
            outages = [Outage(await watch(host, calls, b"a")) for _ in range(1000)]
            for outage in outages if full == "window" else ():
                outage.connection.window = 60_000
            await cluster.client().kv_put("a", bytes(150_000 if scarce == "memory" else 70_000))
            await asyncio.sleep(55.0)
            assert not any(outage.transport.is_closing() for outage in outages)
            await asyncio.sleep(10.0 if full == "socket" else 50.0)
            healthy = await watch(host, calls, b"b")
            await put(host, b"b", bytes(60_000))
            assert await values(healthy, 1) == [bytes(60_000)]
            await cluster.client().kv_put("c", bytes(500_000))
            assert len((await host.etcd("etcdserverpb.KV/Range", key=b"c")).kvs[0].value) == 500_000
            if scarce != "memory":
                evicted = sum(outage.transport.is_closing() for outage in outages)
                assert evicted == (2 if scarce == "connections" else 0)
