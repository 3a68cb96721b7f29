"""A request whose HEADERS and DATA arrive in one read is handled as if they had arrived separately."""

import re

import pytest

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.grpc import GrpcCall
from coordd_agent.etcd.connection.http2 import CONNECTION_WINDOW, MAX_FRAME, PREFACE
from coordd_agent.etcd.connection.stream import frame
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import (
    DATA,
    END_HEADERS,
    END_STREAM,
    GREETING,
    HAS_PRIORITY,
    HEADERS,
    PADDED,
    WINDOW,
    Frame,
    Http2Link,
    header_block,
)

ECHO = header_block("echo")
MESSAGE = framed(wire.PutRequest(lease=2, value=b"v"))
LARGE = framed(wire.PutRequest(value=bytes(16_000)))


def request(block: bytes = ECHO, body: bytes = MESSAGE, stream: int = 1) -> list[bytes]:
    return [frame(HEADERS, END_HEADERS, stream, block), frame(DATA, END_STREAM, stream, body)]


HEAD, BODY = request()
SESSIONS = {
    "unary call": request(),
    "streaming call": request(header_block("count")),
    "unknown method": request(header_block("none")),
    "JSON": request(header_block("echo", "application/json")),
    "no path": request(b"\x83"),
    "empty body": request(body=b""),
    "short prefix": request(body=MESSAGE[:4]),
    "short message": request(body=MESSAGE[:-1]),
    "two messages": request(body=2 * MESSAGE),
    "compressed message": request(body=b"\1" + MESSAGE[1:]),
    "oversized frame": request(body=framed(wire.PutRequest(value=bytes(MAX_FRAME)))),
    "even stream": request(stream=2),
    "lower stream": [request(stream=3)[0], *request()],
    "trailers": [HEAD, frame(HEADERS, END_HEADERS, 1, b""), BODY],
    "padding": [HEAD, frame(DATA, END_STREAM | PADDED, 1, b"\2" + MESSAGE + bytes(2))],
    "priority": [frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, bytes(5) + ECHO), BODY],
    "DATA without END_STREAM": [HEAD, frame(DATA, 0, 1, MESSAGE)],
    "DATA of another stream": [HEAD, request(stream=3)[0], BODY],
    "unknown frame instead of DATA": [HEAD, frame(0xFA, END_STREAM, 1, MESSAGE)],
    "incomplete DATA": [HEAD, BODY[:-1]],
    "within a header block": [frame(HEADERS, 0, 1, ECHO), *request(stream=3)],
}


async def exchange(reads: list[bytes], memory: int = 1 << 20) -> tuple[list[Frame], int]:
    """Return the frames that the server sends, and the memory that it holds afterwards."""
    link, frames = Http2Link(), []
    link.backend.memory.maximum = memory
    for data in reads:
        link.to_server += data
        frames += await link.settle()
    held = len(link.backend.memory)
    await link.disconnect()
    return frames, held


@pytest.mark.parametrize("name", SESSIONS)
async def test_frames_have_the_same_effect_in_one_read(name: str) -> None:
    frames = SESSIONS[name]
    together, held = await exchange([GREETING, b"".join(frames)])
    separate, expected_held = await exchange([GREETING, *frames])
    assert (without_hints(together), held) == (without_hints(separate), expected_held)


def without_hints(frames: list[Frame]) -> list[Frame]:
    """Drop each RST_STREAM with NO_ERROR, which only tells a client that is still sending to stop."""
    return [sent for sent in frames if sent.payload != bytes(4)]


async def test_request_before_the_settings_is_refused() -> None:
    assert await exchange([PREFACE, HEAD + BODY]) == await exchange([PREFACE, HEAD, BODY])


async def test_memory_quota_counts_the_stream_and_the_body() -> None:
    """The smallest quota refuses the stream, and the next ones refuse its body."""
    frames, outcomes = request(body=LARGE), set()
    for memory in range(4_000, 36_000, 4_000):
        together = await exchange([GREETING, b"".join(frames)], memory)
        assert together == await exchange([GREETING, *frames], memory)
        last = together[0][-1]
        outcomes.add(
            (last.kind, re.sub(rb"\(at most [\d,]+\)", b"", last.payload.partition(b"coordd: ")[2]), len(together[0]))
        )
    assert len(outcomes) == 3


async def test_whole_requests_replenish_the_connection_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(GrpcCall, "received")  # fails the test if a request takes the general path
    count = CONNECTION_WINDOW // 2 // len(LARGE) + 1
    requests = [b"".join(request(header_block("fail"), LARGE, 2 * number + 1)) for number in range(count)]
    frames, _ = await exchange([GREETING, *requests])
    assert frames.count(Frame(WINDOW, 0, 0, (count * len(LARGE)).to_bytes(4))) == 1


@pytest.mark.parametrize("size", [MAX_FRAME, MAX_FRAME + 1, 3 * MAX_FRAME])
async def test_reply_is_split_into_frames_of_the_maximum_size(size: int) -> None:
    link = Http2Link()
    link.to_server += GREETING + HEAD
    await link.settle()
    data, window = bytes(number % 251 for number in range(size)), link.server.window
    link.server._streams[1].reply(b"head", data, b"trailers")
    parts = [sent.payload for sent in await link.settle() if sent.kind == DATA]
    assert parts == [data[start : start + MAX_FRAME] for start in range(0, size, MAX_FRAME)]
    assert link.server.window == window - size
    await link.disconnect()
