"""Shards for a group of processes, each with one owner at a time.

    async with AsyncShards(client, "index", 12) as shards:
        async for change in shards.changes():
            stop(change.leaving)  # released when the loop continues
            start(change.gained)

Every member computes the owner of each shard from the list of members (`owners`), so no leader is
needed. When processes come and go, some shards change their owner. Members may see different lists
for a moment. Therefore an owner also holds a lock for each of its shards, NAME/SHARD.
"""

import hashlib
from collections.abc import AsyncGenerator
from typing import Self

from coordd.client._async.lock import AsyncLock, release_or_log
from coordd.client._async.members import AsyncMembers
from coordd.client._async.requests import AsyncRequests, as_client, timeout_of
from coordd.client._async.retrying import for_timeout, step_policy
from coordd.client._async.shell import sleep
from coordd.client.arguments import as_count, as_name
from coordd.client.recipes.shards import ShardChange
from coordd.errors import ConflictError, CoorddError
from coordd.types import Index

_WATCH_S = 5.0
_HAND_OVER_S = 0.5
"""Pause between attempts to take a shard that its old owner has not released yet."""


class AsyncShards:
    """The shards 0 to `count` - 1, for all processes that are in a `with` block of this name. If a
    process dies, others get its shards after `ttl` seconds."""

    def __init__(self, client: AsyncRequests, name: str, count: int, *, ttl: float = 15.0) -> None:
        self.name = as_name("name", name)
        self.count = as_count("count", count)
        self._client = as_client(client)
        self._ttl = ttl
        self._group = AsyncMembers(client, self.name, ttl, self.count, "shards")
        self._held: dict[int, AsyncLock] = {}

    @property
    def error(self) -> CoorddError | None:
        """Return why the membership or a shard can't be renewed, or `changes` can't follow the
        members, or None."""
        return self._group.error or next(filter(None, (lock.error for lock in [*self._held.values()])), None)

    async def __aenter__(self) -> Self:
        """Join the group. Raises: as `AsyncLock.acquire`; ConflictError if others have given
        another `count`."""
        await self._group.join()
        return self

    async def __aexit__(self, *exception: object) -> None:
        """Release all shards. The work on them must have ended."""
        await self._group.leave()
        await self._release([*self._held])

    def lock(self, shard: int) -> AsyncLock:
        """Return the lock of a shard that this process owns. Call its `check` before each step of
        work, and use its `fence` for writes."""
        return self._held[as_count("shard", shard)]

    async def changes(self) -> AsyncGenerator[ShardChange]:
        """Yield the shards to start with, and then each change. It continues through any outage that
        the membership survives. Raises: LockLostError if this process is no longer a member."""
        wait, wanted, status = 0.0, set[int](), self._group.status
        taken = dict[int, Index]()  # not reported yet, since an error may interrupt the loop that takes them
        while True:
            try:
                members = await self._group.watch(wait)
                self._group.lock.check()
                wanted = {shard for shard, owner in enumerate(owners(members, self.count)) if owner == self._group.me}
                for shard in wanted - self._held.keys():
                    if token := await self._take(shard):
                        taken[shard] = token
                status.succeeded()
            except CoorddError as error:
                if not step_policy().retries(error):
                    raise
                status.failed(error)
                self._group.lock.check()
                if not any(lock.lost.is_set() for lock in self._held.values()):
                    wait = 0.0
                    await sleep(_HAND_OVER_S)
                    continue
            over = [shard for shard, lock in self._held.items() if shard not in wanted or lock.lost.is_set()]
            gained = {shard: token for shard, token in taken.items() if shard not in over}
            leaving = tuple(shard for shard in over if shard not in taken)
            taken.clear()
            if gained or leaving:
                yield ShardChange(gained, leaving)
            await self._release(over)
            wait = _HAND_OVER_S if wanted - self._held.keys() else _WATCH_S

    async def _release(self, shards: list[int]) -> None:
        limit = for_timeout(timeout_of(self._client))
        for shard in shards:
            if (lock := self._held.pop(shard, None)) is not None:
                await release_or_log(lock, limit)

    async def _take(self, shard: int) -> Index:
        """Try to take a shard. Returns its generation, or 0 if another process still has it."""
        lock = self._client.lock(f"{self.name}/{shard}", ttl=self._ttl, wait=0)
        try:
            await lock.acquire()
        except ConflictError:
            return 0
        self._held[shard] = lock
        return lock.token


def owners(members: tuple[str, ...], count: int) -> list[str]:
    """Return the owner of each shard. They are spread evenly, and few move when members change."""
    capacity = dict.fromkeys(members, -(-count // max(1, len(members))))
    chosen = []
    for shard in range(count):
        free = [member for member, left in capacity.items() if left]
        owner = max(free, key=lambda member: hashlib.blake2b(f"{member}/{shard}".encode()).digest(), default="")
        if owner:
            capacity[owner] -= 1
        chosen.append(owner)
    return chosen
