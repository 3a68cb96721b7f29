"""A busy gRPC client is slowed down and not refused, and the agent's memory stays bounded."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import http2, wire
from coordd_agent.etcd.connection.stream import STREAM_WINDOW, frame
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.reply import Reply
from coordd_agent.runtime.limits import REFUSALS
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import (
    DATA,
    END_HEADERS,
    END_STREAM,
    GREETING,
    HEADERS,
    RESET,
    WINDOW,
    Frame,
    Http2Link,
    header_block,
)

EMPTY = framed(wire.PutRequest())


class Gate:
    """A method that answers once the gate is open."""

    def __init__(self, *, waits: bool = False) -> None:
        self.open = asyncio.Event()
        self.entered = 0
        self.method = Method("t/gate", "", "PutRequest", self.run, waits=waits)

    async def run(self, caller: Caller, request: Any) -> Any:
        self.entered += 1
        await self.open.wait()
        return wire.PutRequest()


def calls(method: str, count: int, first: int = 1, body: bytes = EMPTY) -> bytes:
    block = header_block(method)
    streams = range(first, first + 2 * count, 2)
    return b"".join(frame(HEADERS, END_HEADERS, n, block) + frame(DATA, END_STREAM, n, body) for n in streams)


def succeeded(frames: list[Frame]) -> int:
    return sum(sent.kind == HEADERS and sent.payload.endswith(b"grpc-status\x010") for sent in frames)


async def test_any_number_of_cancellations_keeps_the_connection() -> None:
    link, block = Http2Link(), header_block("count")
    link.to_server += GREETING
    link.to_server += b"".join(
        frame(HEADERS, END_HEADERS, n, block) + frame(RESET, 0, n, bytes(4)) for n in range(1, 6000, 2)
    )
    link.to_server += calls("echo", 1, first=6001)
    assert succeeded(await link.settle()) == 1
    assert not link.closed
    await link.disconnect()


async def test_connection_stops_reading_at_its_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "MAX_BACKLOG", 20)
    gate = Gate()
    link = Http2Link([gate.method])
    link.to_server += GREETING + calls("gate", 300)
    await link.settle()
    assert (gate.entered, link.is_reading) == (20, False)
    link.server._received_at -= http2.KEEPALIVE_S
    for _ in range(3):
        link.server.expire()
    assert not link.closed, "the client is not silent; its frames are unread"
    gate.open.set()
    assert succeeded(await link.settle()) == 300
    assert link.is_reading
    await link.disconnect()


@pytest.mark.slow
async def test_calls_that_wait_for_others_have_no_limit_by_number() -> None:
    gate = Gate(waits=True)
    link = Http2Link([gate.method])
    link.to_server += GREETING + calls("gate", 10_100) + calls("echo", 1, first=30_001)
    assert succeeded(await link.settle()) == 1
    assert gate.entered == 10_100
    await link.disconnect()


async def test_blocked_reply_gets_its_window_update_despite_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "MAX_BACKLOG", 1)
    link = Http2Link()
    link.to_server += GREETING + calls("echo", 10, body=framed(wire.PutRequest(value=bytes(16_000))))
    link.to_server += frame(WINDOW, 0, 0, (1 << 20).to_bytes(4))
    assert succeeded(await link.settle()) == 10


async def test_ranges_wait_while_the_client_does_not_take_their_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(caller: Caller, request: Any) -> Any:
        return wire.PutRequest(value=bytes(60_000))

    monkeypatch.setattr(http2, "MAX_RANGES", 4)
    link = Http2Link([Method("t/range", "", "RangeRequest", read)])
    link.backend.memory.maximum = 1_000_000
    link.to_server += GREETING + calls("range", 40)
    replies = await link.settle()
    link.to_server += frame(RESET, 0, 3, bytes(4)) + frame(RESET, 0, 79, bytes(4))
    link.to_server += frame(WINDOW, 0, 0, (1 << 30).to_bytes(4))
    assert succeeded(replies + await link.settle()) == 38
    await link.disconnect()


async def test_streams_beyond_the_memory_quota_are_refused_and_counted() -> None:
    link, refusals = Http2Link(), REFUSALS.counts["etcd_memory"]
    link.backend.memory.maximum = 100_000
    block = header_block("echo") + b"\0\1a\x7f\x81\x7b" + b"v" * 15_872
    link.to_server += GREETING + b"".join(frame(HEADERS, END_HEADERS, n, block) for n in range(1, 11, 2))
    assert [sent.stream for sent in await link.settle() if sent.kind == RESET] == [7, 9]
    assert REFUSALS.counts["etcd_memory"] == refusals + 2
    await link.disconnect()


async def test_large_requests_beyond_the_memory_quota_take_turns() -> None:
    gate = Gate()
    gate.open.set()
    link, body = Http2Link([gate.method]), framed(wire.PutRequest(value=bytes(500_000)))
    link.backend.memory.maximum = 12_000_000
    unsent = {number: memoryview(body) for number in range(1, 100, 2)}
    windows, replies = dict.fromkeys(unsent, STREAM_WINDOW), []
    link.to_server += GREETING + b"".join(frame(HEADERS, END_HEADERS, n, header_block("gate")) for n in unsent)
    while ready := [number for number in unsent if unsent[number] and windows[number]]:
        for number in ready:
            size = min(windows[number], 16_384, len(unsent[number]))
            data, unsent[number] = unsent[number][:size], unsent[number][size:]
            windows[number] -= size
            link.to_server += frame(DATA, 0 if unsent[number] else END_STREAM, number, bytes(data))
        for sent in await link.settle():
            replies.append(sent)
            if sent.kind == WINDOW and sent.stream:
                windows[sent.stream] += int.from_bytes(sent.payload)
    assert succeeded(replies) == 50


async def test_stream_gets_no_window_while_its_requests_are_unread() -> None:
    async def read_one(caller: Caller, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        yield await anext(requests)
        await asyncio.Event().wait()

    link = Http2Link([Method("t/slow", "", "PutRequest", read_one, is_stream=True)])
    link.to_server += (
        GREETING + frame(HEADERS, END_HEADERS, 1, header_block("slow")) + 3 * frame(DATA, 0, 1, 3000 * EMPTY)
    )
    assert not [sent for sent in await link.settle() if sent.kind == WINDOW and sent.stream]
    await link.disconnect()


async def test_cancelled_json_request_counts_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    link, reply = Http2Link(), asyncio.get_running_loop().create_future()

    async def answer(incoming: object) -> Any:
        return await reply

    monkeypatch.setattr(link.gateway, "answer", answer)
    link.to_server += GREETING + frame(HEADERS, END_HEADERS, 1, header_block("put", "application/json"))
    link.to_server += frame(DATA, END_STREAM, 1, bytes(10_000)) + frame(RESET, 0, 1, bytes(4))
    await link.settle()
    assert len(link.backend.memory) >= 10_000
    reply.set_result(Reply(200))
    await link.disconnect()


async def test_long_error_message_fits_into_a_frame() -> None:
    async def fail(caller: Caller, request: Any) -> Any:
        raise EtcdError(5, "\U0001f600" * 10_000)

    link = Http2Link([Method("t/long", "", "PutRequest", fail)])
    link.to_server += GREETING + calls("long", 1)
    (trailers,) = (sent for sent in await link.settle() if sent.kind == HEADERS)
    assert len(trailers.payload) <= http2.MAX_FRAME
