"""What floods of small frames and messages cost etcd's API, in steps and bytes."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.json_form import JsonFormError, read_all
from coordd_agent.etcd.connection.stream import frame
from coordd_agent.etcd.method import Method
from tests.support.costs import measured
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import (
    DATA,
    END_HEADERS,
    END_STREAM,
    GREETING,
    HEADERS,
    SETTINGS,
    WINDOW,
    Http2Link,
    header_block,
)


def initial_window(size: int) -> bytes:
    return frame(SETTINGS, 0, 0, b"\0\4" + size.to_bytes(4))


@pytest.mark.slow
@pytest.mark.parametrize(
    "data", [frame(WINDOW, 0, 0, b"\0\0\0\1"), initial_window(1) + initial_window(0)], ids=["WINDOW_UPDATE", "SETTINGS"]
)
async def test_frame_that_visits_every_blocked_stream_delays_its_sender(data: bytes) -> None:
    link, streams, iterations = Http2Link(), 6000, 24
    link.to_server += GREETING + initial_window(0)
    for stream in range(1, 2 * streams, 2):
        link.to_server += frame(HEADERS, END_HEADERS, stream, header_block("echo"))
        link.to_server += frame(DATA, END_STREAM, stream, bytes(5))
    await link.settle()
    assert len(link.server._blocked) == streams
    with measured(memory=False) as cost:
        for _ in range(iterations):
            link.to_server += data
            link.deliver()
            await asyncio.sleep(0)
    assert cost.steps < 2 * streams * iterations
    await link.disconnect()


async def test_frames_full_of_empty_messages_are_split_on_demand() -> None:
    link = Http2Link()
    link.to_server += GREETING
    for stream in range(1, 30, 2):
        link.to_server += frame(HEADERS, END_HEADERS, stream, header_block("count"))
        link.to_server += frame(DATA, 0, stream, b"\0\0\0\0\2\x18\0" * 2340)
    with measured() as cost:
        link.deliver()
    assert cost.steps < 20_000
    assert cost.retained < 3 * 256 * 1024
    await link.disconnect()


async def test_stream_gets_every_message_of_a_frame_in_order() -> None:
    leases = []

    async def collect(caller: Caller, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        leases.extend([request.lease async for request in requests])
        yield wire.PutRequest()

    link = Http2Link([Method("t/collect", "", "PutRequest", collect, is_stream=True, burst=1000)])
    messages = [framed(wire.PutRequest(lease=number)) for number in range(101)]
    link.to_server += GREETING + frame(HEADERS, END_HEADERS, 1, header_block("collect"))
    link.to_server += frame(DATA, 0, 1, b"".join(messages[:100])) + frame(DATA, END_STREAM, 1, messages[100])
    await link.settle()
    assert leases == list(range(101))
    await link.disconnect()


def test_null_counts_as_a_message() -> None:
    with pytest.raises(JsonFormError, match=r"more than \d+ messages"):
        list(read_all("WatchRequest", b"null " * 40_000))
