"""Locks for applications.

    async with client.lock("nightly", ttl=15) as lock:
        for part in work:
            lock.check()  # raises LockLostError if the lock is lost
            await client.kv_put("report", part, fence=lock.fence)  # refused if the lock is lost

`locks.py` explains how the holder knows that the lock is lost before others can take it.
"""

import math
import os
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol, Self, TypeVar

from coordd.backoff import RetryPolicy
from coordd.client import request_types
from coordd.client._async.cleanup import clean_up, is_cancelled, wait_for_cleanups
from coordd.client._async.following import results
from coordd.client._async.renewer import AsyncRenewer
from coordd.client._async.retrying import Limit, for_seconds, for_timeout, retry
from coordd.client._async.run import follow_async
from coordd.client._async.shell import Event, Worker, notify, run_to_completion, shielded, sleep, start
from coordd.client.arguments import as_function, as_number, optional
from coordd.client.background import TaskStatus
from coordd.client.connections import forks
from coordd.client.procedures.steps import Steps
from coordd.client.recipes import lock_steps, locks, semaphores
from coordd.client.recipes.locks import Hold, LockSettings, LockState
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.errors import (
    ConflictError,
    CoorddError,
    InvalidError,
    LockLostError,
    NoPathError,
    OutcomeUnknownError,
    TransportError,
)
from coordd.messages.query import KvList, KvPairs

T = TypeVar("T")

SURVIVABLE_ERRORS = (TransportError, NoPathError, OutcomeUnknownError)
"""Errors that a session may survive: an agent reached over HTTP restarts, or a WAN
link is partitioned."""


class _LockClient(Protocol):
    agent_is_current: bool
    timeout: float

    @property
    def renewer(self) -> AsyncRenewer: ...

    def agent_obstacle(self) -> Coroutine[Any, Any, ConflictError | None]: ...

    def ask(self, ask: ClientRequest[T]) -> Coroutine[Any, Any, T]: ...

    def follow(self, steps: Steps[T]) -> Coroutine[Any, Any, T]: ...


class AsyncLock(LockState):
    """A lock, taken at the beginning of a `with` block and released at its end.

    If the lock is lost, `lost` is set and `on_lost` is called before another client can take it.
    asyncio calls `on_lost` from the event loop, threads call it on a thread of its own. Long work
    should call `check` between its steps, and pass `token` as a fence to whatever it writes to.

    The block ends with LockLostError if the lock was lost in it. If releasing the lock fails,
    that is only logged, because the lock is then released when its session expires.
    """

    def __init__(self, client: _LockClient, settings: LockSettings, on_lost: Callable[[], None] | None = None) -> None:
        super().__init__(settings)
        self.lost: Event = Event()
        """Set when the lock is lost, but not when it is released. It is a `threading.Event`, or for
        asyncio an `asyncio.Event`."""
        self._client = client
        self._on_lost = as_function("on_lost", on_lost) if on_lost or callable(on_lost) else None
        self._watcher: Worker | None = None
        self._watching = TaskStatus(f"watching the keys of lock {self.name!r}")
        self._checking = TaskStatus(f"checking lock {self.name!r}")
        self._step = TaskStatus(f"acquiring lock {self.name!r}")
        """The status of the latest step, such as acquiring or releasing."""

    @property
    def error(self) -> CoorddError | None:
        """Return why the last renewal, watch or retried step failed, or None if they succeeded. A
        LockLostError once the lock is lost."""
        hold = self._hold
        if hold is None:
            return None
        if self._is_inherited and hold.tokens:
            return LockLostError(f"lock {self.name!r} belongs to the parent process, which may release it at any time")
        if self.lost.is_set() or (hold.tokens and hold.guard.lost):
            return LockLostError(f"lock {self.name!r} was lost: {hold.guard.why}")
        return self._step.error or (None if hold.releasing else hold.renewal_error or self._watching.error)

    def check(self) -> None:
        """Raise LockLostError, with the reason, unless the lock is certain to be held now. A forked child
        knows only the state at the fork, and logs a warning."""
        if self._is_inherited and (error := self.error):
            self._checking.failed(error)
        super().check()

    async def acquire(self) -> bool:
        """Take the lock, and return True. Each instance can be taken once. Raises: ConflictError if
        the lock is not free and `wait` is 0, LockTakenError if it was not granted in time, or
        another RequestError."""
        if self._hold is not None:
            raise InvalidError(f"lock {self.name!r}: each AsyncLock can be acquired only once; create a new one")
        attempts = locks.Attempts(self._settings, clock)
        try:
            while True:
                try:
                    await self._attempt(attempts)
                    return True
                except CoorddError as error:
                    delay = attempts.pause_after(error)
                    self._step.failed(error)
                self._client.agent_is_current = False  # the agent may have been replaced by another version
                await sleep(delay)
        except BaseException:
            self._stop_renewing()  # a signal may have interrupted the cleanup after an error
            raise

    async def _attempt(self, attempts: locks.Attempts) -> None:
        hold = self._hold = attempts.begin()
        may_be_queued = False
        try:
            if hold.settings.session:  # a release in flight for the same session and name would free this lock
                await wait_for_cleanups(self._client)
            await self._client.follow(lock_steps.create(hold, clock))
            self._client.renewer.add(hold, lambda: None)  # a waiter has no lock to lose
            may_be_queued = True
            while not await self._is_granted(hold, attempts):
                self._client.agent_is_current = False
                await sleep(locks.PAUSE_S)
            self._client.renewer.add(hold, self._notify_lost)
            if hold.settings.as_consul:
                self._watcher = start(partial(self._watch_slot, hold), "coordd-place", self._watching)
        except BaseException as error:
            self._client.renewer.remove(hold)
            retries = isinstance(error, CoorddError)  # Ctrl-C and cancellation must not wait for an agent that is down
            if not retries:
                hold.tokens = ()
            if may_be_queued:
                action, steps = "leaving the queue of", lock_steps.give_up(hold)
            elif retries:
                raise
            else:  # the session may exist, perhaps with a long TTL
                action, steps = "ending the session of", lock_steps.end_session(hold)
            await clean_up(self._client, partial(self._clean_up, action, steps, retries))
            raise

    def _stop_renewing(self) -> None:
        if self._hold is not None and not self._is_inherited:
            self._client.renewer.remove(self._hold)

    async def _is_granted(self, hold: Hold, attempts: locks.Attempts) -> bool:
        """Wait in the lock's queue. Return False if no server responds and the queue position may
        still be held."""
        try:
            if not hold.settings.as_consul:  # a semaphore only needs keys, which every agent supports
                hold.obstacle = await self._client.agent_obstacle()
            await follow_async(lock_steps.acquire(hold, clock), self._ask_as_waiter)
        except CoorddError as error:
            if not attempts.keeps_queue_position(error):
                raise
            self._step.failed(error)
            return False
        return True

    async def _ask_as_waiter(self, ask: ClientRequest[T]) -> T:
        result = await self._client.ask(ask)
        self._step.succeeded()
        return result

    async def _ask_as_watcher(self, ask: ClientRequest[T]) -> T:
        """Send a watcher's request, and report its failure unless the lock is no longer wanted."""
        try:
            result = await self._client.ask(ask)
        except CoorddError as error:
            if self._held().is_kept:
                self._watching.failed(error)
            raise
        self._watching.succeeded()
        return result

    async def _watch_slot(self, hold: Hold) -> None:
        """Watch the semaphore slot until the lock is released or lost, and give the lock up if the
        slot is removed or unreadable. The slot is a key, so a delete or a restore can remove it
        while the session stays valid."""
        settings, lose, policy = hold.settings, self._client.renewer.lose, RetryPolicy(*SURVIVABLE_ERRORS)
        while hold.is_kept:
            try:
                async for result in results(self._ask_as_watcher, KvList(f"{settings.name}/")):
                    policy.reset()
                    pairs = request_types.expect(result.value, KvPairs).pairs
                    if not semaphores.has_slot(settings.name, hold.session, settings.places, pairs):
                        why = (
                            "the token may no longer read its slot"
                            if result.filtered
                            else "its slot was deleted or replaced"
                        )
                        return lose(hold, why)
            except SURVIVABLE_ERRORS as error:
                await sleep(policy.delay_after(error))
            except CoorddError as error:
                return lose(hold, f"its slot can't be watched: {error}")

    def _begin_step(self, action: str) -> TaskStatus:
        self._step = TaskStatus(f"{action} lock {self.name!r}")
        return self._step

    def _while_valid(self, limit: Limit) -> Limit:
        guard = self._held().guard
        return lambda error: min(guard.left, limit(error))

    async def _follow(self, status: TaskStatus, limit: Limit, steps: Steps[None]) -> None:
        """Run idempotent steps, and retry each within `limit` while the session is valid."""
        limit = self._while_valid(limit)
        await follow_async(steps, lambda ask: retry(status, limit, partial(self._ask_unless_superseded, ask)))

    async def _ask_unless_superseded(self, ask: ClientRequest[T]) -> T:
        # A release names only the session and the lock, so a late one would hit the newer lock.
        if self._client.renewer.is_superseded(self._held()):
            raise ConflictError(f"lock {self.name!r} is not released: a newer lock of its session would be lost")
        return await self._client.ask(ask)

    async def _clean_up(self, action: str, steps: Steps[None], retries: bool = True) -> None:
        """Undo a step whose own error the caller gets. A failure is logged."""
        status = TaskStatus(f"{action} lock {self.name!r}")
        seconds = min(self._client.timeout, self._settings.ttl) if retries else 0.0
        try:
            await self._follow(status, for_timeout(seconds), steps)
        except CoorddError as error:
            status.failed(error)
            self._step.error = error

    def session_for(self, client: _LockClient) -> str:
        """Return this lock's session, for use by another lock of the same client. The client
        destroys the session when its last lock is released. Raises: LockLostError if this lock is
        not held, InvalidError for another client."""
        self.check()
        if client is not self._client:
            raise InvalidError(f"lock {self.name!r} is held by another client, so its session can't be shared")
        return self.session

    async def upgrade(self, wait: float | None = None) -> None:
        """Upgrade a shared lock to exclusive, once the other holders have released it. The lock
        gets a new fencing token.

        Raises: ConflictError if another session is also waiting to upgrade, or if `wait` is 0 and
        there are other holders; LockTakenError if they did not release in time. After either error
        the lock is still shared. LockLostError if the lock is lost.
        """
        wait = optional(as_number, "wait", wait)
        hold, limit = self._changeable(), for_seconds(math.inf if wait is None else wait)
        try:
            await self._follow(self._begin_step("upgrading"), limit, lock_steps.upgrade(hold, wait, clock))
        except BaseException:
            await run_to_completion(self._clean_up, "cancelling the upgrade of", lock_steps.stay_shared(hold))
            raise

    async def downgrade(self) -> None:
        """Downgrade an exclusive lock to shared, keeping its fencing token. Raises:
        LockLostError."""
        steps = lock_steps.downgrade(self._changeable())
        await self._follow(self._begin_step("downgrading"), for_timeout(self._client.timeout), steps)

    async def release(self) -> None:
        """Release the lock. While the agent is down, this retries for the client's `timeout`.

        Raises: a CoorddError. The lock is then released when its session expires. In a forked child
        it raises TransportError, and the parent keeps the lock.
        """
        try:
            await self._release(for_timeout(self._client.timeout))
        except BaseException:
            self._stop_renewing()
            raise

    async def _release(self, limit: Limit) -> None:
        if self._hold is not None:
            if self._is_inherited:
                raise forks.inherited_error()
            self._hold.releasing = True
            self._client.renewer.remove(self._hold)
            await shielded(self._follow, self._begin_step("releasing"), limit, lock_steps.release(self._hold))

    @property
    def _is_inherited(self) -> bool:
        return self._hold is not None and self._hold.process != os.getpid()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            guard = self._held().guard
            lost = guard.lost
            await release_or_log(self)
        except BaseException:
            self._stop_renewing()
            raise
        if lost and kind is None:
            raise LockLostError(f"lock {self.name!r} was lost before the work was done: {guard.why}")

    def _notify_lost(self) -> None:
        self.lost.set()
        if self._on_lost is not None:
            notify(self._on_lost, f"lost-{self.name}")


async def release_or_log(lock: AsyncLock, limit: Limit | None = None) -> None:
    """Release a lock, and report a failure only in the log and in `lock.error`. Locks that are
    released together share a `limit` for their retries."""
    if limit is None and is_cancelled():
        await clean_up(lock._client, partial(_release_or_log, lock, None))
    else:
        await _release_or_log(lock, limit)


async def _release_or_log(lock: AsyncLock, limit: Limit | None) -> None:
    try:
        await (lock.release() if limit is None else lock._release(limit))
    except CoorddError as error:
        if not lock._is_inherited:  # a forked child may leave its parent's block
            lock._step.failed(error)
