"""The WAN link to one datacenter: a client of its servers, with a failure detector.

Requests fail at once while there is no path. The link counts as down when all connections are lost,
or when no server answers a probe within three seconds.
"""

import asyncio
import time
from collections import deque

from coordd.client import request_types
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.protocol.calls import policy_of
from coordd.errors import CoorddError, InvalidError, NoPathError, OutcomeUnknownError
from coordd.messages import gateway
from coordd.messages.archive import FollowLog, SaveRequest
from coordd.messages.client import (
    AgentBeat,
    Body,
    Credit,
    Keepalive,
    ReplyBody,
    Servers,
    ServersRequest,
    Subscribe,
    Unsubscribe,
    Write,
)
from coordd.messages.command import RegisterClient, command_decoder
from coordd.messages.datacenter import ServerElsewhere

NO_PATH = "No path to datacenter"
"""Consul's error text, which its clients match."""
_STEP_S, _PROBE_S, _PROBE_TIMEOUT_S = 0.1, 2.0, 3.0
_FIRST_S = 3.0
"""How long a request waits for the first connection after a start."""
_ROUND_TRIPS = 16
_MAX_REGISTRATION = 2_048
_BOUND_TO_A_SERVER = (Subscribe, Credit, Unsubscribe, AgentBeat, SaveRequest, FollowLog)
"""Requests that depend on a connection to one server, and so can't be forwarded."""


class WanLink:
    """The link to one datacenter. Use it on one event loop only."""

    def __init__(self, joined: gateway.Joined) -> None:
        self.joined = joined
        self.up = False
        self.error = ""
        self.servers: tuple[ServerElsewhere, ...] = ()
        self.cluster_id = self._reported_cluster_id = joined.cluster_id
        """The expected cluster id, and the one that the servers last reported."""
        servers = [(server.address, server.public_key) for server in joined.servers]
        self.client = ClusterConnection(servers, token=joined.token, name="gateway")
        self._round_trips: deque[float] = deque(maxlen=_ROUND_TRIPS)
        self._contact: float | None = None
        self._probe_at = 0.0
        self._down: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completes when the link goes down. Replaced when the link is up again."""
        self._settled = asyncio.Event()
        """Set once it is known whether there is a path."""
        self._task = asyncio.get_running_loop().create_task(self._watch())

    def close(self) -> None:
        self._task.cancel()
        self._set_state(False, "left")
        self.client.close()

    @property
    def state(self) -> gateway.LinkStatus:
        contact = -1 if self._contact is None else int((time.monotonic() - self._contact) * 1000)
        round_trip_us = int(min(self._round_trips, default=0.0) * 1_000_000)
        return gateway.LinkStatus(
            self.joined.name, self.up, round_trip_us, contact, self.error, self.servers, self._reported_cluster_id
        )

    @property
    def silence(self) -> float:
        """Return for how many seconds changes may be missing; 0 while the link is up."""
        return 0.0 if self.up else time.monotonic() - (self._contact or 0.0)

    async def forward(self, body: Body, token: str, budget: float) -> ReplyBody:
        """Forward a request. Raises: RequestError; NoPathError at once if the link is down."""
        if isinstance(body, _BOUND_TO_A_SERVER) or (isinstance(body, Keepalive) and not body.client):
            raise InvalidError(
                f"{type(body).__name__} can't be forwarded to another datacenter: connect to its servers"
            )
        await self.settled(budget)
        if not self.up:
            raise NoPathError(NO_PATH)
        if isinstance(body, Write) and not _registers(body):
            reply = self.client.send(body, token=token, timeout=budget)  # adds a sequence number if there is none
        else:
            reply = self.client.start(request_types.relay(body, token, budget))
        return await self.unless_down(reply, has_effect=policy_of(body).has_effect)

    async def settled(self, budget: float) -> None:
        """Wait after a start until it is known whether there is a path."""
        if not self._settled.is_set():
            try:
                async with asyncio.timeout(min(budget, _FIRST_S)):
                    await self._settled.wait()
            except TimeoutError:
                self._settled.set()

    async def unless_down[T](self, reply: asyncio.Future[T], *, has_effect: bool) -> T:
        """Wait for a reply. Raises: NoPathError or OutcomeUnknownError as soon as the link goes
        down."""
        try:
            await asyncio.wait((reply, self._down), return_when=asyncio.FIRST_COMPLETED)
            if reply.done():
                return reply.result()
        finally:
            reply.cancel()
        if has_effect:
            raise OutcomeUnknownError(f"the link to {self.joined.name} went down before the response arrived")
        raise NoPathError(NO_PATH)

    async def _watch(self) -> None:
        probe: asyncio.Task[None] | None = None
        while True:
            if self.up and not self.client.connected:
                self._set_state(False, "all connections are lost")
                self._probe_at = 0.0
            if (probe is None or probe.done()) and time.monotonic() >= self._probe_at:
                probe = asyncio.get_running_loop().create_task(self._probe())
            await asyncio.sleep(_STEP_S)

    async def _probe(self) -> None:
        """Request the server list, which shows whether the datacenter responds, how fast, and which
        cluster it is. While no server is connected, the request waits for the first one."""
        started, connected = time.monotonic(), bool(self.client.connected)
        try:
            reply = await self.client.ask(request_types.request(ServersRequest(), _PROBE_TIMEOUT_S))
            servers = request_types.expect(reply, Servers)
        except CoorddError as error:
            self._set_state(False, str(error))
            return
        self._contact = time.monotonic()
        self._probe_at = self._contact + _PROBE_S
        self.cluster_id = self.cluster_id or servers.cluster_id
        if servers.cluster_id:
            self._reported_cluster_id = servers.cluster_id
            self.servers = servers.for_remote()
        if servers.cluster_id != self.cluster_id or not servers.cluster_id:
            now = f"to another cluster now, {servers.cluster_name}" if servers.cluster_id else "to no cluster yet"
            self._set_state(False, f"its servers belong {now}")
            return
        if connected:
            self._round_trips.append(self._contact - started)
        else:  # that time included connecting: measure again
            self._probe_at = self._contact
        self._set_state(True, "")

    def _set_state(self, up: bool, error: str) -> None:
        self.error = error
        self._settled.set()
        if up is self.up:
            return
        self.up = up
        if up:
            self._down = asyncio.get_running_loop().create_future()
        elif not self._down.done():
            self._down.set_result(None)


def _registers(body: Write) -> bool:
    """Return whether the write registers a client, which has no sequence number yet."""
    is_short = len(body.command) <= _MAX_REGISTRATION
    return is_short and isinstance(command_decoder.decode(body.command), RegisterClient)
