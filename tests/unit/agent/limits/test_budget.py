"""A burst of large requests is spread over iterations of the event loop, however it arrives."""

import asyncio
import json
from collections.abc import AsyncIterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from coordd_agent.access.budget import BYTES_PER_ITERATION, ORDINARY_BYTES, SMALL_BYTES, LoopBudget
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.stream import frame
from coordd_agent.etcd.method import FastCall, Method
from coordd_agent.httpserver.reply import await_reply
from coordd_agent.httpserver.request import Incoming
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import DATA, END_HEADERS, END_STREAM, GREETING, HEADERS, Http2Link, header_block

SIZE, COUNT = 16_000, 100
BODY = framed(wire.PutRequest(value=bytes(SIZE)))
STREAMS = range(1, 2 * COUNT, 2)


class Handlers:
    """Methods of each kind, which count their requests."""

    def __init__(self) -> None:
        self.count = 0
        self.methods = [
            Method("t/unary", "unary", "PutRequest", self._unary),
            Method("t/fast", "fast", "PutRequest", self._unary, start=self._start),
            Method("t/stream", "stream", "PutRequest", self._stream, is_stream=True),
        ]

    async def _unary(self, caller: Caller, request: Any) -> Any:
        self.count += 1
        return wire.PutResponse()

    def _start(self, call: FastCall, caller: Caller, request: Any) -> None:
        self.count += 1
        call.respond(b"")

    async def _stream(self, caller: Caller, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            yield await self._unary(caller, request)

    async def assert_all_arrive_gradually(self) -> None:
        counts = [0]
        for _ in range(COUNT):
            counts.append(self.count)
            await asyncio.sleep(0)
        assert self.count == COUNT
        assert max(after - before for before, after in pairwise(counts)) * SIZE <= 2 * BYTES_PER_ITERATION


@pytest.mark.parametrize(
    ("method", "last_bytes"), [("fast", 0), ("fast", 1), ("unary", 0), ("unary", 1), ("stream", 1)]
)
async def test_uploads_that_end_together(method: str, last_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    handlers = Handlers()
    link, cut = Http2Link(handlers.methods), len(BODY) - last_bytes
    monkeypatch.setattr(type(link.backend), "is_fresh", True)
    link.to_server += GREETING
    for stream in STREAMS:
        link.to_server += frame(HEADERS, END_HEADERS, stream, header_block(method)) + frame(DATA, 0, stream, BODY[:cut])
    await link.settle()
    link.to_server += b"".join(frame(DATA, END_STREAM, stream, BODY[cut:]) for stream in STREAMS)
    link.deliver()
    await handlers.assert_all_arrive_gradually()
    await link.disconnect()


@pytest.mark.parametrize("method", ["unary", "stream"])
async def test_json_requests_of_many_connections_that_resume_together(method: str) -> None:
    handlers, backend = Handlers(), Http2Link().backend
    browsers: Any = SimpleNamespace(rejection_reason=lambda headers: "")
    gateway = JsonGateway(backend, {each.path: each for each in handlers.methods}, browsers)
    body = json.dumps({"value": "A" * SIZE}).encode()
    backend.prepared.clear()
    requests = (Incoming("POST", f"/v3/{method}".encode(), b"", {}, body=body) for _ in range(COUNT))
    replies = asyncio.gather(*(await_reply(gateway.answer(request)) for request in requests))
    await asyncio.sleep(0)
    backend.prepared.set()
    await handlers.assert_all_arrive_gradually()
    assert {reply.status for reply in await replies} == {200}


@pytest.mark.parametrize("method", ["unary", "stream"])
async def test_disconnect_drops_waiting_requests(method: str) -> None:
    handlers = Handlers()
    link = Http2Link(handlers.methods)
    link.to_server += GREETING
    for stream in STREAMS:
        link.to_server += frame(HEADERS, END_HEADERS, stream, header_block(method)) + frame(
            DATA, END_STREAM, stream, BODY
        )
    link.deliver(len(link.to_server))
    await asyncio.sleep(0)
    await link.disconnect()
    assert 0 < handlers.count < COUNT
    await asyncio.sleep(0)
    assert link.backend.budget.try_acquire(SIZE)


async def test_smaller_requests_overtake_larger_ones() -> None:
    budget = LoopBudget()
    assert budget.try_acquire(10 * BYTES_PER_ITERATION)
    assert not budget.try_acquire(ORDINARY_BYTES + 1)
    assert all(budget.try_acquire(ORDINARY_BYTES) for _ in range(BYTES_PER_ITERATION // ORDINARY_BYTES))
    assert not budget.try_acquire(SMALL_BYTES + 1)
    assert budget.try_acquire(SMALL_BYTES)


async def test_steady_load_never_waits() -> None:
    budget = LoopBudget()
    for _ in range(COUNT):
        assert all(budget.try_acquire(1000) for _ in range(100))
        await asyncio.sleep(0)


async def test_callers_share_bytes_equally() -> None:
    budget, order = LoopBudget({"large", "small"}), list[str]()

    async def work(token: str, size: int) -> None:
        await budget.next_slice(token, size)
        order.append(token)

    invented = [work(f"invented-{number}", 4 * SIZE) for number in range(20)]
    await asyncio.gather(
        *invented, *(work("large", 4 * SIZE) for _ in range(20)), *(work("small", SIZE) for _ in range(20))
    )
    first = order[:30]  # a third of the bytes for each, with all invented tokens as one caller
    assert (first.count("large"), first.count("small")) == (5, 20)
