"""Limits the bytes of requests that one iteration of the event loop decodes, over all connections.

Clients interleave their uploads, so hundreds of large requests can become complete at once. Decoding
and converting them all would delay heartbeats and renewals by seconds.
"""

import asyncio
from collections import OrderedDict

BYTES_PER_ITERATION = 256 * 1024
SMALL_BYTES = 256
"""Requests of up to this size, such as renewals, don't count. `http2.py` limits their number."""
ORDINARY_BYTES = 8 * 1024
"""Requests of up to this size have their own budget, so that they don't wait behind large ones."""


class DecodeBudget:
    """A request that waits here still counts against its memory quota."""

    def __init__(self) -> None:
        self._ordinary, self._large = _Queue(), _Queue()

    def try_acquire(self, size: int) -> bool:
        """Return whether a request of this size may be decoded now."""
        return size <= SMALL_BYTES or self._queue_for(size).try_acquire(size)

    async def acquire(self, size: int) -> None:
        if not self.try_acquire(size):
            await self._queue_for(size).wait(size)

    def _queue_for(self, size: int) -> "_Queue":
        return self._ordinary if size <= ORDINARY_BYTES else self._large


class _Queue:
    """Admits requests in FIFO order. The last one of an iteration may exceed the budget."""

    def __init__(self) -> None:
        self._used = 0
        self._will_refill = False
        self._waiting: OrderedDict[asyncio.Future[None], int] = OrderedDict()

    def try_acquire(self, size: int) -> bool:
        if self._used >= BYTES_PER_ITERATION:
            return False
        self._charge(size)
        return True

    async def wait(self, size: int) -> None:
        """Wait for a refill, after `try_acquire` has failed."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = size
        try:
            await waiter
        finally:
            self._waiting.pop(waiter, None)

    def _charge(self, size: int) -> None:
        self._used += size
        # An earlier refill would cost a lone request another loop iteration.
        if self._used >= BYTES_PER_ITERATION // 2 and not self._will_refill:
            self._will_refill = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self._used, self._will_refill = 0, False
        while self._waiting and self._used < BYTES_PER_ITERATION:
            waiter, size = self._waiting.popitem(last=False)
            if not waiter.cancelled():
                waiter.set_result(None)
                self._charge(size)
