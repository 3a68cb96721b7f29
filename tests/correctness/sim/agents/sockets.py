"""Virtual TCP and UDP sockets, with the methods that the agent's HTTP and DNS servers call.

Their clients are on the same host, so nothing is lost or delayed, and buffers never fill up.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from tests.correctness.sim.agents.loop import VirtualLoop, running_loop

LOOPBACK = "127.0.0.1"


class Stream(asyncio.Transport):
    """One side of a TCP connection. It is both the accepted socket and its transport."""

    peer: Stream

    def __init__(self, loop: VirtualLoop, peer_address: str) -> None:
        super().__init__({"peername": (peer_address, 50_000)})
        self._loop = loop
        self._protocol: Any = None
        self._received: deque[bytes] = deque()
        """An empty item is the end of the stream."""
        self._is_reading = True
        self._is_closed = False

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        self._loop.call_soon(self._read)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._is_closed:
            self.peer._arrive(bytes(data))

    def _arrive(self, data: bytes) -> None:
        self._received.append(data)
        self._loop.call_soon(self._read)

    def _read(self) -> None:
        while self._received and self._protocol is not None and self._is_reading and not self._is_closed:
            if data := self._received.popleft():
                self._protocol.data_received(data)
            elif not self._protocol.eof_received():
                self.close()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.peer._arrive(b"")
            if self._protocol is not None:
                self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._loop.call_soon(self._read)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def setblocking(self, flag: bool) -> None:
        pass

    def fileno(self) -> int:
        return -1 if self._is_closed else 0


class _Bound:
    """A socket that is bound to `address`, for the running loop."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._name = host, int(port)
        self._loop = running_loop()
        self._descriptor = self._loop.new_descriptor()
        self.is_closed = False

    def fileno(self) -> int:
        return self._descriptor

    def getsockname(self) -> tuple[str, int]:
        return self._name


class Listener(_Bound):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._backlog: deque[tuple[Stream, str]] = deque()

    def connect(self, source: str = LOOPBACK) -> tuple[asyncio.StreamReader, Stream]:
        """Open a connection from the running loop. Raises: ConnectionRefusedError."""
        reader = asyncio.StreamReader()
        return reader, self.open(running_loop(), asyncio.StreamReaderProtocol(reader), source)

    def open(self, loop: VirtualLoop, protocol: asyncio.BaseProtocol, source: str = LOOPBACK) -> Stream:
        """Open a connection for a protocol on `loop`. Raises: ConnectionRefusedError."""
        if self.is_closed:
            raise ConnectionRefusedError
        client, server = Stream(loop, self._name[0]), Stream(self._loop, source)
        client.peer, server.peer = server, client
        self._backlog.append((server, source))
        self._loop.notify(self._descriptor)
        client.attach(protocol)
        return client

    def accept(self) -> tuple[Stream, tuple[str, int]]:
        if not self._backlog:
            raise BlockingIOError
        stream, source = self._backlog.popleft()
        if self._backlog:
            self._loop.notify(self._descriptor)
        return stream, (source, 50_000)

    def serve(self, protocol_factory: Callable[[], asyncio.BaseProtocol]) -> None:
        self._loop.add_reader(self._descriptor, lambda: self.accept()[0].attach(protocol_factory()))

    def close(self) -> None:
        self.is_closed = True
        while self._backlog:
            self._backlog.popleft()[0].close()


class DatagramSocket(_Bound):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._received: deque[tuple[bytes, tuple[str, int]]] = deque()
        self._clients: dict[int, asyncio.Future[bytes]] = {}
        """The clients that wait for a reply, by port."""
        self._last_port = 0

    async def exchange(self, packet: bytes) -> bytes:
        """Send a datagram and wait for the reply, which may never come. Raises: ConnectionRefusedError."""
        if self.is_closed:
            raise ConnectionRefusedError
        port = self._last_port = self._last_port + 1
        self._clients[port] = running_loop().create_future()
        self._received.append((packet, (LOOPBACK, port)))
        self._loop.notify(self._descriptor)
        try:
            return await self._clients[port]
        finally:
            del self._clients[port]

    def recvmsg(self, *limits: int) -> tuple[bytes, list[object], int, tuple[str, int]]:
        if not self._received:
            raise BlockingIOError
        packet, source = self._received.popleft()
        if self._received:
            self._loop.notify(self._descriptor)
        return packet, [], 0, source

    def sendmsg(self, parts: Iterable[bytes], control: object, flags: int, address: tuple[str, int]) -> None:
        client = self._clients.get(address[1])
        if client is not None and not client.done():
            client.set_result(b"".join(parts))

    def close(self) -> None:
        self.is_closed = True
