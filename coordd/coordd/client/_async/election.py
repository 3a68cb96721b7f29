"""Leader election for applications.

    async with client.election("scheduler", value="host 1") as election:
        ...    # this process leads, and observers of the election see "host 1"

`elections.py` explains how the leader is stored.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial

from coordd.backoff import RetryPolicy
from coordd.client import elections
from coordd.client._async.following import results
from coordd.client._async.lock import SURVIVABLE_ERRORS, AsyncLock
from coordd.client._async.shell import run_to_completion, sleep, start
from coordd.client.locks import Hold
from coordd.errors import ConflictError, CoorddError, LockLostError


class AsyncElection(AsyncLock):
    """One candidate. Its `with` block begins when it is elected, and it resigns at the end of the
    block.

    An election is a lock, so everything about the holder of an `AsyncLock` also applies to the
    leader. `lost` and `on_lost` report the loss before another client can lead, and each leader has a
    higher `token` than the one before.
    """

    value: bytes | str = ""
    """What to proclaim after the election, such as the leader's address."""

    async def campaign(self) -> None:
        """Wait until this candidate is elected. Raises: as `acquire`."""
        await self.acquire()

    async def acquire(self) -> None:
        await super().acquire()
        if self.value:
            try:
                await self.proclaim(self.value)
            except BaseException:
                await run_to_completion(self._resign_quietly)
                raise
        self._watcher = start(partial(self._keep_proclaimed, self._held()), "coordd-election")

    async def _keep_proclaimed(self, hold: Hold) -> None:
        """Proclaim the value again whenever a client deletes the key by which observers find this
        leader. The lock itself stays held then."""
        retry = RetryPolicy(*SURVIVABLE_ERRORS)
        while hold.tokens and not hold.guard.lost:
            try:
                async for result in results(self._client.ask, elections.leader_query(self.name)):
                    if not hold.tokens or result.filtered:
                        return
                    if elections.leader_in(result) is None:
                        again = elections.proclaim(hold.fences[0], hold.session, self.value)
                        await self._client.ask(replace(again, fence=None))  # if it is refused, the lock is still held
                    retry.reset()
            except SURVIVABLE_ERRORS as error:
                await sleep(retry.delay_after(error))
            except CoorddError:
                return  # no longer the leader, or another datacenter owns the key

    async def proclaim(self, value: bytes | str) -> None:
        """Replace the value that observers see. Raises: LockLostError if this candidate does not
        lead any more."""
        self.check()
        (fence,) = self._held().fences
        try:
            done = await self._client.ask(elections.proclaim(fence, self.session, value))
        except ConflictError as error:
            raise LockLostError(f"election {self.name!r}: this candidate is no longer the leader") from error
        if not done.ok:
            raise LockLostError(f"election {self.name!r}: this candidate is no longer the leader")
        self.value = value

    async def resign(self) -> None:
        """Give up leadership to the next candidate. Raises: as `release`."""
        await self.release()

    async def release(self) -> None:
        try:
            if self.value and self.token:
                with suppress(CoorddError):  # clear the value, which would otherwise stay in the key
                    await self.proclaim("")
        finally:  # even if interrupted, or the client would keep renewing the lock
            await super().release()

    async def _resign_quietly(self) -> None:
        with suppress(CoorddError):
            await self.release()
