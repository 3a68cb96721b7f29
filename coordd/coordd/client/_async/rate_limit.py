"""A rate limit for a whole group of processes. Each process may use an equal part of it.

    async with AsyncRateLimit(client, "mails", 100) as limit:    # 100 per second, on all hosts together
        await limit.wait()
        send(mail)

With 4 processes, each may send 25 mails per second. Only the number of processes is shared through
the cluster, so `wait` needs no request.
"""

import threading
from typing import Self

from coordd.backoff import RetryPolicy
from coordd.client._async.members import AsyncMembers
from coordd.client._async.requests import AsyncRequests, as_client
from coordd.client._async.shell import Worker, sleep, start
from coordd.client.arguments import as_number, as_str, optional
from coordd.client.settings import clock
from coordd.errors import CoorddError, InvalidError, TimedOutError

_WATCH_S = 10.0


class AsyncRateLimit:
    """A limit of `per_second` for all processes that are in a `with` block of this name. All must
    give the same rate.

    The limit may be exceeded for a moment when a process joins. A process that can't reach the
    cluster for longer than `ttl` must stop, because the others use its part.
    """

    def __init__(self, client: AsyncRequests, name: str, per_second: float, *, ttl: float = 15.0) -> None:
        client, name, per_second = as_client(client), as_str("name", name), as_number("per_second", per_second)
        if not per_second > 0:
            raise InvalidError(f"rate {name!r}: per_second must be positive, not {per_second}")
        self.per_second = per_second
        self.members = 1
        self._group = AsyncMembers(client, name, ttl, per_second, "per second")
        self._mutex = threading.Lock()
        self._next_at = 0.0
        self._worker: Worker | None = None

    @property
    def error(self) -> CoorddError | None:
        """Return why the membership can't be renewed or `members` can't be updated, or None."""
        return self._group.error

    async def __aenter__(self) -> Self:
        """Join the group. Raises: as `AsyncLock.acquire`; ConflictError if others have given
        another rate."""
        self.members = max(1, len(await self._group.join()))
        self._worker = start(self._follow, "coordd-rate", self._group.status)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._group.leave()

    async def wait(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the next operation is allowed. Raises: TimedOutError, immediately and without
        consuming capacity, if the wait would exceed `timeout` seconds; LockLostError if this
        process is no longer a member."""
        timeout = optional(as_number, "timeout", timeout)
        self._group.lock.check()
        with self._mutex:
            now = clock()
            at = max(now, self._next_at)
            if timeout is not None and at - now > timeout:
                raise TimedOutError(f"rate {self._group.lock.name!r} exceeded: retry in {at - now:.3g} s")
            self._next_at = at + self.members / self.per_second
        if at > now:
            await sleep(at - now)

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
