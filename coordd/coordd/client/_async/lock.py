"""Locks for applications.

    async with client.lock("nightly", ttl=15) as lock:
        for part in work:
            lock.check()  # raises LockLostError if the lock is lost
            await client.kv_put("report", part, fence=lock.fence)  # refused if the lock is lost

`locks.py` explains how the holder knows that the lock is lost before others can take it.
"""

import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, Self, TypeVar

from coordd.backoff import RetryPolicy
from coordd.client import forks, lock_steps, locks, request_types, semaphores
from coordd.client._async.following import results
from coordd.client._async.renewer import AsyncRenewer
from coordd.client._async.shell import Event, Worker, notify, run_to_completion, shielded, sleep, start
from coordd.client.locks import Hold, LockSettings, LockState
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.client.steps import Steps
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

    The block ends with LockLostError if the lock was lost in it. It ends without an error if
    releasing the lock fails, because the lock is then released when its session expires.
    """

    def __init__(self, client: _LockClient, settings: LockSettings, on_lost: Callable[[], None] | None = None) -> None:
        super().__init__(settings)
        self.lost: Event = Event()
        """Set when the lock is lost, but not when it is released. It is a `threading.Event`, or for
        asyncio an `asyncio.Event`."""
        self._client = client
        self._on_lost = on_lost
        self._watcher: Worker | None = None

    async def acquire(self) -> None:
        """Take the lock. Each instance can be taken once. Raises: ConflictError if the lock is not
        free and `wait` is 0, LockTakenError if it was not granted in time, or another
        RequestError."""
        if self._hold is not None:
            raise InvalidError(f"lock {self.name!r}: each AsyncLock can be acquired only once; create a new one")
        attempts = locks.Attempts(self._settings, clock)
        while True:
            try:
                await self._attempt(attempts)
                return
            except CoorddError as error:
                delay = attempts.pause_after(error)
            self._client.agent_is_current = False  # the agent may have been replaced by another version
            await sleep(delay)

    async def _attempt(self, attempts: locks.Attempts) -> None:
        hold = self._hold = attempts.begin()
        try:
            await self._client.follow(lock_steps.create(hold, clock))
        except CoorddError:
            raise
        except BaseException:
            # Cancelled. The session may exist, perhaps with a long TTL.
            await run_to_completion(self._run_ignoring_errors, lock_steps.end_session(hold))
            raise
        self._client.renewer.add(hold, lambda: None)  # a waiter has no lock to lose
        try:
            while not await self._is_granted(hold, attempts):
                self._client.agent_is_current = False
                await sleep(locks.PAUSE_S)
        except BaseException:
            self._client.renewer.remove(hold)
            await run_to_completion(self._run_ignoring_errors, lock_steps.give_up(hold))
            raise
        self._client.renewer.add(hold, self._notify_lost)
        if hold.settings.as_consul:
            self._watcher = start(partial(self._watch_slot, hold), "coordd-place")

    async def _is_granted(self, hold: Hold, attempts: locks.Attempts) -> bool:
        """Wait in the lock's queue. Return False if no server responds and the queue position may
        still be held."""
        try:
            if not hold.settings.as_consul:  # a semaphore only needs keys, which every agent supports
                hold.obstacle = await self._client.agent_obstacle()
            await self._client.follow(lock_steps.acquire(hold, clock))
        except CoorddError as error:
            if not attempts.keeps_queue_position(error):
                raise
            return False
        return True

    async def _watch_slot(self, hold: Hold) -> None:
        """Watch the semaphore slot until the lock is released or lost, and give the lock up if the
        slot is removed or unreadable. The slot is a key, so a delete or a restore can remove it
        while the session stays valid."""
        settings, lose, retry = hold.settings, self._client.renewer.lose, RetryPolicy(*SURVIVABLE_ERRORS)
        while hold.tokens and not hold.guard.lost:
            try:
                async for result in results(self._client.ask, KvList(f"{settings.name}/")):
                    retry.reset()
                    pairs = request_types.expect(result.value, KvPairs).pairs
                    if not semaphores.has_slot(settings.name, hold.session, settings.places, pairs):
                        why = (
                            "the token may no longer read its slot"
                            if result.filtered
                            else "its slot was deleted or replaced"
                        )
                        return lose(hold, why)
            except SURVIVABLE_ERRORS as error:
                await sleep(retry.delay_after(error))
            except CoorddError as error:
                return lose(hold, f"its slot can't be watched: {error}")

    async def _run_ignoring_errors(self, steps: Steps[None]) -> None:
        with suppress(CoorddError):
            await self._client.follow(steps)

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
        hold = self._changeable()
        try:
            await self._client.follow(lock_steps.upgrade(hold, wait, clock))
        except BaseException:
            await run_to_completion(self._run_ignoring_errors, lock_steps.stay_shared(hold))
            raise

    async def downgrade(self) -> None:
        """Downgrade an exclusive lock to shared, keeping its fencing token. Raises:
        LockLostError."""
        await self._client.follow(lock_steps.downgrade(self._changeable()))

    async def release(self) -> None:
        """Release the lock. Raises: a RequestError. The lock is then released when its session
        expires. In a forked child it raises TransportError, and the parent keeps the lock."""
        if self._hold is not None:
            if self._hold.process != os.getpid():
                raise forks.inherited_error()
            self._client.renewer.remove(self._hold)
            await shielded(self._client.follow, lock_steps.release(self._hold))

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        guard = self._held().guard
        lost = guard.lost
        with suppress(CoorddError):
            await self.release()
        if lost and kind is None:
            raise LockLostError(f"lock {self.name!r} was lost before the work was done: {guard.why}")

    def _notify_lost(self) -> None:
        self.lost.set()
        if self._on_lost is not None:
            notify(self._on_lost, f"lost-{self.name}")
