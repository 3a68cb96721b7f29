"""Quotas for concurrent requests, shared fairly between tokens.

A token has a share of its own once a server has accepted it. All other callers count as one
unauthenticated caller, so inventing tokens gains nothing. A large request counts as several, which
bounds a quota in bytes too.
"""

from collections.abc import Container, Hashable

from coordd.errors import BusyError, TimedOutError
from coordd.quotas import OF_HOST, OF_TOKEN, Caller, Held, Quota, Share
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.semaphore import FairSemaphore
from coordd_agent.runtime.limits import record_refusal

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
        self._semaphore = FairSemaphore(self._quota)
        self.release = self._semaphore.release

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
        return None if self._semaphore.waiting.owners else self._try_take(self._caller(token), self._slots(token, size))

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
        caller = self._caller(token)
        if self._semaphore.waiting.count(key := (caller, lane)) >= MAX_QUEUED:
            record_refusal(self._limit, f"{MAX_QUEUED} requests of one caller are waiting")
            raise BusyError("too many requests are waiting; try again later")
        try:
            return await self._semaphore.acquire((key,), timeout_s, caller, self._slots(token, size))
        except TimeoutError:
            record_refusal(self._limit, f"timed out behind {self._quota.maximum} concurrent requests")
            raise TimedOutError("deadline exceeded while waiting for earlier requests") from None

    def _try_take(self, caller: Caller, slots: int) -> Held | None:
        held = Held(self._quota, caller)
        try:
            held.acquire(slots)
        except BusyError:
            return None
        return held

    def _caller(self, token: str) -> Caller:
        return ((OF_TOKEN, token) if token in self._authorizers.accepted else (UNAUTHENTICATED, ""),)

    def _slots(self, token: str, size: int) -> int:
        return 1 + (size + len(token)) // self._unit_bytes
