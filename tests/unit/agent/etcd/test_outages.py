"""Busy watches whose clients are unreachable, with a whole agent on virtual time."""

import asyncio
import contextlib
import json
from base64 import b64decode, b64encode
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


class JsonWatch:
    """A watch through the JSON gateway, over HTTP/1.1."""

    def __init__(self, host: SimulatedHost, key: bytes) -> None:
        self._reader, self._stream = host.listeners[host.settings.etcd.address].connect()
        body = b'{"create_request": {"key": "%b"}}' % b64encode(key)
        self._stream.write(
            b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        )

    @classmethod
    async def start(cls, host: SimulatedHost, calls: contextlib.ExitStack, key: bytes) -> JsonWatch:
        call = cls(host, key)
        calls.callback(call._stream.close)
        await call._reader.readuntil(b"\r\n\r\n")
        assert (await call._result())["created"]
        return call

    async def _result(self) -> Any:
        size = int(await self._reader.readline(), 16)
        return json.loads(await self._reader.readexactly(size + 2))["result"]

    async def values(self, count: int) -> list[bytes]:
        received: list[bytes] = []
        while len(received) < count:
            received += [b64decode(event["kv"]["value"]) for event in (await self._result())["events"]]
        return received


class Outage:
    """Holds back what the agent sends to a client, as a full socket does."""

    def __init__(self, call: Call | JsonWatch) -> None:
        self.transport: Any = call._stream.peer
        self.connection = self.transport._protocol
        self._unsent = bytearray()
        self.transport.write = self._write
        self.transport.get_write_buffer_size = self._unsent.__len__

    def _write(self, data: bytes) -> None:
        self._unsent += data
        if len(self._unsent) - len(data) <= SOCKET_BYTES < len(self._unsent):
            self.connection.pause_writing()

    def end(self) -> None:
        del self.transport.write
        self.transport.write(self._unsent)
        self._unsent.clear()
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


async def test_busy_json_watch_survives_an_outage_of_two_minutes() -> None:
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent()
        with contextlib.ExitStack() as calls:
            call = await JsonWatch.start(host, calls, b"a")
            outage = Outage(call)
            written = [bytes([number]) * 20_000 for number in range(5)]
            for value in written:
                await put(host, b"a", value)
            await asyncio.sleep(120.0)
            assert not outage.transport.is_closing()
            held = outage.connection._answering.unsent_memory
            assert held.count > SOCKET_BYTES
            outage.end()
            await put(host, b"a", b"last")
            assert await call.values(6) == [*written, b"last"]
            assert held.count == 0


async def test_busy_json_watch_is_closed_after_15_minutes() -> None:
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent()
        with contextlib.ExitStack() as calls:
            outage = Outage(await JsonWatch.start(host, calls, b"a"))
            await put(host, b"a", bytes(70_000))
            await asyncio.sleep(890.0)
            assert not outage.transport.is_closing()
            held = outage.connection._answering.unsent_memory
            await asyncio.sleep(40.0)
            assert (outage.transport.is_closing(), held.load) == (True, 0)


@pytest.mark.parametrize("scarce", ["nothing", "connections", "memory"])
async def test_healthy_client_is_served_beside_unreachable_json_watches(
    monkeypatch: pytest.MonkeyPatch, scarce: str
) -> None:
    if scarce == "memory":
        monkeypatch.setattr(caller, "MAX_HELD_BYTES", 8 << 20)
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent(http=HttpSettings(connections=100 if scarce == "connections" else 200))
        with contextlib.ExitStack() as calls:
            outages = [Outage(await JsonWatch.start(host, calls, b"a")) for _ in range(100)]
            await cluster.client().kv_put("a", bytes(75_000))  # about 100 kB in JSON
            await asyncio.sleep(55.0)
            assert not any(outage.transport.is_closing() for outage in outages)
            await asyncio.sleep(10.0)
            healthy = await JsonWatch.start(host, calls, b"b")
            await put(host, b"b", bytes(60_000))
            assert await healthy.values(1) == [bytes(60_000)]
            remaining = sum(not outage.transport.is_closing() for outage in outages)
            if scarce == "memory":
                assert 0 < remaining * 100_000 <= caller.MAX_HELD_BYTES / 4
            else:
                assert remaining == (98 if scarce == "connections" else 100)
