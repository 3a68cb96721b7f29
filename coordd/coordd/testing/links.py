"""TCP relays with which a test can partition servers from each other and from clients.

A partitioned link passes no traffic but keeps connections open, like a network that drops every
packet. Data sent in the meantime arrives once the link is reconnected.
"""

import asyncio
import socket
import threading
from contextlib import closing, suppress
from pathlib import Path

_CHUNK_BYTES = 1 << 18


class Link:
    """A relay to a port of the loopback interface, or to the path of a socket."""

    def __init__(self, target: int | Path) -> None:
        self.target = target
        self.mended = asyncio.Event()
        self.mended.set()

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one connection until it ends, or until all links are closed."""
        with closing(writer), suppress(OSError, asyncio.CancelledError):  # if the target refuses, so does this relay
            await self.mended.wait()
            far_reader, far_writer = await self._connect()
            with closing(far_writer):
                ways = [self._forward(reader, far_writer), self._forward(far_reader, writer)]
                tasks = [asyncio.create_task(way) for way in ways]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if isinstance(self.target, Path):
            return await asyncio.open_unix_connection(self.target)
        return await asyncio.open_connection("127.0.0.1", self.target)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while chunk := await reader.read(_CHUNK_BYTES):
                await self.mended.wait()
                writer.write(chunk)
                await writer.drain()


class Links:
    """All links of a cluster. They run in a thread of their own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._servers: list[asyncio.Server] = []
        self._thread = threading.Thread(target=self._loop.run_forever, name="coordd-links", daemon=True)
        self._thread.start()

    def add(self, listening: socket.socket, target: int | Path) -> Link:
        """Relay every connection to the socket `listening` to `target`."""

        async def begin() -> Link:
            link = Link(target)
            self._servers.append(await asyncio.start_server(link.carry, sock=listening))
            return link

        return asyncio.run_coroutine_threadsafe(begin(), self._loop).result()

    def cut(self, links: list[Link], *, cut: bool) -> None:
        """Partition or reconnect these links, and wait until that has taken effect."""

        async def change() -> None:
            for link in links:
                if cut:
                    link.mended.clear()
                else:
                    link.mended.set()

        asyncio.run_coroutine_threadsafe(change(), self._loop).result()

    def close(self) -> None:
        async def end() -> None:
            # asyncio forgets to close a connection whose task has not begun when its server closes or it is cancelled.
            for server in self._servers:
                for listening in server.sockets:
                    self._loop.remove_reader(listening)
            await asyncio.sleep(0)
            for server in self._servers:
                server.close()
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.sleep(0)
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.sleep(0)  # the transports close in the next loop iteration

        asyncio.run_coroutine_threadsafe(end(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
