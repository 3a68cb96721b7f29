"""Servers on free loopback ports, as targets of health checks."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@contextlib.asynccontextmanager
async def listening(handle: Handler, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Serve on a free port and yield it. All connections are closed before the block ends."""
    served: list[asyncio.Task[None]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            await handle(reader, writer)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()

    def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(asyncio.get_running_loop().create_task(serve(reader, writer)))

    server = await asyncio.start_server(connected, host, 0, ssl=tls)
    async with server:
        yield server.sockets[0].getsockname()[1]
    await asyncio.gather(*served)


@contextlib.contextmanager
def refusing(host: str = "127.0.0.1", kind: socket.SocketKind = socket.SOCK_STREAM) -> Iterator[int]:
    """Yield a port that refuses connections. It stays bound, so that no other program can take it."""
    with socket.socket(type=kind) as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind((host, 0))
        if kind == socket.SOCK_DGRAM:
            held.connect(held.getsockname())  # now it refuses datagrams from other sockets
        yield held.getsockname()[1]


def answering(status: str, body: bytes = b"", head: str = "", seen: list[str] | None = None) -> Handler:
    """Return a handler that always sends this HTTP response."""
    return saying(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n{head}\r\n".encode() + body, seen)


def saying(answer: bytes, seen: list[str] | None = None) -> Handler:
    """Return a handler that responds with these raw bytes."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        if seen is not None:
            seen.append(request.decode())
        writer.write(answer)
        await writer.drain()

    return handle
