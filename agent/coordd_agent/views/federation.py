"""Tracks whether the cluster has joined any datacenter, so that a standalone cluster's empty list of
datacenters stays known in an outage. The disk cache saves the result.

A standalone cluster says so in its heartbeat replies, and gets no further request. The agent polls
only without such replies: if the cluster has datacenters or Raft groups, or if the agent's node is
not registered.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable

from coordd.errors import CoorddError
from coordd.messages.client import HeartbeatAck
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.views.remote import confirmed_names

_FIRST_POLL_S, _POLL_S = 3.0, 30.0
_STARTUP_S = 0.5
"""How long DNS waits for the servers after a start: a datacenter may have joined while the agent was down."""


class Federation:
    def __init__(self, cluster: ClusterClient) -> None:
        self.has_datacenters: bool | None = None
        """The last known state, or None if it is unknown."""
        self.on_change: Callable[[], None] = lambda: None
        self.slowdown = 1.0
        """The factor by which a large fleet lengthens its intervals."""
        self._cluster = cluster
        self._started_at = time.monotonic()
        self._is_reported = False
        """Whether a heartbeat reply has reported a standalone cluster since the last poll was due."""
        self._was_standalone = False
        """What the last heartbeat reply has reported."""
        self._poll_now = asyncio.Event()

    @property
    def is_standalone(self) -> bool:
        """Return whether DNS may assume that there is no other datacenter, while no server answers."""
        return self.has_datacenters is False and time.monotonic() - self._started_at >= _STARTUP_S

    def heartbeat_accepted(self, reply: HeartbeatAck | None) -> None:
        self._is_reported = reply is not None and reply.is_standalone
        if self._is_reported:
            self._set(has_datacenters=False)
        elif self._was_standalone:
            self._set(has_datacenters=None)
            self._poll_now.set()
        self._was_standalone = self._is_reported

    async def run(self) -> None:
        delay_s = _FIRST_POLL_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._poll_now.wait()
            self._poll_now.clear()
            if not self._is_reported:
                with contextlib.suppress(CoorddError):
                    await self.refresh()
            self._is_reported, delay_s = False, _POLL_S * self.slowdown

    async def refresh(self) -> tuple[str, ...]:
        """Return the joined datacenters, from a server in contact with a leader. Raises: CoorddError."""
        names = await confirmed_names(self._cluster)
        self._set(has_datacenters=bool(names))
        return names

    def _set(self, *, has_datacenters: bool | None) -> None:
        if has_datacenters != self.has_datacenters:
            self.has_datacenters = has_datacenters
            self.on_change()
