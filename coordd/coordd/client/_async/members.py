"""Group membership for recipes such as `AsyncShards` or `AsyncRateLimit`.

All members share one lock. The list of its holders is the list of members. A member that dies
leaves the list when its session expires.

To pass the time of its next permit on, a leaving member acquires the lock once more with that time in
its purpose, as in "1 per second, next permit at 1797933720.500000", and the servers keep that grant
among the lock's last holders. This needs no further permission, and no version counts such a holder
as a member. The time is the cluster's, so the clocks of hosts need not agree.

Members that join later wait until the recorded time. Members that stay keep their smaller share until
then (`Reservations`).
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from coordd.client import request_types
from coordd.client._async.api import AsyncRequests, timeout_of
from coordd.client._async.cleanup import clean_up
from coordd.client._async.lock import AsyncLock, release_or_log
from coordd.client._async.permissions import AsyncAccessMonitor
from coordd.client._async.retrying import for_timeout, retry
from coordd.client.background import TaskStatus
from coordd.client.recipes.reservations import Reservations
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError
from coordd.messages.lock import AcquireLocks, LockHolder, ReleaseLocks, WantedLock
from coordd.messages.query import ListLocks, Locks
from coordd.types import Index

_RECORD_TIMEOUT_FRACTION = 1 / 5
"""The part of the client's timeout for each write of a record, so that an outage barely delays leaving."""


class AsyncMembers:
    """One member of a group, between `join` and `leave`. `number` and `unit` say what the group is
    for, such as 12 "shards". All members must give the same number."""

    def __init__(
        self,
        client: AsyncRequests,
        name: str,
        ttl: float,
        number: float,
        unit: str,
        reservations: Reservations | None = None,
    ) -> None:
        """`reservations` is updated with each list of members."""
        self.lock: AsyncLock = client.lock(name, ttl=ttl, shared=True, purpose=f"{number:.12g} {unit}")
        self._client = client
        self._purpose = f"{number:.12g} {unit}"
        self._unit = unit
        self._index: Index = 0
        self._record_prefix = f"{self._purpose}, next permit at "
        self._past: list[LockHolder] = []
        """The lock's last holders when this member joined."""
        self._reservations = reservations
        self._grant: LockHolder | None = None
        self._granted_at = 0.0
        """The time of `_grant` by the local clock."""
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
        self._granted_at = clock()
        try:
            holders = [*await retry(self.status, for_timeout(timeout_of(self._client)), partial(self._holders, 0.0))]
            self._require_agreement(holders)
        except BaseException:  # otherwise the other members would leave a share of the work to this process
            await clean_up(self._client, self.leave)
            raise
        self._grant = next((holder for holder in holders if holder.session == self.me), None)
        return self._members(holders)

    def next_permit_at(self) -> float:
        """Return the latest time that earlier members have recorded, by the local clock, or 0."""
        latest = 0.0
        for holder, at in self._records(self._past):
            if self._grant is not None:
                now = max(self._grant.since, holder.since) / 1e9  # the cluster's clock may have been set back
                latest = max(latest, self._granted_at + (at - now))
        return latest

    def _records(self, holders: Iterable[LockHolder]) -> Iterator[tuple[LockHolder, float]]:
        """Yield the holders that are records, each with its time by the cluster's clock."""
        for holder in holders:
            if holder.user.purpose.startswith(self._record_prefix):
                with suppress(ValueError):
                    yield holder, float(holder.user.purpose.removeprefix(self._record_prefix))

    async def record_next_permit(self, at: float) -> None:
        """Replace this member's grant with the record of a future time by the local clock. `leave`
        must follow. A failure is only logged."""
        if self._grant is None or at <= clock() or not self.lock.left or self.lock.error:  # a forked child has an error
            return
        name, timeout = self.lock.name, timeout_of(self._client) * _RECORD_TIMEOUT_FRACTION
        cluster_time = self._grant.since / 1e9 + at - self._granted_at
        user = replace(self._grant.user, purpose=f"{self._record_prefix}{cluster_time:.6f}")
        record = AcquireLocks(self.me, (WantedLock(name, shared=True),), user=user)
        try:
            for command in (ReleaseLocks(self.me, (name,)), record):
                await self._client.write(command, timeout=timeout)
        except CoorddError as error:
            TaskStatus(f"recording the next permit of {name!r}").failed(error)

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
        query = ListLocks(self.lock.name, past=not self._index or self._reservations is not None)
        result = await self._client.read(query, index=self._index, wait=wait if self._index else 0.0)
        locks = request_types.expect(result.value, Locks).locks
        holders = [holder for lock in locks for holder in lock.holders]
        past = [past.holder for lock in locks for past in lock.past]
        if not self._index:
            self._past = past
        if self._reservations is not None:
            delays = {holder.session: at - holder.since / 1e9 for holder, at in self._records(holders + past)}
            self._reservations.update(self._members(holders), delays, clock())
        self._index = result.index
        await self._access.check(result)
        return iter(holders)

    def _members(self, holders: Iterable[LockHolder]) -> tuple[str, ...]:
        return tuple(sorted(holder.session for holder in holders if holder.user.purpose == self._purpose))
