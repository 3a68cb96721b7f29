"""Runs the slow work of requests, such as filters, in a thread.

One job runs at a time, so that clients can't occupy more than one CPU. Callers take turns: a caller's
first job waits for at most one job of each other caller, however many these have queued.
"""

import asyncio
from collections.abc import Callable

from coordd.errors import BusyError
from coordd.fair_queue import Owner
from coordd.quotas import Caller, Held, Quota
from coordd_agent.access.semaphore import FairSemaphore
from coordd_agent.runtime.limits import LoggedQuota, record_refusal

MAX_JOBS = 8192
"""One write can wake thousands of blocking queries with filters."""
MAX_WAIT_S = 30.0
_LIMIT = "slow_jobs"


class SerialWorker(FairSemaphore):
    """A semaphore whose only slot is the turn to use a thread."""

    def __init__(self) -> None:
        super().__init__(Quota(1, "threads"))

    async def run[T](self, owner: Owner, turn: Held, work: Callable[[], T]) -> T:
        """Run `work` in the turn that the owner has acquired, and release the turn."""

        def finish(job: asyncio.Future[T]) -> None:
            if not job.cancelled():
                job.exception()  # asyncio would log it if the request has gone
            self.waiting.charge(owner)  # owners that arrived during the job go first
            self.release(turn)

        job = asyncio.ensure_future(asyncio.to_thread(work))
        job.add_done_callback(finish)
        return await asyncio.shield(job)  # a thread can't be cancelled, so its turn outlasts the request


class FilterWorker:
    def __init__(self) -> None:
        self._quota = LoggedQuota(_LIMIT, MAX_JOBS, "filters and patterns that wait to be evaluated")
        self._worker = SerialWorker()

    async def run[T](self, caller: Caller, work: Callable[[], T]) -> T:
        """Run `work` in the caller's turn, and return its result or raise its exception. Raises: BusyError."""
        with self._quota.slot(caller):
            try:
                turn = await self._worker.acquire((caller,), MAX_WAIT_S)
            except TimeoutError:
                record_refusal(_LIMIT, f"a filter or pattern has waited for {MAX_WAIT_S:g} s")
                raise BusyError("timed out behind other filters and patterns; try again after a pause") from None
            return await self._worker.run((caller,), turn, work)
