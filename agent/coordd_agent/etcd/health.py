"""Detects whether the cluster has a leader, for probes and for clients that require one."""

import asyncio
import time

from coordd.errors import CoorddError, NoLeaderError, NotLeaderError, TimedOutError
from coordd.messages.client import Read
from coordd.messages.query import ResolveToken
from coordd_agent.requests.dispatch import Requests

ANSWER_S = 2.0
"""Timeout for the leader's response."""
KEPT_S = 1.0
"""How long a result is cached."""
MAX_UNANSWERED = 2
"""Consecutive failed probes after which the leader is considered lost."""


class Health:
    """Probes the leader for all callers, with at most one request in flight."""

    def __init__(self, requests: Requests) -> None:
        self.is_starting = False
        """True until the cluster has enabled the key history (`history.py`)."""
        self._requests = requests
        self._asking: asyncio.Task[bool] | None = None
        self._asked_at = float("-inf")
        self._waiting = 0
        self._watching: asyncio.Task[None] | None = None

    async def answers(self) -> bool:
        """Return whether a leader with a quorum responds."""
        if self._asking is None or (self._asking.done() and time.monotonic() - self._asked_at > KEPT_S):
            self._asking = asyncio.get_running_loop().create_task(self._ask())
        return await asyncio.shield(self._asking)

    async def _ask(self) -> bool:
        try:
            await self._requests.ask(Read(ResolveToken()), "", ANSWER_S)  # requires no permission
            return True
        except (NoLeaderError, NotLeaderError, TimedOutError):
            return False
        except CoorddError:  # even an error response proves that there is a leader
            return True
        finally:
            self._asked_at = time.monotonic()

    async def lost(self) -> None:
        """Wait until the leader is considered lost."""
        if self._watching is None or self._watching.done():
            self._watching = asyncio.get_running_loop().create_task(self._watch())
        monitor = self._watching
        self._waiting += 1
        try:
            await asyncio.shield(monitor)
        finally:
            self._waiting -= 1
            if not self._waiting:
                monitor.cancel()
                self._watching = None  # cancellation is asynchronous, so the next caller needs a new task

    async def _watch(self) -> None:
        failures = 0
        while failures < MAX_UNANSWERED:
            failures = 0 if await self.answers() else failures + 1
            await asyncio.sleep(KEPT_S)
