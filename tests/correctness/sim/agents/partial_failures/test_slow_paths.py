"""A client bypasses a slow path to a server, and keeps waiting at an overloaded leader. Times are virtual."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

from coordd.client import request_types
from coordd.client.protocol import core
from coordd.messages import write_batch
from coordd.messages.client import Read, Write
from coordd.messages.codec import decode_request
from coordd.messages.query import KvGet
from coordd.server.requests import client_handler, inbox
from tests.correctness.sim.agents.cluster import CLIENT_HOST, SimulatedCluster
from tests.correctness.sim.agents.partial_failures.contract import RESUME_S, lasting_problems
from tests.correctness.sim.agents.server import SocketServer

pytestmark = pytest.mark.slow

PER_S = 5
FAST_S = 0.5


@pytest.fixture
async def cluster(cluster_of_three: SimulatedCluster) -> SimulatedCluster:
    return cluster_of_three


async def latencies(request: Callable[[], Awaitable[object]], seconds: int) -> list[float]:
    """Start `PER_S` requests a second, and return how long each one took."""

    async def timed(number: int) -> float:
        await asyncio.sleep(number / PER_S)
        began = time.monotonic()
        await request()
        return time.monotonic() - began

    return await asyncio.gather(*map(timed, range(seconds * PER_S)))


@pytest.mark.parametrize(
    ("method", "direction", "delay_s", "ramp_s"),
    [
        ("PUT", "replies", 8, 20),
        pytest.param("PUT", "requests", 8, 4, marks=pytest.mark.extended),
        ("PUT", "replies", 2.5, 0),
        ("GET", "requests", 8, 20),
        pytest.param("GET", "replies", 8, 4, marks=pytest.mark.extended),
    ],
)
async def test_slow_path_to_the_leader_is_bypassed_until_it_recovers(
    cluster: SimulatedCluster, method: str, direction: str, delay_s: float, ramp_s: float
) -> None:
    host = await cluster.start_agent("h1")
    await cluster.client().kv_put("a", b"")

    async def request() -> None:
        assert (await host.http(method, "/v1/kv/a")).status == 200

    await request()
    link = (cluster.leader.name, "h1") if direction == "replies" else ("h1", cluster.leader.name)
    undo = cluster.switch.delay([link], delay_s, ramp_s)
    waits = await latencies(request, 14)
    assert max(waits) <= RESUME_S
    assert max(waits[8 * PER_S :]) <= FAST_S

    undo()
    await asyncio.sleep(delay_s + RESUME_S)
    forwarded = host.agent._client.forwarded_requests
    await request()
    assert host.agent._client.forwarded_requests == forwarded > 0
    assert await lasting_problems(cluster) == {}


async def test_stale_reads_leave_a_server_with_a_slow_path(cluster: SimulatedCluster) -> None:
    client, read = cluster.client(), request_types.request(Read(KvGet("a"), "stale"))
    await client.ask(read)
    await asyncio.sleep(1)
    [server] = [each for each in cluster.servers.values() if each.address == client._core.root.servers.preferred]
    cluster.switch.delay([(server.name, CLIENT_HOST)], 8, ramp_s=10)
    assert max(await latencies(lambda: client.ask(read), 12)) <= RESUME_S


async def test_blocking_query_leaves_a_slow_path(cluster: SimulatedCluster) -> None:
    host, writer = await cluster.start_agent("h1"), cluster.client()
    index = (await writer.kv_put("a", b"0")).index
    waiter = asyncio.ensure_future(host.http("GET", f"/v1/kv/a?index={index}"))
    undo = cluster.switch.delay([(cluster.leader.name, "h1")], 8, ramp_s=10)
    await latencies(lambda: host.http("PUT", "/v1/kv/b"), 10)
    index = (await writer.kv_put("a", b"1")).index
    assert (await asyncio.wait_for(waiter, FAST_S)).json[0]["ModifyIndex"] == index
    assert await lasting_problems(cluster, undo) == {}


def overload(server: SocketServer, cost_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply backpressure for `cost_s` after each request that is not urgent."""
    handler, busy_until = server.parts.clients, 0.0
    handle = handler.api.handle

    def handle_slowly(connection: bytes, frame: bytes, now: float) -> int:
        nonlocal busy_until
        if not inbox.is_urgent(frame):
            busy_until = now + cost_s
        return handle(connection, frame, now)

    monkeypatch.setattr(handler.api, "handle", handle_slowly)
    monkeypatch.setattr(client_handler, "_MESSAGES", 1)
    monkeypatch.setattr(type(handler), "full", property(lambda self: self is handler and server.now() < busy_until))


@pytest.mark.parametrize("inbox_size", [inbox.MAX_MESSAGES, 2], ids=["backlog", "full inbox"])
@pytest.mark.parametrize("kind", [Write, Read])
async def test_overloaded_leader_gets_each_request_once(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, kind: type, inbox_size: int
) -> None:
    monkeypatch.setattr(core, "_KEEPALIVE_S", 600.0)  # a write that a keepalive overtakes counts as lost
    client, sent = cluster.client(timeout=60), Counter[type]()

    def count(sender: str, receiver: str, frame: bytes, is_request: bool) -> None:
        if frame[1:4] == write_batch.TAG:
            sent[Write] += len(write_batch.decode_batch(frame).writes)
        elif is_request:
            sent[type(decode_request(frame).body)] += 1

    await client.kv_get("a")
    if kind is Write:
        await client.kv_put("a", b"")
    cluster.switch.on_send = count
    monkeypatch.setattr(inbox, "MAX_MESSAGES", inbox_size)
    overload(cluster.leader, 0.35, monkeypatch)
    waits = await latencies(lambda: client.kv_put("a", b"") if kind is Write else client.kv_get("a"), 7)
    assert max(waits) > RESUME_S
    assert (sent[kind], client.forwarded_requests) == (len(waits), 0)
