"""TCP proxies in front of the servers, which can partition the processes of a run."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from functools import partial

_HOST = "127.0.0.1"


class Network:
    """Holds back all traffic between the isolated processes and the others, as a broken link would."""

    def __init__(self) -> None:
        self._isolated = False
        self._connections: set[tuple[str, int]] = set()
        """The target process and the source port of each connection."""
        self._intact: set[tuple[str, int]] = set()
        self._healed = asyncio.Event()
        self._listeners: list[asyncio.Server] = []
        self._writers: set[asyncio.StreamWriter] = set()

    async def forward(self, port: int, name: str, target_port: int) -> None:
        """Forward connections on `port` to the process `name`."""
        self._listeners.append(await asyncio.start_server(partial(self._serve, name, target_port), _HOST, port))

    def isolate(self, names: Collection[str], ports: Collection[int]) -> None:
        """Isolate the processes with these names and local ports. New connections wait too."""
        self._intact = {(name, port) for name, port in self._connections if (name in names) == (port in ports)}
        self._isolated = True
        self._healed.clear()

    def heal(self) -> None:
        self._isolated = False
        self._healed.set()

    def close(self) -> None:
        self.heal()
        for listener in self._listeners:
            listener.close()
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, name: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers, ends = [writer], (name, writer.get_extra_info("peername")[1])
        with suppress(OSError, asyncio.CancelledError):
            target_reader, target_writer = await asyncio.open_connection(_HOST, port)
            writers.append(target_writer)
            self._writers.update(writers)
            self._connections.add(ends)
            await asyncio.gather(self._copy(*ends, reader, target_writer), self._copy(*ends, target_reader, writer))
        self._connections.discard(ends)
        self._writers.difference_update(writers)
        for each in writers:
            each.close()

    async def _copy(self, name: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy one direction of the connection from `port` to the process `name`."""
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                if self._isolated and (name, port) not in self._intact:
                    await self._healed.wait()
                writer.write(data)
                await writer.drain()
        writer.close()
