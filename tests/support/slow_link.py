"""A link with a limited bandwidth between a client and several servers."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from coordd.testing.links import Link

_PACKET_BYTES = 16 * 1024


class SlowLink:
    """Relays of a `coordd.testing.Cluster` that share one bandwidth, in both directions together."""

    def __init__(self, links: Iterable[Link]) -> None:
        """Limit the connections that these relays accept from now on."""
        self.bytes_per_s = float("inf")
        self.carried_bytes = 0
        self._wire = asyncio.Lock()
        for link in links:
            link._forward = self._forward

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while packet := await reader.read(_PACKET_BYTES):
                async with self._wire:
                    await asyncio.sleep(len(packet) / self.bytes_per_s)
                self.carried_bytes += len(packet)
                writer.write(packet)
                await writer.drain()
