"""An echo handler and a raw client for tests of the HTTP server."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator, AsyncIterator

from coordd_agent.httpserver.reply import PendingReply, Reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.httpserver.server import HttpServer
from coordd_agent.runtime.future import Future
from coordd_agent.settings import HttpSettings

LIMIT = 1000


class Echo:
    """Echoes the path and body. `/slow` waits for `go`, `/later` returns the future `later`, and `/stream` sends two chunks."""

    def __init__(self) -> None:
        self.seen: list[Incoming] = []
        self.waiting = self.cancelled = 0
        self.go = asyncio.Event()
        self.later = Future[Reply]()

    def answer(self, incoming: Incoming) -> PendingReply:
        self.seen.append(incoming)
        if incoming.path == b"/slow":
            return self._slow(incoming)
        if incoming.path == b"/later":
            return self.later
        if incoming.path == b"/stream":
            return Reply(200, self._parts())
        return Reply(200, b"%b %b" % (incoming.path, incoming.body), {"X-Method": incoming.method})

    async def _slow(self, incoming: Incoming) -> Reply:
        self.waiting += 1
        try:
            await self.go.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self.waiting -= 1
        return Reply(200, b"at last")

    async def _parts(self) -> AsyncGenerator[bytes]:
        try:
            yield b"one"
            await self.go.wait()
            yield b"two"
        finally:
            self.cancelled += 1

    def body_limit(self, incoming: Incoming) -> int:
        return LIMIT

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return plain(413, f"{size} bytes")


@contextlib.asynccontextmanager
async def serving(
    settings: HttpSettings | None = None, echo: Echo | None = None
) -> AsyncIterator[tuple[HttpServer, Echo]]:
    echo, listener = echo or Echo(), socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with HttpServer(echo, settings or HttpSettings(), listener) as server:
        yield server, echo


async def talk(server: HttpServer, *sent: bytes) -> bytes:
    """Send the parts one by one, and return all that arrives until the server closes the connection."""
    reader, writer = await connect(server)
    for part in sent:
        writer.write(part)
        await writer.drain()
        await asyncio.sleep(0.01)
    async with asyncio.timeout(60):
        received = await reader.read()
    writer.close()
    return received


async def connect(server: HttpServer) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = server.address.split(":")
    return await asyncio.open_connection(host, int(port))


def request(path: str = "/", method: str = "GET", *headers: str, body: bytes = b"", close: bool = True) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: x", *headers, *(["Connection: close"] if close else [])]
    if body:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + body
