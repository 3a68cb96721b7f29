"""Group membership for recipes such as `AsyncShards` or `AsyncRateLimit`.

All members share one lock. The list of its holders is the list of members. A member that dies
leaves the list when its session expires.
"""

from collections.abc import Iterable, Iterator
from functools import partial

from coordd.client import request_types
from coordd.client._async.cleanup import clean_up
from coordd.client._async.lock import AsyncLock, release_or_log
from coordd.client._async.permissions import AsyncAccessMonitor
from coordd.client._async.requests import AsyncRequests, timeout_of
from coordd.client._async.retrying import for_timeout, retry
from coordd.client.background import TaskStatus
from coordd.errors import ConflictError, CoorddError
from coordd.messages.lock import LockHolder
from coordd.messages.query import ListLocks, Locks
from coordd.types import Index

_LEGACY_PURPOSE = "member"
"""The lock purpose that earlier versions set for every kind of group."""


class AsyncMembers:
    """One member of a group, between `join` and `leave`. `number` and `unit` say what the group is
    for, such as 12 "shards". All members must give the same number."""

    def __init__(self, client: AsyncRequests, name: str, ttl: float, number: float, unit: str) -> None:
        self.lock: AsyncLock = client.lock(name, ttl=ttl, shared=True, purpose=f"{number:.12g} {unit}")
        self._client = client
        self._purpose = f"{number:.12g} {unit}"
        self._unit = unit
        self._index: Index = 0
        self.status = TaskStatus(f"following the members of {self.lock.name!r}")
        """For the loop that calls `watch`."""
        self._access = AsyncAccessMonitor(
            client, ListLocks(self.lock.name), f"listing the members of {self.lock.name!r}"
        )

    @property
    def error(self) -> CoorddError | None:
        return self.lock.error or self.status.error or self._access.status.error

    @property
    def me(self) -> str:
        return self.lock.session

    async def join(self) -> tuple[str, ...]:
        """Become a member, and return all members. Raises: as `AsyncLock.acquire`; ConflictError if
        earlier members have given another number."""
        await self.lock.acquire()
        try:
            holders = [*await retry(self.status, for_timeout(timeout_of(self._client)), partial(self._holders, 0.0))]
            self._require_agreement(holders)
        except BaseException:  # otherwise the other members would leave a share of the work to this process
            await clean_up(self._client, self.leave)
            raise
        return self._members(holders)

    async def leave(self) -> None:
        await release_or_log(self.lock)

    async def watch(self, wait: float) -> tuple[str, ...]:
        """Return all members after a change or `wait` seconds, in the same order for everyone."""
        return self._members(await self._holders(wait))

    def _require_agreement(self, holders: Iterable[LockHolder]) -> None:
        for holder in holders:
            purpose = holder.user.purpose
            if purpose.endswith(f" {self._unit}") and purpose != self._purpose and holder.token < self.lock.token:
                raise ConflictError(f"{self.lock.name!r} is used for {purpose} by others, not for {self._purpose}")

    async def _holders(self, wait: float) -> Iterator[LockHolder]:
        result = await self._client.read(
            ListLocks(self.lock.name), index=self._index, wait=wait if self._index else 0.0
        )
        self._index = result.index
        await self._access.check(result)
        return (holder for lock in request_types.expect(result.value, Locks).locks for holder in lock.holders)

    def _members(self, holders: Iterable[LockHolder]) -> tuple[str, ...]:
        return tuple(
            sorted(holder.session for holder in holders if holder.user.purpose in (self._purpose, _LEGACY_PURPOSE))
        )
