"""Spreads the wake-ups of many tasks and callbacks over several iterations of the event loop.

asyncio runs all ready tasks before it polls a socket or a timer. One write can wake 100,000 watches,
which would delay heartbeats and renewals by seconds.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import TypeAlias

from coordd_agent.runtime.future import Future

SLICE = 128
"""Wake-ups per loop iteration. A watch needs up to 0.1 ms of CPU time to send an event."""

Waiter: TypeAlias = asyncio.Future[None] | Callable[[], None]


class Pacer:
    """Wakes and cancels waiters in FIFO order: at once, until the iteration's `SLICE` is used up."""

    def __init__(self) -> None:
        self._to_wake: deque[Waiter] = deque()
        self._to_cancel: deque[Callable[[], None]] = deque()
        self._used = 0

    def wake(self, waiters: Iterable[Waiter]) -> None:
        """Resolve the futures that are not done yet, and schedule the callbacks. Neither runs within this call."""
        self._to_wake.extend(waiters)
        if self._used < SLICE:
            self._run()

    def cancel(self, cancellations: Iterable[Callable[[], None]]) -> None:
        self._to_cancel.extend(cancellations)
        self._run()

    async def wait(self, shared: Future[bool]) -> bool:
        """Return the result of a future that many tasks may wait for."""
        if not shared.here:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            shared.then(lambda _: self.wake((waiter,)))
            await waiter
        return await shared

    def _run(self) -> None:
        call_soon = asyncio.get_running_loop().call_soon
        if not self._used and (self._to_wake or self._to_cancel):
            call_soon(self._start_slice)
        while self._used < SLICE and (self._to_wake or self._to_cancel):
            self._used += 1
            if self._to_cancel and (self._used % 2 or not self._to_wake):  # alternate, so that neither starves
                self._to_cancel.popleft()()
            elif not isinstance(waiter := self._to_wake.popleft(), asyncio.Future):
                call_soon(waiter)
            elif not waiter.done():
                waiter.set_result(None)

    def _start_slice(self) -> None:
        self._used = 0
        self._run()
