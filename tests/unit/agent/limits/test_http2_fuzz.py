"""Invalid HTTP/2 gets a protocol error, and never causes an exception, a hang or unbounded memory.

`tests/fuzz` has the random inputs.
"""

import asyncio

import pytest

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.http2 import PREFACE
from coordd_agent.etcd.connection.stream import frame
from coordd_agent.httpserver.reply import Reply
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    GREETING,
    HAS_PRIORITY,
    HEADERS,
    HIGH_WATER,
    PADDED,
    PING,
    PRIORITY,
    PUSH,
    RESET,
    SETTINGS,
    WINDOW,
    Frame,
    Http2Link,
    header_block,
)

PROTOCOL, FLOW_CONTROL, STREAM_CLOSED, FRAME_SIZE, COMPRESSION, CALM = 1, 3, 5, 6, 9, 11
ECHO, COUNT, JSON = header_block("echo"), header_block("count"), header_block("echo", "application/json")
OPEN = frame(HEADERS, END_HEADERS, 1, COUNT)
WHOLE = END_HEADERS | END_STREAM
MESSAGE = framed(wire.PutRequest(lease=2, value=b"v"))


def setting(code: int, value: int) -> bytes:
    return frame(SETTINGS, 0, 0, code.to_bytes(2) + value.to_bytes(4))


VIOLATIONS = {
    "oversized frame": (b"\0\x40\1\0\0\0\0\0\1", FRAME_SIZE),
    "DATA on stream 0": (frame(DATA, 0, 0, b"x"), PROTOCOL),
    "DATA on an idle stream": (frame(DATA, 0, 1, b"x"), PROTOCOL),
    "DATA on an even stream": (frame(HEADERS, END_HEADERS, 3, COUNT) + frame(DATA, 0, 2, b"x"), PROTOCOL),
    "DATA with too much padding": (OPEN + frame(DATA, PADDED, 1, b"\1"), PROTOCOL),
    "HEADERS on stream 0": (frame(HEADERS, END_HEADERS, 0, ECHO), PROTOCOL),
    "HEADERS on a lower stream": (frame(HEADERS, END_HEADERS, 3, COUNT) + frame(HEADERS, WHOLE, 1, ECHO), PROTOCOL),
    "HEADERS with a short priority": (frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, b"\0"), FRAME_SIZE),
    "trailers without END_STREAM": (OPEN + frame(HEADERS, END_HEADERS, 1, b""), PROTOCOL),
    "PRIORITY on stream 0": (frame(PRIORITY, 0, 0, bytes(5)), PROTOCOL),
    "short PRIORITY": (frame(PRIORITY, 0, 1, bytes(4)), FRAME_SIZE),
    "RST_STREAM on stream 0": (frame(RESET, 0, 0, bytes(4)), PROTOCOL),
    "RST_STREAM on an even stream": (frame(RESET, 0, 2, bytes(4)), PROTOCOL),
    "short RST_STREAM": (OPEN + frame(RESET, 0, 1, bytes(3)), FRAME_SIZE),
    "SETTINGS on a stream": (frame(SETTINGS, 0, 1, b""), PROTOCOL),
    "short SETTINGS": (frame(SETTINGS, 0, 0, bytes(5)), FRAME_SIZE),
    "SETTINGS ack with payload": (frame(SETTINGS, 1, 0, bytes(6)), FRAME_SIZE),
    "ENABLE_PUSH of 2": (setting(2, 2), PROTOCOL),
    "initial window too large": (setting(4, 1 << 31), FLOW_CONTROL),
    "initial window overflows a stream": (
        OPEN + frame(WINDOW, 0, 1, b"\x70\0\0\0") + setting(4, 1 << 30),
        FLOW_CONTROL,
    ),
    "frame size too small": (setting(5, 16_383), PROTOCOL),
    "frame size too large": (setting(5, 1 << 24), PROTOCOL),
    "PUSH_PROMISE": (OPEN + frame(PUSH, END_HEADERS, 1, bytes(4) + ECHO), PROTOCOL),
    "PING on a stream": (frame(PING, 0, 1, bytes(8)), PROTOCOL),
    "short PING ack": (frame(PING, 1, 0, bytes(7)), FRAME_SIZE),
    "GOAWAY on a stream": (frame(GOAWAY, 0, 1, bytes(8)), PROTOCOL),
    "short GOAWAY": (frame(GOAWAY, 0, 0, bytes(7)), FRAME_SIZE),
    "WINDOW_UPDATE of 0": (frame(WINDOW, 0, 0, bytes(4)), PROTOCOL),
    "WINDOW_UPDATE on an even stream": (frame(WINDOW, 0, 2, b"\0\0\0\1"), PROTOCOL),
    "short WINDOW_UPDATE": (frame(WINDOW, 0, 0, b"\1"), FRAME_SIZE),
    "stream window overflow": (OPEN + frame(WINDOW, 0, 1, b"\x7f\xff\xff\xff"), FLOW_CONTROL),
    "CONTINUATION without HEADERS": (frame(CONTINUATION, END_HEADERS, 1, ECHO), PROTOCOL),
    "unknown frame within a block": (frame(HEADERS, 0, 1, ECHO) + frame(0xFA, 0, 1, b""), PROTOCOL),
    "HPACK index 0": (frame(HEADERS, END_HEADERS, 1, b"\x80"), COMPRESSION),
    "HPACK index of 16,000 bytes": (frame(HEADERS, END_HEADERS, 1, b"\xff" * 16_000 + b"\1"), COMPRESSION),
    "HPACK table too large": (frame(HEADERS, END_HEADERS, 1, b"\x3f\xff\xff\3"), COMPRESSION),
    "HPACK bomb": (frame(HEADERS, END_HEADERS, 1, b"\x40\1a\x7f\x81\x1e" + b"v" * 3968 + b"\xbe" * 12_000), CALM),
}


@pytest.mark.parametrize("name", VIOLATIONS)
async def test_violation_ends_the_connection_with_its_code(name: str) -> None:
    data, code = VIOLATIONS[name]
    link = Http2Link()
    link.to_server += GREETING + data
    last = (await link.settle())[-1]
    assert (last.kind, int.from_bytes(last.payload[4:8]), link.closed) == (GOAWAY, code, True)
    assert last.payload[8:].startswith(b"headers exceed") == (code == CALM)
    await link.disconnect()


async def test_call_cancelled_before_its_headers_keeps_the_connection() -> None:
    link = Http2Link()
    link.to_server += GREETING + frame(RESET, 0, 1, bytes(4)) + frame(PING, 0, 0, bytes(8))
    assert (await link.settle())[-1] == Frame(PING, 1, 0, bytes(8))


async def test_first_frame_must_be_settings() -> None:
    link = Http2Link()
    link.to_server += PREFACE + OPEN
    assert (await link.settle())[-1] == Frame(GOAWAY, 0, 0, bytes(4) + PROTOCOL.to_bytes(4))


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(HEADERS, END_HEADERS, 1, b"\x83"), PROTOCOL),
        (frame(HEADERS, WHOLE, 1, ECHO) + frame(DATA, 0, 1, MESSAGE), STREAM_CLOSED),
        (frame(HEADERS, WHOLE, 1, JSON) + frame(HEADERS, WHOLE, 1, b""), STREAM_CLOSED),
    ],
    ids=["no path", "DATA after the end", "trailers after the end"],
)
async def test_invalid_request_resets_only_its_stream(data: bytes, code: int) -> None:
    link = Http2Link()
    link.to_server += GREETING + data
    assert [sent for sent in await link.settle() if sent.stream] == [Frame(RESET, 0, 1, code.to_bytes(4))]
    assert not link.closed
    await link.disconnect()


async def test_rest_of_a_refused_body_is_not_run_as_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    link, answered = Http2Link(), []
    monkeypatch.setattr(link.gateway, "body_limit", lambda incoming: 10)
    monkeypatch.setattr(link.gateway, "refuse_body", lambda incoming, size: Reply(413, b"too large"))
    monkeypatch.setattr(link.gateway, "answer", lambda incoming: answered.append(incoming.body) or Reply(200))
    link.to_server += GREETING + setting(4, 0) + frame(HEADERS, END_HEADERS, 1, JSON) + frame(DATA, 0, 1, bytes(11))
    await link.settle()
    link.to_server += frame(DATA, END_STREAM, 1, b"{}")
    await link.settle()
    assert not answered
    await link.disconnect()


FLOODS = {
    "PING": lambda stream: frame(PING, 0, 0, bytes(8)),
    "SETTINGS": lambda stream: setting(4, stream),
    "open streams": lambda stream: frame(HEADERS, END_HEADERS, stream, b"\x83\x84\xbe"),
    "reset streams": lambda stream: frame(HEADERS, WHOLE, stream, b"\x83\x84") + frame(RESET, 0, stream, bytes(4)),
}


@pytest.mark.parametrize("name", FLOODS)
async def test_flood_from_a_client_that_does_not_read_stays_bounded(name: str) -> None:
    link = Http2Link()
    link.backend.memory.maximum = 1 << 20
    link.gateway.answer = lambda incoming: asyncio.sleep(0, Reply(200))
    link.to_server += GREETING + frame(HEADERS, END_HEADERS, 1, COUNT + b"\x40\1a\x7f\x81\x0e" + b"v" * 1920)
    link.to_server += b"".join(FLOODS[name](stream) for stream in range(3, 24_000, 2))
    while link.to_server and link.is_reading and not link.closed:
        link.deliver()
        assert len(asyncio.all_tasks()) < 1100
    await link.settle(reads=False)
    assert not link.closed
    assert len(link.to_client) < 2 * HIGH_WATER + 100
    assert len(link.server._streams) < 200
    await link.disconnect()
