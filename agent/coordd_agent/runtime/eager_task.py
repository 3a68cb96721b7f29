"""Runs a request's coroutine without the cost of an asyncio task.

    task = EagerTask(handle(request), loop)
    task.resume()   # runs `handle` until it must wait; it may have finished when this returns

An asyncio task starts in the next loop iteration, and resumes one iteration after its future is
done. An `EagerTask` starts at once, and resumes at once when an agent's `Future` (`future.py`) gets
its result. It can await everything else too. While it runs it is asyncio's current task, so
`asyncio.timeout` works. Tasks can't be nested: inside another task, a step is deferred to the next
iteration.

It has no result, can't be awaited, and is not in `asyncio.all_tasks`: its owner must cancel it.
"""

import asyncio
from asyncio.tasks import _enter_task, _leave_task  # documented in "Extending asyncio"
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, cast

from coordd_agent.runtime.internal_errors import to_client_error

running: EagerTask | None = None
"""The eager task that is executing a step."""


class Signal(Protocol):
    """An awaitable that resumes eager tasks at once. It yields itself if `running` is set."""

    here: bool

    def then(self, callback: Callable[[Any], None]) -> None: ...


class EagerTask:
    __slots__ = ("__weakref__", "_cancellations", "_coroutine", "_future", "_loop", "_must_cancel", "_signal")

    def __init__(self, coroutine: Coroutine[Any, None, None], loop: asyncio.AbstractEventLoop) -> None:
        self._coroutine: Coroutine[Any, None, None] | None = coroutine
        self._loop = loop
        self._signal: Signal | None = None
        self._future: asyncio.Future[Any] | None = None
        self._cancellations = 0
        self._must_cancel = False

    def resume(self) -> None:
        """Run the coroutine until it waits or ends. The owner calls this once, to start it."""
        global running
        coroutine, task = self._coroutine, cast("asyncio.Task[None]", self)
        if coroutine is None:
            return
        try:
            _enter_task(self._loop, task)
        except RuntimeError:
            self._loop.call_soon(self.resume)
            return
        running = self
        try:
            if self._must_cancel:
                self._must_cancel = False
                awaited = coroutine.throw(asyncio.CancelledError())
            else:
                awaited = coroutine.send(None)
        except StopIteration, asyncio.CancelledError:
            self._coroutine = None
        except Exception as error:
            self._coroutine = None
            to_client_error(error)
        else:
            self._wait(awaited)
        finally:
            running = None
            _leave_task(self._loop, task)

    def _wait(self, awaited: Any) -> None:
        if awaited is None:  # `asyncio.sleep(0)`
            self._loop.call_soon(self.resume)
            return
        if hasattr(awaited, "here"):
            self._signal = awaited
            awaited.then(self._on_signal)
        else:
            awaited._asyncio_future_blocking = False  # asyncio's protocol between futures and tasks
            self._future = awaited
            awaited.add_done_callback(self._on_future)
        if self._must_cancel:
            self._interrupt()

    def _on_signal(self, _: object) -> None:
        if self._signal is not None and self._signal.here:  # a signal still calls back after a cancelled wait
            self._signal = None
            self.resume()

    def _on_future(self, _: object) -> None:
        self._future = None
        self.resume()

    def _interrupt(self) -> None:
        """Make the current or the next wait raise CancelledError."""
        self._must_cancel = self._future is None or not self._future.cancel()
        if self._signal is not None:
            self._signal = None
            self._loop.call_soon(self.resume)

    # --- the part of `asyncio.Task` that timeouts and task groups use ---------------------------------------------------

    def cancel(self, msg: object = None) -> bool:
        if self._coroutine is None:
            return False
        self._cancellations += 1
        self._interrupt()
        return True

    def cancelling(self) -> int:
        return self._cancellations

    def uncancel(self) -> int:
        self._cancellations = max(0, self._cancellations - 1)
        self._must_cancel &= self._cancellations > 0
        return self._cancellations

    def done(self) -> bool:
        return self._coroutine is None
