"""Runs the slow work of requests, such as filters, in a thread.

One job runs at a time, so that clients can't occupy more than one CPU. Callers take turns: a caller's
first job waits for at most one job of each other caller, however many these have queued.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

from coordd.errors import BusyError
from coordd.quotas import Caller
from coordd_agent.limits import LoggedQuota, record_refusal

T = TypeVar("T")

MAX_JOBS = 8192
"""One write can wake thousands of blocking queries with filters."""
MAX_WAIT_S = 30.0
_LIMIT = "slow_jobs"


class SerialWorker:
    def __init__(self) -> None:
        self._quota = LoggedQuota(_LIMIT, MAX_JOBS, "filters and patterns that wait to be evaluated")
        self._queues: OrderedDict[Caller, OrderedDict[asyncio.Future[None], None]] = OrderedDict()
        """The waiting jobs of each caller in FIFO order. The first caller is served next."""
        self._running: Caller | None = None

    async def run(self, caller: Caller, work: Callable[[], T]) -> T:
        """Run `work` in the caller's turn, and return its result or raise its exception. Raises: BusyError."""
        with self._quota.slot(caller):
            await self._wait_for_turn(caller)
            job = asyncio.ensure_future(asyncio.to_thread(work))
            job.add_done_callback(self._finish)
            return await asyncio.shield(job)  # a thread can't be cancelled, so its turn outlasts the request

    async def _wait_for_turn(self, caller: Caller) -> None:
        if self._running is None:
            self._running = caller
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self._queues.setdefault(caller, OrderedDict())
        queue[turn] = None
        try:
            async with asyncio.timeout(MAX_WAIT_S):
                await asyncio.shield(turn)
        except (TimeoutError, asyncio.CancelledError) as error:
            if turn.done():
                self._start_next()
            else:
                self._dequeue(caller, turn)
            if isinstance(error, asyncio.CancelledError):
                raise
            record_refusal(_LIMIT, f"a filter or pattern has waited for {MAX_WAIT_S:g} s")
            raise BusyError("timed out behind other filters and patterns; try again after a pause") from None

    def _finish(self, job: asyncio.Future[T]) -> None:
        if not job.cancelled():
            job.exception()  # asyncio would log it if the request has gone
        self._start_next()

    def _start_next(self) -> None:
        if self._running is not None and self._running in self._queues:
            self._queues.move_to_end(self._running)
        self._running = caller = next(iter(self._queues), None)
        if caller is not None:
            turn = next(iter(self._queues[caller]))
            self._dequeue(caller, turn)
            turn.set_result(None)

    def _dequeue(self, caller: Caller, turn: asyncio.Future[None]) -> None:
        del self._queues[caller][turn]
        if not self._queues[caller]:
            del self._queues[caller]
