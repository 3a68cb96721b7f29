"""A rate limit for a whole group of processes. Each process may use an equal part of it.

    async with AsyncRateLimit(client, "mails", 100) as limit:    # 100 per second, on all hosts together
        await limit.wait()
        send(mail)

With 4 processes, each may send 25 mails per second. `wait` needs no request, because the cluster only
counts the processes, and keeps the time at which a process that has left was due its next permit.
A process that joins begins at that time. If it leaves before then, it records the same time again,
because the cluster keeps only the last few records. The processes that stay keep their smaller part
until that time.
"""

import math
import threading
from collections import OrderedDict
from typing import Self

from coordd.backoff import RetryPolicy
from coordd.client._async.api import AsyncRequests, as_client
from coordd.client._async.cleanup import clean_up, is_cancelled
from coordd.client._async.members import AsyncMembers
from coordd.client._async.shell import Event, Worker, sleep, start, wait
from coordd.client.arguments import as_number, as_str, optional
from coordd.client.recipes.reservations import Reservations
from coordd.client.settings import clock
from coordd.errors import CoorddError, InvalidError, TimedOutError

_WATCH_S = 10.0
_CHECK_S = 0.25
"""Maximum time until the first waiter notices that the membership is lost."""
_CATCH_UP_S = 0.05
"""Waiters make up for this much delay. Timers are late, which would otherwise lower a high rate."""


class AsyncRateLimit:
    """A limit of `per_second` for all processes that are in a `with` block of this name. All must
    give the same rate.

    Successive blocks keep the limit too: a block's first permit waits until the intervals of the
    permits of earlier blocks are over. Blocks that are open at the same time may get their first
    permits together.

    When a process joins, the limit may be exceeded until the others have noticed. That normally takes
    a moment, but a process that can't reach the cluster keeps its earlier part for up to `ttl` seconds.
    It must then stop, because the others use its part.
    """

    def __init__(self, client: AsyncRequests, name: str, per_second: float, *, ttl: float = 15.0) -> None:
        client, name, per_second = as_client(client), as_str("name", name), as_number("per_second", per_second)
        if not per_second > 0:
            raise InvalidError(f"rate {name!r}: per_second must be positive, not {per_second}")
        self.per_second = per_second
        self.members = 1
        self._client = client
        self._reservations = Reservations(per_second)
        self._group = AsyncMembers(client, name, ttl, per_second, "per second", self._reservations)
        self._mutex = threading.Lock()
        self._next_at = 0.0
        self._waiters: OrderedDict[Event, None] = OrderedDict()
        """The calls of `wait` in FIFO order. A call's event is set once it is the first."""
        self._worker: Worker | None = None

    @property
    def error(self) -> CoorddError | None:
        """Return why the membership can't be renewed or `members` can't be updated, or None."""
        return self._group.error

    async def __aenter__(self) -> Self:
        """Join the group. Raises: as `AsyncLock.acquire`; ConflictError if others have given
        another rate."""
        self.members = max(1, len(await self._group.join()))
        self._next_at = self._group.next_permit_at()
        self._worker = start(self._follow, "coordd-rate", self._group.status)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await (clean_up(self._client, self._leave) if is_cancelled() else self._leave())

    async def _leave(self) -> None:
        try:
            await self._group.record_next_permit(self._next_at)
        finally:
            await self._group.leave()

    async def wait(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the next operation is allowed. Concurrent callers are served in FIFO order, and
        a call that fails or is cancelled consumes no capacity.

        Raises: TimedOutError if the wait would exceed `timeout` seconds, immediately unless members
        join meanwhile; LockLostError if this process is no longer a member.
        """
        timeout, turn = optional(as_number, "timeout", timeout), Event()
        self._group.lock.check()
        try:
            with self._mutex:
                began = clock()
                delay = max(0.0, self._next_at - began) + len(self._waiters) * self._interval
                if timeout is not None and delay > timeout:
                    raise self._exceeded_error(delay)
                if not self._waiters and not delay:
                    self._next_at = began + self._interval
                    return
                self._waiters[turn] = None
            self._wake_first()
            await self._take_permit(turn, began, math.inf if timeout is None else began + timeout)
        finally:
            with self._mutex:
                self._waiters.pop(turn, None)
            self._wake_first()

    def _wake_first(self) -> None:
        with self._mutex:
            first = next(iter(self._waiters), None)
        if first is not None and not first.is_set():
            first.set()  # outside the mutex, since gevent may switch to another greenlet here

    @property
    def _interval(self) -> float:
        return max(self.members, self._reservations.group_size(clock())) / self.per_second

    async def _take_permit(self, turn: Event, began: float, deadline: float) -> None:
        """Wait for the earlier callers, and then for the next permit. Only the first waiter changes
        `_next_at`, so it needs no mutex."""
        while not turn.is_set():
            if (left := deadline - clock()) <= 0:
                raise self._exceeded_error(len(self._waiters) * self._interval)
            await wait(turn, min(left, _WATCH_S))
            self._group.lock.check()
        if self._next_at > deadline:
            raise self._exceeded_error(max(0.0, self._next_at - clock()))
        while (delay := self._next_at - clock()) > 0:
            await sleep(min(delay, _CHECK_S))
            self._group.lock.check()
            if delay <= _CHECK_S:
                break
        self._next_at = max(self._next_at, began, clock() - _CATCH_UP_S) + self._interval

    def _exceeded_error(self, delay: float) -> TimedOutError:
        return TimedOutError(f"rate {self._group.lock.name!r} exceeded: retry in {delay:.3g} s")

    async def _follow(self) -> None:
        retry, group = RetryPolicy(CoorddError), self._group
        while group.lock.left:
            try:
                # After a failure, a read that does not wait shows at once that the cluster is back.
                members = await group.watch(0.0 if group.status.error else _WATCH_S)
                self.members = len(members) or self.members  # a hidden list must not raise this process's rate
                group.status.succeeded()
                retry.reset()
            except CoorddError as error:
                if group.lock.left:
                    group.status.failed(error)
                await sleep(retry.delay_after(error))
