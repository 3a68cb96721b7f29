"""An in-memory transport for the agent's HTTP/2, with the buffers and flow control of a socket."""

import asyncio
import os
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, cast

import hpack

from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.http2 import PREFACE, Http2
from coordd_agent.etcd.connection.stream import frame
from coordd_agent.etcd.method import Method
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from tests.unit.agent.etcd.grpc_client import TEST_METHODS, EchoGateway, NoAuthorizers

DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)
END_STREAM, END_HEADERS, PADDED, HAS_PRIORITY = 0x1, 0x4, 0x8, 0x20
GREETING = PREFACE + frame(SETTINGS, 0, 0, b"")
HIGH_WATER = 64 * 1024


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes


def frames_of(data: bytes) -> Iterator[Frame]:
    position = 0
    while position < len(data):
        end = position + 9 + int.from_bytes(data[position : position + 3])
        assert end <= len(data), "the last frame is incomplete"
        stream = int.from_bytes(data[position + 5 : position + 9])
        yield Frame(data[position + 3], data[position + 4], stream, data[position + 9 : end])
        position = end


def request_headers(method: str, content_type: str = "application/grpc") -> list[tuple[str, str]]:
    pseudo = {
        ":method": "POST",
        ":scheme": "http",
        ":authority": "x",
        ":path": f"/t/{method}" + "?a" * ("json" in content_type),
    }
    return [*pseudo.items(), ("content-type", content_type)]


def header_block(method: str, content_type: str = "application/grpc") -> bytes:
    """Return a block that neither uses nor changes the dynamic table."""
    headers = [hpack.NeverIndexedHeaderTuple(*header) for header in request_headers(method, content_type)]
    return bytes(hpack.Encoder().encode(headers, huffman=False))


class Http2Link:
    """The transport of one connection, whose server has the methods `echo`, `fail` and `count`."""

    def __init__(self, more: Iterable[Method] = ()) -> None:
        self.backend = Backend(cast(Any, None), cast(Any, NoAuthorizers()))
        self.gateway = EchoGateway()
        self.calls = Calls(self.backend, {method.name: method for method in (*TEST_METHODS, *more)}, self.gateway)
        self.server = Http2(self.calls.begin, idle_s=60)
        self.to_server, self.to_client = bytearray(), bytearray()
        self.is_reading, self.closed = True, False
        self._is_full = False
        self._faults = INTERNAL_ERRORS.count
        self._loop_errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: self._loop_errors.append(context))
        self.server.connection_made(cast(Any, self))

    def deliver(self, size: int = 256 * 1024) -> None:
        """Let the server read once, unless it has paused reading."""
        if self.is_reading and not self.closed and self.to_server:
            data = bytes(self.to_server[:size])
            del self.to_server[:size]
            self.server.data_received(data)

    def receive(self, size: int = 1 << 30) -> bytes:
        data = bytes(self.to_client[:size])
        del self.to_client[:size]
        if self._is_full and len(self.to_client) < HIGH_WATER // 4:
            self._is_full = False
            self.server.resume_writing()
        return data

    async def settle(self, *, reads: bool = True) -> list[Frame]:
        """Run until no more bytes move, and return the frames that the client has read."""
        received, quiet = bytearray(), 0
        while quiet < 10:
            before = len(self.to_server), len(self.server._buffer), len(received), len(self.to_client)
            self.deliver()
            await asyncio.sleep(0)
            received += self.receive() if reads else b""
            moved = before != (len(self.to_server), len(self.server._buffer), len(received), len(self.to_client))
            quiet = 0 if moved else quiet + 1
        return list(frames_of(bytes(received)))

    async def disconnect(self) -> None:
        """End the connection, and check that it has raised no exception and leaked no memory."""
        self.server.connection_lost(None)
        for _ in range(10):
            await asyncio.sleep(0)
        assert not self._loop_errors
        assert INTERNAL_ERRORS.count == self._faults
        assert not len(self.backend.memory)

    # --- asyncio.Transport ----------------------------------------------------------------------------------------------

    def get_extra_info(self, name: str) -> Any:
        return ("192.0.2.1", 5) if name == "peername" else None

    def write(self, data: bytes) -> None:
        if not self.closed:
            self.to_client += data
        if len(self.to_client) > HIGH_WATER and not self._is_full:
            self._is_full = True
            self.server.pause_writing()

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True

    def close(self) -> None:
        self.closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.closed


SEEDS = int(os.environ.get("COORDD_HTTP2_SEEDS", "40"))
