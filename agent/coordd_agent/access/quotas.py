"""Quotas for concurrent requests, shared fairly between tokens.

A token has a share of its own once a server has accepted it. All other callers count as one
unauthenticated caller, so inventing tokens gains nothing. A large request counts as several, which
bounds a quota in bytes too.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Container, Hashable

from coordd.errors import BusyError, TimedOutError
from coordd.quotas import OF_HOST, OF_TOKEN, Caller, Held, OverShareError, Quota, Share
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.limits import record_refusal

UNAUTHENTICATED = Share(OF_TOKEN.part, "without a valid token")
"""As large as the share of a token: in many clusters most clients are anonymous."""
MAX_QUEUED = 65_536
"""Waiting requests of one caller in one lane. The memory quota of etcd's API is normally reached first."""


def memory_caller(token: str, host: str, accepted: Container[str]) -> Caller:
    """Return the shares of a memory quota that a request counts against. `host` is "" for this
    host, whose programs differ only by their tokens."""
    party = (OF_TOKEN, token) if token in accepted else (UNAUTHENTICATED, "")
    return (party, (OF_HOST, host)) if host else (party,)


class TokenQuota:
    def __init__(self, limit: str, maximum: int, what: str, authorizers: Authorizers, unit_bytes: int) -> None:
        """`limit` names the quota in metrics, and `what` in errors. A request takes one more slot
        for each `unit_bytes` of its size."""
        self._limit = limit
        self._quota = Quota(maximum, what, authorizers.is_management)
        self._authorizers = authorizers
        self._unit_bytes = unit_bytes
        self._queues: OrderedDict[tuple[Caller, Hashable], OrderedDict[asyncio.Future[Held], int]] = OrderedDict()
        """Waiting requests with their number of slots, in FIFO order for each caller and lane."""

    def __len__(self) -> int:
        return len(self._quota)

    def acquire(self, token: str, size: int) -> Held:
        """Acquire slots for a request of `size` bytes. Raises: BusyError."""
        held = Held(self._quota, self._caller(token))
        try:
            held.acquire(self._slots(token, size))
        except BusyError as error:
            record_refusal(self._limit, f"{error.text} (limit: {self._quota.maximum})")
            raise
        return held

    def try_acquire(self, token: str, size: int) -> Held | None:
        """Acquire slots if they are free and no request is waiting for them."""
        return None if self._queues else self._try_take(self._caller(token), self._slots(token, size))

    def release(self, held: Held) -> None:
        held.release(held.count)
        if self._queues:
            self._admit_waiting()

    def needs_lookup(self, token: str, size: int) -> bool:
        """Return whether the request would be refused, but might not be once its token is known."""
        if not token or self._authorizers.enabled is False or token in self._authorizers.accepted:
            return False
        if (held := self._try_take(self._caller(token), self._slots(token, size))) is not None:
            held.release(held.count)
        return held is None

    async def authenticate(self, token: str, size: int) -> None:
        """Look the token up if necessary, so that the first request of a valid token does not fail
        because unauthenticated callers have used up their share."""
        if self.needs_lookup(token, size):
            await self._authorizers.proves_management(token)

    async def wait(self, token: str, size: int, lane: Hashable, timeout_s: float) -> Held:
        """Acquire slots, and wait until they are free. Callers take turns, and so do the lanes of a
        caller. The API that waits here must count the bytes of its requests. Raises: TimedOutError,
        BusyError."""
        if (held := self.try_acquire(token, size)) is not None:
            return held
        key, slots = (self._caller(token), lane), self._slots(token, size)
        granted: asyncio.Future[Held] = asyncio.get_running_loop().create_future()
        queue = self._queues.setdefault(key, OrderedDict())
        if len(queue) >= MAX_QUEUED:
            record_refusal(self._limit, f"{MAX_QUEUED} requests of one caller are waiting")
            raise BusyError("too many requests are waiting; try again later")
        queue[granted] = slots
        self._admit_waiting()
        if granted.done():
            return granted.result()
        try:
            async with asyncio.timeout(timeout_s):
                return await granted
        except (TimeoutError, asyncio.CancelledError) as error:
            if granted.cancelled():
                self._dequeue(key, granted)
            else:
                self.release(granted.result())
            if isinstance(error, TimeoutError):
                record_refusal(self._limit, f"timed out behind {self._quota.maximum} concurrent requests")
                raise TimedOutError("deadline exceeded while waiting for earlier requests") from None
            raise

    def _try_take(self, caller: Caller, slots: int) -> Held | None:
        held = Held(self._quota, caller)
        try:
            held.acquire(slots)
        except BusyError:
            return None
        return held

    def _admit_waiting(self) -> None:
        """Grant free slots round-robin, until all queues are empty or over their share."""
        skipped = 0
        while skipped < len(self._queues):
            key, queue = next(iter(self._queues.items()))
            granted, slots = next(iter(queue.items()))
            if not granted.cancelled():
                held = Held(self._quota, key[0])
                try:
                    held.acquire(slots)
                except OverShareError:
                    self._queues.move_to_end(key)
                    skipped += 1
                    continue
                except BusyError:
                    return
                granted.set_result(held)
                self._queues.move_to_end(key)
                skipped = 0
            self._dequeue(key, granted)

    def _dequeue(self, key: tuple[Caller, Hashable], granted: "asyncio.Future[Held]") -> None:
        if (queue := self._queues.get(key)) is not None:
            queue.pop(granted, None)
            if not queue:
                del self._queues[key]

    def _caller(self, token: str) -> Caller:
        return ((OF_TOKEN, token) if token in self._authorizers.accepted else (UNAUTHENTICATED, ""),)

    def _slots(self, token: str, size: int) -> int:
        return 1 + (size + len(token)) // self._unit_bytes
