"""Targets for connections: the agent's HTTP/2 with HPACK and gRPC, its HTTP/1, and the gRPC health check."""

import asyncio
import re
from collections.abc import AsyncIterator
from random import Random
from typing import Any, cast

import hpack
from google.protobuf.message import DecodeError

from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.grpc import _decoded
from coordd_agent.etcd.connection.headers import Headers
from coordd_agent.etcd.connection.http2 import MAX_FRAME
from coordd_agent.etcd.connection.stream import frame, header
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.protocol import BodyMemory, Connection
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from tests.fuzz.target import encoded, on_new_loop, words
from tests.unit.agent.checks.scripted_server import RESPONSE_HEAD, SERVING, checked
from tests.unit.agent.etcd.grpc_client import EchoGateway, framed
from tests.unit.agent.limits.link import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    GREETING,
    HEADERS,
    PADDED,
    PING,
    RESET,
    SETTINGS,
    WINDOW,
    Frame,
    Http2Link,
    header_block,
    request_headers,
)

_WHOLE = END_HEADERS | END_STREAM
_READ_SIZES = (1 << 18, 50, 7)

# --- HPACK ------------------------------------------------------------------------------------------------------------

_MAX_HEAD_BYTES = 4096
_NEXT_BLOCK = b"\xfe\xfe"
HPACK_WORDS = [_NEXT_BLOCK, b"\xbe", b"\xbf", b"\x20", b"\x3f\xe1\x1f", b"\x40\1a\1b", b"\x7e\x81\x1f", b"\x7f\x81\1"]


def hpack_seeds() -> list[bytes]:
    encoder = hpack.Encoder()
    blocks = [encoder.encode([*request_headers("echo"), ("x", "v" * size)]) for size in (1, 1, 1, 200, 200, 1)]
    return [
        _NEXT_BLOCK.join(blocks),
        _NEXT_BLOCK.join([b"\x40\1a\1b", b"\xbe", b"\xbe", b"\x40\1a\1c", b"\xbe", b"\x20"]),
    ]


def run_hpack(data: bytes) -> None:
    """Header blocks decode as with the package `hpack`, which has no cache."""
    ours, theirs = Headers(_MAX_HEAD_BYTES), hpack.Decoder(_MAX_HEAD_BYTES)
    for block in data.split(_NEXT_BLOCK):
        try:
            expected = dict(theirs.decode(block))
        except hpack.HPACKError:
            expected = None
        try:
            fields = ours.read(block).fields
        except hpack.HPACKError as error:
            is_padded = "integer is too long" in str(error)  # `hpack` allows more leading zeros
            assert expected is None or is_padded
            raise
        assert fields == expected


# --- HTTP/2 and gRPC --------------------------------------------------------------------------------------------------

_MESSAGE = framed(wire.PutRequest(lease=2, value=b"v"))
_BLOCKS = (header_block("count"), header_block("echo"), header_block("echo", "application/json"), header_block("no"))


def _random_frame(rng: Random, next_stream: int) -> bytes:
    """Return a frame that is usually valid, so that sessions get far."""
    stream = rng.randrange(1, max(2, next_stream), 2)
    block = rng.choice(_BLOCKS)
    block += rng.choice((b"", b"\0\x09hasleader\4true", b"\0\x0cgrpc-timeout\0021n", b"\x40\5token\1t"))
    large = framed(wire.PutRequest(lease=99, value=bytes(1000)))
    message = rng.choice((_MESSAGE, _MESSAGE * 20, _MESSAGE[:4], large, b"\1\0\0\0\0"))
    setting = rng.choice((1, 3, 4, 4, 6, 99)).to_bytes(2) + rng.choice((0, 1, 70_000)).to_bytes(4)
    return rng.choice(
        [
            *3 * [frame(HEADERS, rng.choice((END_HEADERS, END_HEADERS, _WHOLE)), next_stream, block)],
            frame(HEADERS, 0, next_stream, block[:9]) + frame(CONTINUATION, END_HEADERS, next_stream, block[9:]),
            *4 * [frame(DATA, rng.choice((0, END_STREAM)), stream, message)],
            frame(DATA, PADDED, stream, b"\2" + message + bytes(2)),
            frame(HEADERS, _WHOLE, stream, b""),
            frame(RESET, 0, stream, bytes(4)),
            frame(WINDOW, 0, rng.choice((0, stream)), rng.choice((1, 70_000, 1 << 29)).to_bytes(4)),
            frame(SETTINGS, 0, 0, setting),
            frame(rng.choice((PING, GOAWAY, 0xFA)), 0, 0, bytes(8)),
        ]
    )


HTTP2_WORDS = [_random_frame(Random(number), 5)[:64] for number in range(40)]


def http2_seeds() -> list[bytes]:
    seeds = []
    for number in range(36):
        rng, session, next_stream = Random(number), frame(HEADERS, END_HEADERS, 1, _BLOCKS[0]), 3
        for _ in range(rng.choice((5, 15, 40))):
            session += (data := _random_frame(rng, next_stream))
            next_stream += 2 * (data[3] == HEADERS and int.from_bytes(data[5:9]) == next_stream)
        seeds.append(bytes([number]) + session)
    return seeds


async def _count(caller: Caller, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for request in requests:
        for number in range(request.lease % 100):
            yield wire.PutRequest(lease=number, value=request.value)


async def _has_leader() -> bool:
    return True


@on_new_loop
async def run_http2(data: bytes) -> None:
    """A connection ends with an error code or still answers a PING, and releases all memory.

    The first byte selects the memory quota, the size of reads, and whether calls run between reads.
    """
    options, sent = int.from_bytes(data[:1]), data[1:]
    link = Http2Link([Method("t/count", "", "PutRequest", _count, is_stream=True)])
    link.backend.health.has_leader = _has_leader
    link.backend.memory.maximum = (30_000, 100_000, 1 << 28)[options % 3]
    link.to_server += GREETING + sent + bytes(_missing_bytes(sent)) + frame(PING, 0, 0, b"12345678")
    while link.to_server and link.is_reading and not link.closed:
        link.deliver(_READ_SIZES[options // 3 % 3])
        if options // 9 % 2:
            await asyncio.sleep(0)
    received = await link.settle()
    _check_frames(received)
    if link.closed:
        assert received[-1].kind == GOAWAY
        assert received[-1].payload[4:] != bytes(4)
    else:
        assert Frame(PING, 1, 0, b"12345678") in received
    await link.disconnect()


def _missing_bytes(data: bytes) -> int:
    """Return how many zero bytes complete the last frame."""
    position = 0
    while position < len(data):
        position += 9 + min(MAX_FRAME, int.from_bytes(data[position : position + 3].ljust(3, b"\0")))
    return position - len(data)


def _check_frames(frames: list[Frame]) -> None:
    """Check that each stream gets headers first, and only a reset after its end."""
    begun, ended, decoder = set(), set(), hpack.Decoder()
    for kind, flags, stream, payload in frames:
        assert len(payload) <= MAX_FRAME or kind == DATA
        if kind in (HEADERS, DATA):
            assert stream not in ended
            is_response = kind == HEADERS and b":status" in dict(decoder.decode(payload, raw=True))
            assert (stream not in begun) == is_response
            begun.add(stream)
        if kind == RESET or (kind in (HEADERS, DATA) and flags & END_STREAM):
            ended.add(stream)


PROTOBUF_WORDS = [b"\x0a\0", b"\x12\2\x22\0", b"\x2a\1\1", b"\x0b", b"\x0c", b"\x09", b"\x0d", b"\xff" * 9 + b"\1"]
_PADDING = b"\xfa\x7f\x80\x80\x08" + bytes(1 << 17)
"""An unknown field. It makes a message so large that the agent counts its fields."""


def protobuf_seeds() -> list[bytes]:
    put = {"request_put": {"key": b"a", "value": b"v" * 200, "lease": -1}}
    txn = wire.TxnRequest(compare=[{"key": b"a", "version": 3}], success=[put, {"request_txn": {"failure": [put]}}])
    watch = wire.WatchRequest(create_request={"key": b"a", "filters": [0, 1]})
    return [b"\0" + txn.SerializeToString(), b"\1" + watch.SerializeToString()]


def run_protobuf(data: bytes) -> None:
    """The first byte selects a request, which is accepted if and only if the package `protobuf` accepts it."""
    kind, message = ("TxnRequest", "WatchRequest")[int.from_bytes(data[:1]) % 2], _PADDING + data[1:]
    try:
        expected = wire.message_class(kind).FromString(message)
    except DecodeError:
        expected = None
    try:
        assert _decoded(kind, message) == expected
    except EtcdError:
        assert expected is None
        raise


# --- the gRPC health check --------------------------------------------------------------------------------------------


def health_seeds() -> list[bytes]:
    failure = frame(HEADERS, _WHOLE, 1, header(b"grpc-status", b"5") + header(b"grpc-message", b"no%20such"))
    return [RESPONSE_HEAD + rest for rest in (SERVING, failure, frame(GOAWAY, 0, 0, b"\0\0\0\1\0\0\0\0") + SERVING)]


@on_new_loop
async def run_health_check(data: bytes) -> None:
    """The check ends, and passes only if the response has the status SERVING."""
    assert (await checked(data)).status == "critical" or b"\x08" in data


# --- HTTP/1 -----------------------------------------------------------------------------------------------------------

HTTP1_WORDS = [
    *words("GET HEAD CONNECT OPTIONS HTTP/1.0 HTTP/2.0 http://a http://[ * % ? # : ; é ffffffffffffffff"),
    *encoded("\r\n", "\r\n\r\n", "0\r\n\r\n", "Transfer-Encoding: chunked\r\n", "Content-Length: 1\r\n", "Host: a\r\n"),
    *encoded("Connection: upgrade\r\nUpgrade: h2c\r\n", "Connection: close\r\n", "Expect: 100-continue\r\n", "0" * 64),
]


def http1_seeds() -> list[bytes]:
    requests = encoded(
        "GET /v1/kv/a?raw HTTP/1.1\r\nHost: a\r\n\r\n" * 2,
        "PUT http://a/b HTTP/1.1\r\nContent-Length: 02\r\nExpect: 100-continue\r\n\r\nabGET / HTTP/1.0\r\n\r\n",
        "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nab\r\n0\r\nTrailer: t\r\n\r\n",
        "PUT / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\nContent-Length: 1\r\n\r\na",
    )
    return [bytes([size]) + request for request in requests for size in range(len(_READ_SIZES))]


class _Http1Link(EchoGateway):
    """The handler and the transport of a connection."""

    def __init__(self) -> None:
        self.written, self.closed, self.is_reading = bytearray(), False, True

    def answer(self, incoming: Incoming) -> Reply:
        assert len(incoming.body) <= self.body_limit(incoming)
        return Reply(200, b"ok")

    def body_limit(self, incoming: Incoming) -> int:
        return 100

    def get_extra_info(self, name: str) -> None:
        return None

    def write(self, data: bytes) -> None:
        self.written += data

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True

    def close(self) -> None:
        self.closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.closed


@on_new_loop
async def run_http1(data: bytes) -> None:
    """No request is an internal error, and the connection releases all memory. The first byte selects the size of reads."""
    link, memory, errors = _Http1Link(), BodyMemory(), INTERNAL_ERRORS.count
    connection = Connection(link, 60, memory=memory)
    connection.connection_made(cast(Any, link))
    size = _READ_SIZES[int.from_bytes(data[:1]) % len(_READ_SIZES)]
    for start in range(1, len(data), size):
        if link.closed:
            break
        connection.data_received(data[start : start + size])
        while not link.is_reading and not link.closed:  # noqa: ASYNC110  the loop has no other work
            await asyncio.sleep(0)
    connection.connection_lost(None)
    await asyncio.sleep(0)
    assert re.match(rb"HTTP/1\.1 \d\d\d |\Z", link.written)
    assert b"HTTP/1.1 500" not in link.written
    assert (INTERNAL_ERRORS.count, len(memory)) == (errors, 0)
