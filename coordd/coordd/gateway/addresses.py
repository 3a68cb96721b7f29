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
from coordd.gateway.local_server import OwnServer
from coordd.gateway.wan_link import WanLink
from coordd.messages.client import Write
from coordd.messages.command import encode
from coordd.messages.datacenter import Datacenters, DatacentersRequest, RenewDatacenter

_LOOK_SECONDS = 5.0
_BUDGET_SECONDS = 5.0
_AGAIN_SECONDS = 60.0
"""The remote side stores an announcement, so an identical one is rarely repeated."""


class AddressTeller:
    def __init__(self, here: OwnServer, lines: dict[str, WanLink]) -> None:
        self._here = here
        self._lines = lines
        self._told: dict[str, tuple[RenewDatacenter, float]] = {}
        """The last announcement to each datacenter, and when it may be repeated."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            if self._here.leads:
                await asyncio.gather(*(self._look_after(link) for link in list(self._lines.values()) if link.up))

    async def _look_after(self, line: WanLink) -> None:
        with suppress(CoorddError):  # the next check retries; older datacenters refuse
            token, now = line.joined.token, time.monotonic()
            reply = await line.ask(DatacentersRequest(), token, _BUDGET_SECONDS)
            joined = request_types.expect(reply, Datacenters).joined
            servers = await self._here.servers()
            for datacenter in joined:
                announcement = RenewDatacenter(datacenter.name, servers.cluster_id, servers.from_afar())
                previous, until = self._told.get(line.joined.name, (None, 0.0))
                if (
                    datacenter.cluster_id == servers.cluster_id
                    and not datacenter.up
                    and (announcement != previous or now >= until)
                ):
                    self._told[line.joined.name] = announcement, now + _AGAIN_SECONDS
                    await line.ask(Write(msgspec.Raw(encode(announcement))), token, _BUDGET_SECONDS)
