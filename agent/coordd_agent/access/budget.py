"""Limits the decoding and rendering that one iteration of the event loop does, over all APIs and
connections.

Hundreds of uploads can end together, and one write can wake hundreds of readers of a large result.
Doing all that work at once would delay heartbeats, renewals and DNS by seconds.

    await budget.acquire(len(body), token)    # then decode the body

    async with budget.rendering(result, size, token):
        for part in parts:
            await budget.next_slice(token)    # then render up to SLICE_BYTES

Work is counted in bytes, and a byte stands for about 25 ns, the cost of converting or compressing
it. Callers share the budget by start-time fair queueing. As in `quotas.py`, a caller is a token that
a server has accepted, and all other requests count as one caller.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import asynccontextmanager, contextmanager
from weakref import WeakValueDictionary

from coordd.fair_queue import FairQueue
from coordd.quotas import Held
from coordd_agent.access.quotas import memory_caller
from coordd_agent.access.worker import FilterWorker
from coordd_agent.runtime.limits import LoggedQuota

BYTES_PER_ITERATION = 256 * 1024
SLICE_BYTES = 64 * 1024
"""Responses that are larger are rendered in slices of this size."""
ORDINARY_BYTES = 8 * 1024
"""Work of up to this size has its own lane, so that it doesn't wait behind large work."""
SMALL_BYTES = 256
"""Work of up to this size, such as a renewal, doesn't count. Connections limit its number."""
COPY_DIVISOR = 16
"""Sending bytes that are already encoded counts as this fraction of their size."""
MAX_RESULT_BYTES = 512 * 1024 * 1024
"""Limit for the results that wait to be rendered."""


class LoopBudget:
    def __init__(self, accepted: Container[str] = ()) -> None:
        """`accepted` has the tokens with a share of their own."""
        self._accepted = accepted
        self._ordinary, self._large = _Lane(), _Lane()
        self.memory = LoggedQuota("rendering_memory", MAX_RESULT_BYTES, "bytes of results that wait to be sent")
        self._held: dict[int, Held] = {}
        self._holders: Counter[int] = Counter()
        """Both by the `id` of a result, which many requests may share."""
        self._turns: WeakValueDictionary[tuple[str, int], asyncio.Lock] = WeakValueDictionary()
        self._worker = FilterWorker()

    def try_acquire(self, size: int) -> bool:
        """Return whether work of this size may be done now."""
        return size <= SMALL_BYTES or (self._ordinary if size <= ORDINARY_BYTES else self._large).try_acquire(size)

    async def acquire(self, size: int, token: str) -> None:
        """Wait until work of this size may be done. Another quota must count its memory meanwhile."""
        if not self.try_acquire(size):
            await (self._ordinary if size <= ORDINARY_BYTES else self._large).wait(size, self._caller(token))

    async def acquire_for(self, result: object, size: int, token: str) -> None:
        """Like `acquire`, and count the result's memory meanwhile, as `rendering` does. Raises: BusyError."""
        if not self.try_acquire(size):
            with self._holding(result, size, token):
                await self.acquire(size, token)

    async def next_slice(self, token: str, size: int = SLICE_BYTES) -> None:
        """Wait for a later iteration, so that one response can't use up the share of others."""
        await self._large.wait(size, self._caller(token))

    @asynccontextmanager
    async def rendering(self, result: object, size: int, token: str) -> AsyncIterator[None]:
        """Wait for the turn to render a result in slices. `result` is None if the response must not
        be refused, because it reports a write. Raises: BusyError.

        A caller's responses of similar size take turns. That bounds the memory of unfinished ones.
        """
        turn = self._turns.setdefault((self._caller(token), size.bit_length() // 2), asyncio.Lock())
        with self._holding(result, size, token):
            async with turn:
                yield

    async def in_thread[T](self, work: Callable[[], T], token: str, result: object = None, size: int = 0) -> T:
        """Run work that is too slow for the loop (`worker.py`), and count the memory of the result
        that it needs meanwhile. Raises: BusyError, and the errors of `work`."""
        with self._holding(result, size, token):
            return await self._worker.run(memory_caller(token, "", self._accepted), work)

    def has_share(self, token: str) -> bool:
        return token in self._accepted

    @contextmanager
    def _holding(self, result: object, size: int, token: str) -> Iterator[None]:
        key = id(result)
        if key not in self._held:
            held = Held(self.memory, memory_caller(token, "", self._accepted))
            if result is not None and size > ORDINARY_BYTES:
                held.acquire(min(size, self.memory.maximum // 2))  # a result of any size fits eventually
            self._held[key] = held
        self._holders[key] += 1
        try:
            yield
        finally:
            self._holders[key] -= 1
            if not self._holders[key]:
                del self._holders[key]
                held = self._held.pop(key)
                held.release(held.count)

    def _caller(self, token: str) -> str:
        return token if token in self._accepted else ""


class _Lane:
    """Admits each caller's work in FIFO order. The last work of an iteration may exceed the budget."""

    def __init__(self) -> None:
        self._used = 0
        self._will_refill = False
        self._waiting: FairQueue[tuple[asyncio.Future[None], int]] = FairQueue(aging=False)

    def try_acquire(self, size: int) -> bool:
        if self._used >= BYTES_PER_ITERATION:
            return False
        self._used += size
        # An earlier refill would cost a lone request another loop iteration.
        if self._used >= BYTES_PER_ITERATION // 2:
            self._refill_soon()
        return True

    async def wait(self, size: int, caller: str) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.push((waiter, size), (caller,))
        self._refill_soon()
        await waiter

    def _refill_soon(self) -> None:
        if not self._will_refill:
            self._will_refill = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self._used, self._will_refill = 0, False
        while self._waiting and self._used < BYTES_PER_ITERATION:
            (waiter, size), owner = self._waiting.pop()
            self._waiting.charge(owner, size)
            if not waiter.cancelled():
                waiter.set_result(None)
                self._used += size
        if self._used:
            self._refill_soon()
