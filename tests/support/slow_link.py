"""Links with a limited bandwidth or a delay between a client and its servers."""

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


def delay(link: Link, seconds: float) -> None:
    """Delay each direction of the connections that this relay accepts from now on."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def deliver(packet: bytes) -> None:
            if not writer.is_closing():
                writer.write(packet)

        with suppress(OSError):
            while packet := await reader.read(_PACKET_BYTES):
                asyncio.get_running_loop().call_later(seconds, deliver, packet)

    link._forward = forward
