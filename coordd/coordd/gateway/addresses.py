"""Tells joined datacenters where the servers here are, if they don't reach them any more.

All servers of a site may restart with other addresses at once, as containers do after a power cut.
Then nobody there finds them, but they still reach that datacenter, and tell it:

    there:  DatacentersRequest()                    ->  there is no path to dc1, this cluster
    there:  RenewDatacenter("dc1", …, addresses)    with the token that proves who says so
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
"""The other side keeps what it was told, so the same is seldom told again."""


class AddressTeller:
    def __init__(self, here: OwnServer, lines: dict[str, WanLink]) -> None:
        self._here = here
        self._lines = lines
        self._told: dict[str, tuple[RenewDatacenter, float]] = {}
        """What each datacenter was told last, and until when that will do."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            if self._here.leads:
                await asyncio.gather(*(self._look_after(line) for line in list(self._lines.values()) if line.up))

    async def _look_after(self, line: WanLink) -> None:
        with suppress(CoorddError):  # the next look tries again; datacenters of an earlier version refuse
            token, now = line.joined.token, time.monotonic()
            reply = await line.ask(DatacentersRequest(), token, _BUDGET_SECONDS)
            joined = request_types.expect(reply, Datacenters).joined
            own = await self._here.servers()
            for one in joined:
                said = RenewDatacenter(one.name, own.cluster_id, own.from_afar())
                before, until = self._told.get(line.joined.name, (None, 0.0))
                if one.cluster_id == own.cluster_id and not one.up and (said != before or now >= until):
                    self._told[line.joined.name] = said, now + _AGAIN_SECONDS
                    await line.ask(Write(msgspec.Raw(encode(said))), token, _BUDGET_SECONDS)
