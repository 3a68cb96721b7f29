"""An asyncio semaphore over the slots of a `Quota`.

- Owners are served round-robin, and each owner's waiters in FIFO order (`coordd/fair_queue.py`).
- A waiter that is over its caller's share is skipped. One that finds the quota exhausted keeps its
  turn, so that small requests can't starve a large one.
- A waiter that is cancelled or times out holds nothing, even if it has just been woken.
"""

import asyncio

from coordd.errors import BusyError
from coordd.fair_queue import FairQueue, Owner
from coordd.quotas import Caller, Held, OverShareError, Quota


class FairSemaphore:
    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self.waiting: FairQueue[tuple[asyncio.Future[None], Held, int]] = FairQueue()
        """The user of the semaphore bounds the number of waiters."""

    async def acquire(self, owner: Owner, timeout_s: float | None, caller: Caller = (), slots: int = 1) -> Held:
        """Wait for slots. If `caller` has shares, `owner` must be a single key. Raises: TimeoutError."""
        granted, held = asyncio.get_running_loop().create_future(), Held(self._quota, caller)
        self.waiting.push(waiter := (granted, held, slots), owner)
        if self.waiting.count(owner[0]) == 1:  # otherwise an earlier waiter is blocked
            self._grant()
        if not granted.done():
            try:
                async with asyncio.timeout(timeout_s):
                    await granted
            except TimeoutError, asyncio.CancelledError:
                self.waiting.discard(waiter)
                self.release(held)
                raise
        return held

    def release(self, held: Held) -> None:
        held.release(held.count)
        if self.waiting.owners:
            self._grant()

    def _grant(self) -> None:
        """Grant slots until none are free, or all waiting owners are over their shares."""
        waiting, skipped = self.waiting, set[object]()
        while waiting.owners and (waiter := waiting.peek()) not in skipped:
            granted, held, slots = waiter
            if granted.cancelled():
                waiting.discard(waiter)
                continue
            try:
                held.acquire(slots)
            except OverShareError:
                skipped.add(waiter)
                waiting.charge(waiting.owners[waiter])
            except BusyError:
                return
            else:
                skipped.clear()
                waiting.pop()
                granted.set_result(None)
