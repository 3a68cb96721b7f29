"""A TCP proxy on the test's event loop that counts connections, and can break the open ones."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Literal, Self
from urllib.parse import urlsplit

Fault = Literal["close", "408 on request", "close on request", "drop"]


class CountingProxy:
    """Inside `async with`, `url` leads to the URL `target`."""

    def __init__(self, target: str) -> None:
        self.accepted = 0
        self.traffic = bytearray()
        self.rewrite: Callable[[bytes], bytes] = lambda data: data
        """Changes the data of both directions. An empty result closes the connection."""
        self._target = urlsplit(target)
        self._clients: dict[asyncio.StreamWriter, Fault | None] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self.server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.url = self._target._replace(netloc=f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}").geturl()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()
        self.break_connections("close")
        await asyncio.gather(*self._tasks)

    @property
    def open(self) -> int:
        return len(self._clients)

    def break_connections(self, fault: Fault) -> None:
        for client in self._clients:
            self._clients[client] = fault
            if fault == "close":
                client.close()

    def _accept(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self._clients[client] = None
        self._tasks.append(asyncio.create_task(self._serve(requests, client)))

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        async def forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with suppress(ConnectionError):
                while (data := await source.read(1 << 16)) and self._clients[client] != "close on request":
                    self.traffic += data
                    if not (data := self.rewrite(data)):
                        break
                    if self._clients[client] == "408 on request":
                        client.write(b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
                        break
                    if self._clients[client] != "drop":
                        sink.write(data)
            sink.close()

        with suppress(ConnectionError):
            responses, server = await asyncio.open_connection(self._target.hostname, self._target.port)
            await asyncio.gather(forward(requests, server), forward(responses, client))
        client.close()
        del self._clients[client]
