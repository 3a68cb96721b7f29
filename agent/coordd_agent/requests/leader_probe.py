"""Detects an unreachable leader for the reads that block there.

A blocking read sees no difference between a quiet range and a partition. So while any waits, the agent sends
one small read to the leader every `INTERVAL_S`. If that fails, it interrupts them all.

The probe also succeeds through a follower that forwards. So it fails only without a quorum.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Read, ReadResult
from coordd.messages.keyspace import GetHistory
from coordd_agent.requests.dispatch import Requests

INTERVAL_S, TIMEOUT_S = 2.0, 2.0


class LeaderProbe:
    def __init__(self, requests: Requests, token: Callable[[], str]) -> None:
        self.has_failed = False
        """Whether the last probe has failed. Probes then continue until one succeeds."""
        self._requests, self._token = requests, token
        self._waits: dict[asyncio.Timeout, None] = {}
        """Ordered, so that a simulated run ends them in the same order each time."""
        self._is_running = False

    @asynccontextmanager
    async def while_reachable(self) -> AsyncIterator[None]:
        """Run the block until a probe fails. Raises: TimeoutError."""
        async with asyncio.timeout(None) as wait:
            self._waits[wait] = None
            if not self._is_running:
                self._schedule()
            try:
                yield
            finally:
                self._waits.pop(wait, None)

    def _schedule(self) -> None:
        self._is_running = bool(self._waits) or self.has_failed
        if self._is_running:
            asyncio.get_running_loop().call_later(INTERVAL_S, self._send)

    def _send(self) -> None:
        try:
            self._requests.join(Read(GetHistory()), self._token(), TIMEOUT_S).then(self._on_reply)
        except CoorddError:  # the agent is busy, or stops
            self.has_failed = False
            self._schedule()

    def _on_reply(self, reply: ReadResult | CoorddError) -> None:
        self.has_failed = isinstance(reply, CoorddError) and reply.retryable and not isinstance(reply, BusyError)
        while self.has_failed and self._waits:
            self._waits.popitem()[0].reschedule(0)
        self._schedule()
