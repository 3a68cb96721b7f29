"""Detects whether the cluster has a leader, for probes and for clients that require one."""

import asyncio
import time

from coordd.errors import CoorddError, NoLeaderError, NotLeaderError, TimedOutError
from coordd.messages.client import RenewSession
from coordd_agent.requests.dispatch import Requests

PROBE_TIMEOUT_S = 2.0
"""Timeout for the leader's response."""
CACHE_TTL_S = 1.0
"""How long a result is cached."""
MAX_FAILED_PROBES = 2
"""Consecutive failed probes after which the leader is considered lost."""


class Health:
    """Probes the leader for all callers, with at most one request in flight."""

    def __init__(self, requests: Requests) -> None:
        self.is_starting = False
        """True until the cluster has enabled the watch history (`history.py`)."""
        self._requests = requests
        self._probe_task: asyncio.Task[bool] | None = None
        self._probed_at = float("-inf")
        self._had_leader = False
        self._waiters = 0
        self._monitor_task: asyncio.Task[None] | None = None

    @property
    def is_leader_confirmed(self) -> bool:
        """Return whether the last check, at most `CACHE_TTL_S` ago, found a leader."""
        return self._had_leader and time.monotonic() - self._probed_at <= CACHE_TTL_S

    async def has_leader(self, *, fresh: bool = False) -> bool:
        """Return whether a leader with a quorum responds. With `fresh`, ignore the cached result."""
        is_due = fresh or time.monotonic() - self._probed_at > CACHE_TTL_S
        if self._probe_task is None or (self._probe_task.done() and is_due):
            self._probe_task = asyncio.get_running_loop().create_task(self._probe())
        return await asyncio.shield(self._probe_task)

    async def _probe(self) -> bool:
        self._had_leader = False
        self._had_leader = await self._ask_leader()
        return self._had_leader

    async def _ask_leader(self) -> bool:
        began = time.monotonic()
        try:
            # Renewing no session needs no permission, and the leader confirms its quorum for it. A
            # read would also wait for a long entry, and make a busy leader look absent.
            await self._requests.ask(RenewSession(""), "", PROBE_TIMEOUT_S)
            return True
        except NoLeaderError, NotLeaderError:
            return False
        except TimedOutError:  # the probe may only have been slow
            return self._requests.renewals.answered_at > began
        except CoorddError:  # even an error response proves that there is a leader
            return True
        finally:
            self._probed_at = time.monotonic()

    async def wait_for_leader_loss(self) -> None:
        """Wait until the leader is considered lost."""
        if self._monitor_task is None or self._monitor_task.done():
            self._monitor_task = asyncio.get_running_loop().create_task(self._watch())
        monitor = self._monitor_task
        self._waiters += 1
        try:
            await asyncio.shield(monitor)
        finally:
            self._waiters -= 1
            if not self._waiters:
                monitor.cancel()
                self._monitor_task = None  # cancellation is asynchronous, so the next caller needs a new task

    async def _watch(self) -> None:
        failures = 0
        while True:
            began = time.monotonic()
            failures = 0 if await self.has_leader(fresh=failures > 0) else failures + 1
            if failures >= MAX_FAILED_PROBES:
                return
            # A probe that timed out has already left time for an election.
            await asyncio.sleep(max(0.0, began + CACHE_TTL_S - time.monotonic()) if failures else CACHE_TTL_S)
