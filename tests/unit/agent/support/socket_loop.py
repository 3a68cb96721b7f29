"""An event loop for tests that need a simulated cluster and also real sockets or threads."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

from tests.correctness.sim.agents.loop import ITERATION_S, VirtualLoop

_FIRST_VIRTUAL_DESCRIPTOR = 1 << 30
_POLL_S = 0.001
_Selector = asyncio.SelectorEventLoop


class SocketLoop(VirtualLoop, _Selector):
    """A `VirtualLoop` with real sockets and threads. While it has any, it waits for timers in real time."""

    call_soon_threadsafe = _Selector.call_soon_threadsafe
    connect_accepted_socket = _Selector.connect_accepted_socket
    create_server = _Selector.create_server

    def __init__(self) -> None:
        self._threads = 0
        self._is_polling = True  # there is no schedule yet when the base class adds its wakeup socket
        super().__init__()
        self._is_polling = False

    def new_descriptor(self) -> int:
        return _FIRST_VIRTUAL_DESCRIPTOR + super().new_descriptor()

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        (VirtualLoop if _is_virtual(fd) else _Selector).add_reader(self, fd, callback, *args)

    def remove_reader(self, fd: Any) -> bool:
        return (VirtualLoop if _is_virtual(fd) else _Selector).remove_reader(self, fd)

    def _add_reader(self, *arguments: Any, **options: Any) -> Any:
        self._poll_after(0.0)
        return super()._add_reader(*arguments, **options)

    def _add_writer(self, *arguments: Any, **options: Any) -> Any:
        self._poll_after(0.0)
        return super()._add_writer(*arguments, **options)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = _Selector.run_in_executor(self, executor, func, *args)
        future.add_done_callback(self._thread_done)
        self._threads += 1
        self._poll_after(0.0)
        return future

    def _thread_done(self, future: object) -> None:
        self._threads -= 1

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        self._threads += 1
        self._poll_after(0.0)
        await super().shutdown_default_executor(*timeout)

    def _poll_after(self, delay_s: float) -> None:
        if not self._is_polling:
            self._is_polling = True
            self.schedule.after(delay_s, self._poll)

    def _poll(self) -> None:
        self._is_polling, began = False, time.perf_counter()
        if not self._callbacks:  # otherwise an event could be reported again before its handler has run
            self._process_events(self._selector.select(_POLL_S))
            while self._ready:
                self._enqueue(self._ready.popleft())
        if self._threads or len(self._selector.get_map()) > 1:
            self._poll_after(max(min(time.perf_counter() - began, _POLL_S), 5 * ITERATION_S))


def _is_virtual(fd: object) -> bool:
    return isinstance(fd, int) and fd >= _FIRST_VIRTUAL_DESCRIPTOR
