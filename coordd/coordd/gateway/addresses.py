"""Announce the local servers' addresses to joined datacenters that can no longer reach them.

All servers of a site may restart with new addresses at once, as containers do after a power
failure. The remote side then can't find them, but they can still reach it:

    remote:  DatacentersRequest()                    ->  no path to dc1, which is this cluster
    remote:  RenewDatacenter("dc1", …, addresses)    with the token that proves the sender
"""

import asyncio
import time
from contextlib import suppress

import msgspec

from coordd.client import request_types
from coordd.errors import CoorddError
from coordd.gateway.local_server import LocalServer
from coordd.gateway.wan_link import WanLink
from coordd.messages.client import Write
from coordd.messages.command import encode
from coordd.messages.datacenter import Datacenters, DatacentersRequest, RenewDatacenter

_CHECK_S = 5.0
_BUDGET_S = 5.0
_REPEAT_S = 60.0
"""The remote side stores an announcement, so an identical one is rarely repeated."""


class AddressAnnouncer:
    def __init__(self, server: LocalServer, links: dict[str, WanLink]) -> None:
        self._server = server
        self._links = links
        self._announced: dict[str, tuple[RenewDatacenter, float]] = {}
        """The last announcement to each datacenter, and when it may be repeated."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            if self._server.leads:
                await asyncio.gather(*(self._announce_if_lost(link) for link in list(self._links.values()) if link.up))

    async def _announce_if_lost(self, link: WanLink) -> None:
        with suppress(CoorddError):  # the next check retries
            token, now = link.joined.token, time.monotonic()
            reply = await link.forward(DatacentersRequest(), token, _BUDGET_S)
            joined = request_types.expect(reply, Datacenters).joined
            servers = await self._server.servers()
            for datacenter in joined:
                announcement = RenewDatacenter(datacenter.name, servers.cluster_id, servers.for_remote())
                previous, until = self._announced.get(link.joined.name, (None, 0.0))
                if (
                    datacenter.cluster_id == servers.cluster_id
                    and not datacenter.up
                    and (announcement != previous or now >= until)
                ):
                    self._announced[link.joined.name] = announcement, now + _REPEAT_S
                    await link.forward(Write(msgspec.Raw(encode(announcement))), token, _BUDGET_S)
