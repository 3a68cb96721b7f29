"""The loops of a leader and of a periodic job. `coordd/client/loops.py` has their public contract."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NoReturn

from coordd.backoff import MAX_RETRY_S, MIN_RETRY_S, Backoff
from coordd.client import request_types
from coordd.client._async.api import AsyncRequests, as_client
from coordd.client._async.election import AsyncElection
from coordd.client._async.lock import AsyncLock, release_or_log
from coordd.client._async.once import as_work, done_turns_of, mark_done, run_work
from coordd.client._async.retrying import step_policy
from coordd.client._async.shell import cancel_on, sleep
from coordd.client.arguments import NotRunError, as_name, as_seconds
from coordd.client.background import TaskStatus
from coordd.client.recipes import periods, runs
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, LockLostError, NotRecordedError
from coordd.messages.query import ListLocks
from coordd.messages.results import Locks

_MIN_SLEEP_S = 0.05
_MAX_SLEEP_S = 600.0
"""A long wait reads the leader's clock again, since it may have been set, or this host suspended."""
_log = logging.getLogger("coordd.client")


def run_as_leader[T](
    client: AsyncRequests, name: str, work: Callable[[AsyncElection], Awaitable[T]], value: bytes | str, ttl: float
) -> Awaitable[T]:
    """Check the arguments at the call, even with asyncio, and then campaign."""
    client, name, work = as_client(client), as_name("name", name), as_work(work)
    new_candidate = partial(client.election, name, value, ttl=ttl)
    new_candidate()
    status = TaskStatus(f"running as the leader of {name!r}")

    async def lead() -> T:
        async with new_candidate() as election:
            status.succeeded()
            return await _run_while_held(election, work)

    return _outlast_failures(status, lead)


class Scheduler:
    """One process's part in `run_every`. It takes the lock in each period, and runs the work if it is due."""

    def __init__(
        self,
        client: AsyncRequests,
        name: str,
        seconds: float,
        work: Callable[[AsyncLock], Awaitable[object]],
        ttl: float,
    ) -> None:
        self._client, self._name, self._work = as_client(client), as_name("name", name), as_work(work)
        self._seconds = as_seconds("seconds", seconds)
        periods.require_length(self._name, self._seconds)
        self._new_lock = partial(client.lock, self._name, ttl=ttl, purpose=f"every {self._seconds:g} s")
        self._new_lock()  # checks the arguments
        self._status = TaskStatus(f"scheduling job {self._name!r}")
        self._tried = ""
        """The last period in which this process's work has returned or failed."""

    async def run(self) -> NoReturn:
        while True:
            next_at = await _outlast_failures(self._status, self._run_if_due)
            self._status.succeeded()
            await sleep(min(max(next_at - clock(), _MIN_SLEEP_S), _MAX_SLEEP_S))

    async def _run_if_due(self) -> float:
        """Handle the current period, and return when the next one begins by `clock`."""
        lock = self._new_lock()
        await lock.acquire()
        try:
            acquired_at = clock()
            locks = request_types.expect((await self._client.read(ListLocks(self._name))).value, Locks)
            period = periods.period_at(periods.granted_at(locks, self._name, lock.token), self._seconds)
            done = await done_turns_of(self._client, lock)
            if periods.is_before_record(period.run_id, done):
                _log.warning(
                    "job %r skips the period %s, because all its recorded runs are later: check the servers' clocks,"
                    " or delete the key %r",
                    *(self._name, period.run_id, runs.last_key(self._name)),
                )
            elif period.run_id not in (self._tried, *done):
                await self._run_and_record(lock, done, period.run_id)
                self._tried = period.run_id
            return acquired_at + period.left
        finally:
            await release_or_log(lock)

    async def _run_and_record(self, lock: AsyncLock, done: tuple[str, ...], run_id: str) -> None:
        """Log a failure of the work, or of its record. Raises: LockLostError if the loss has ended the work."""
        try:
            await _run_while_held(lock, self._work)
        except Exception as error:
            if isinstance(error, NotRunError) or (isinstance(error, LockLostError) and lock.why_lost):
                raise
            _log.exception("run %r of %r failed", run_id, self._name)
            return
        try:
            await mark_done(self._client, lock, done, run_id)
        except NotRecordedError as error:
            _log.warning("%s", error)


async def _run_while_held[L: AsyncLock, T](lock: L, work: Callable[[L], Awaitable[T]]) -> T:
    """Run the work, and with asyncio cancel it at a loss. After a loss, any error counts as its result."""
    lock.check()
    try:
        return await cancel_on(lock.lost, partial(run_work, work, lock))
    except Exception as error:
        if lock.why_lost and not isinstance(error, NotRunError):
            raise LockLostError(f"lock {lock.name!r} was lost before the work was done: {lock.why_lost}") from error
        raise


async def _outlast_failures[T](status: TaskStatus, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat `attempt` after an outage or a loss. Log every error, since a background task may have no caller."""
    backoff = Backoff(MIN_RETRY_S, MAX_RETRY_S)
    while True:
        try:
            return await attempt()
        except Exception as error:
            status.report(error)
            if not _is_transient(error):
                raise
        await sleep(backoff.next_with_jitter())


def _is_transient(error: BaseException) -> bool:
    match error:
        case ExceptionGroup():  # from a TaskGroup in the work
            return all(map(_is_transient, error.exceptions))
        case LockLostError() | ConflictError(reason="STALE_FENCE"):
            return True
    return isinstance(error, CoorddError) and step_policy().retries(error)
