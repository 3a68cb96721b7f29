"""Shards for a group of processes, each with one owner at a time.

    async with AsyncShards(client, "index", 12) as shards:
        async for change in shards.changes():
            stop(change.leaving)  # released when the loop continues
            start(change.gained)

Every member computes the owner of each shard from the list of members (`owners`), so no leader is
needed. When processes come and go, some shards change their owner. Members may see different lists
for a moment. Therefore an owner also holds a lock for each of its shards, NAME/SHARD.

Any request may hang for longer than those locks are valid. So `changes` sends none itself: it runs
them in the background, one round at a time, and watches the locks meanwhile.
"""

import hashlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from functools import partial
from typing import Self

from coordd.client._async.api import AsyncRequests, as_client, timeout_of
from coordd.client._async.cleanup import clean_up
from coordd.client._async.lock import AsyncLock, release_or_log
from coordd.client._async.members import AsyncMembers
from coordd.client._async.retrying import Limit, for_timeout, step_policy
from coordd.client._async.shell import IS_ASYNC, Event, Worker, join, sleep, start, wait
from coordd.client.arguments import as_count, as_name
from coordd.client.recipes.shards import ShardChange
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, LockLostError

_WATCH_S = 5.0
_HAND_OVER_S = 0.5
"""Pause between attempts to take a shard that its old owner has not released yet."""
_CHECK_S = 0.25
"""Maximum time until `changes` notices a loss that the servers have reported."""


@dataclass
class _Round:
    """One round of requests: release shards, read the members, and take shards."""

    done: Event = field(default_factory=Event)
    is_writing: bool = True
    """Whether a shard may be being taken or released, which the end of the block must wait for."""
    error: BaseException | None = None
    """A permanent error or an interrupt, for `changes` to raise."""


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
        self._wanted: set[int] | None = None
        """The shards that the members assign to this process. None before the first read."""
        self._owned: dict[int, AsyncLock] = {}
        """The shards that the application may be working on. They are not released."""
        self._round: _Round | None = None
        self._worker: Worker | None = None
        self._is_leaving = False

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
        """Release all shards. The work on them must have ended. If a release times out, the remaining
        shards are released in the background, or expire after `ttl` seconds."""
        try:
            await self._leave()
        except BaseException:  # otherwise the client would keep renewing the remaining shards
            await clean_up(self._client, self._leave)
            raise

    async def _leave(self) -> None:
        self._is_leaving = True
        await self._group.leave()
        if (current := self._round) is not None and current.is_writing and self._worker is not None:
            await join(self._worker)
        await self._release([*self._held])

    def lock(self, shard: int) -> AsyncLock:
        """Return the lock of a shard that this process owns. Call its `check` before each step of
        work, and use its `fence` for writes."""
        return self._held[as_count("shard", shard)]

    async def changes(self) -> AsyncGenerator[ShardChange]:
        """Yield the shards to start with, and then each change. It continues through any outage that
        the membership survives. A lost shard is yielded as `leaving` before another member can gain
        it. A later call continues where the earlier one stopped, and repeats the `leaving` shards of
        a change at which the loop was left.

        Raises: LockLostError if this process is no longer a member, after yielding all its shards
        as `leaving`.
        """
        membership = self._group.lock
        while True:
            ended = self._take_ended_round()
            is_member = bool(membership.left)
            change = self._next_change(is_member)
            if change.gained or change.leaving:
                yield change
                for shard in change.leaving:
                    self._owned.pop(shard, None)
            if not is_member:
                membership.check()
            if ended is not None and ended.error is not None:
                raise ended.error
            current = self._round or self._start_round()
            await wait(current.done, min(_CHECK_S, membership.left, *(lock.left for lock in self._owned.values())))

    def _take_ended_round(self) -> _Round | None:
        if self._round is None or not self._round.done.is_set():
            return None
        ended, self._round = self._round, None
        return ended

    def _keeps(self, shard: int, lock: AsyncLock) -> bool:
        return shard in (self._wanted or ()) and bool(lock.left)

    def _next_change(self, is_member: bool) -> ShardChange:
        """Return the change to yield, and record its gained shards as owned. Only a complete round
        adds shards."""
        leaving = tuple(shard for shard, lock in self._owned.items() if not (is_member and self._keeps(shard, lock)))
        if not is_member or self._round is not None or self._group.status.error is not None:
            return ShardChange({}, leaving)
        new = {shard: lock for shard, lock in self._unowned().items() if self._keeps(shard, lock)}
        self._owned |= new
        return ShardChange({shard: lock.token for shard, lock in new.items()}, leaving)

    def _unowned(self) -> dict[int, AsyncLock]:
        return {shard: lock for shard, lock in self._held.copy().items() if shard not in self._owned}

    def _start_round(self) -> _Round:
        over = [shard for shard, lock in self._unowned().items() if not self._keeps(shard, lock)]
        current = _Round()
        self._worker = start(partial(self._run_round, current, over), "coordd-shards")
        self._round = current
        return current

    async def _run_round(self, current: _Round, over: list[int]) -> None:
        try:
            await self._release(over)
            current.is_writing = False
            if not self._is_leaving:
                await self._rebalance(current)
        except (KeyboardInterrupt, SystemExit) as error:  # under gevent, a signal handler runs in any greenlet
            if IS_ASYNC:
                raise
            current.error = error
        except Exception as error:
            if not (isinstance(error, CoorddError) and step_policy().retries(error)):
                current.error = error
                return
            current.is_writing = False
            if not self._is_leaving:
                self._group.status.failed(error)
                await sleep(_HAND_OVER_S)
        finally:
            current.done.set()

    async def _rebalance(self, current: _Round) -> None:
        """Wait for a change of the members, and take the shards that they assign to this process."""
        group = self._group
        if self._wanted is None or group.status.error is not None:
            seconds = 0.0  # a read that does not wait shows at once that the cluster is back
        else:
            seconds = _HAND_OVER_S if self._wanted.difference(self._held) else _WATCH_S
        members = await group.watch(seconds)
        self._wanted = {shard for shard, owner in enumerate(owners(members, self.count)) if owner == group.me}
        current.is_writing = True  # before `_is_leaving` is read: `_leave` does both in the opposite order
        for shard in self._wanted.difference(self._held):
            if self._is_leaving or not group.lock.left:
                return
            await self._take(shard)
        group.status.succeeded()

    async def _release(self, shards: list[int]) -> None:
        timeout = timeout_of(self._client)
        limit = for_timeout(timeout)
        for shard in shards:
            began = clock()
            if (lock := self._held.pop(shard, None)) is not None:
                await release_or_log(lock, limit)
            if self._is_leaving and clock() - began >= timeout:  # in an outage, each shard would take as long
                remaining, self._held = [*self._held.values()], {}
                for lock in remaining:
                    lock._stop_renewing()
                start(partial(_release_all, remaining, limit), "coordd-cleanup")
                return

    async def _take(self, shard: int) -> None:
        lock = self._client.lock(f"{self.name}/{shard}", ttl=self._ttl, wait=0)
        try:
            await lock.acquire()
        except ConflictError, LockLostError:  # another process still has it, or the grant came too late
            return
        self._held[shard] = lock


async def _release_all(locks: list[AsyncLock], limit: Limit) -> None:
    for lock in locks:
        await release_or_log(lock, limit)


def owners(members: tuple[str, ...], count: int) -> list[str]:
    """Return the owner of each shard. No member gets more than an equal part, rounded up, and few
    shards move when members change. All versions must compute the same owners."""
    capacity = dict.fromkeys(members, -(-count // max(1, len(members))))
    chosen = []
    for shard in range(count):
        free = [member for member, left in capacity.items() if left]
        owner = max(free, key=lambda member: hashlib.blake2b(f"{member}/{shard}".encode()).digest(), default="")
        if owner:
            capacity[owner] -= 1
        chosen.append(owner)
    return chosen
