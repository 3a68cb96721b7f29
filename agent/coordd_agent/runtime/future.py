"""A lightweight future that several callers can share.

Unlike an asyncio future, it runs callbacks synchronously instead of in the next loop iteration, and
no caller can cancel it for the others. Awaiting it resumes an `EagerTask` synchronously too.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast

from coordd_agent.runtime import eager_task
from coordd_agent.runtime.internal_errors import to_client_error

StartTask = Callable[[Coroutine[None, None, None]], "asyncio.Task[None]"]


class Future[T]:
    __slots__ = ("_result", "_waiting", "here")

    def __init__(self) -> None:
        self.here = False
        self._result: T | None = None
        self._waiting: list[Callable[[T], None]] = []

    def __await__(self) -> Generator[Any, None, T]:
        if not self.here:
            if eager_task.running is None:
                return (yield from self.future())
            yield self
        return self._result  # type: ignore[return-value]

    def then(self, callback: Callable[[T], None]) -> None:
        if self.here:
            callback(cast(T, self._result))
        else:
            self._waiting.append(callback)

    def set_result(self, result: T) -> None:
        self.here, self._result = True, result
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            try:
                callback(result)
            except Exception as error:  # the remaining callbacks must still run
                to_client_error(error)

    def future(self) -> asyncio.Future[T]:
        """Return an asyncio future for one caller, which may cancel it."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.then(lambda result: None if future.done() else future.set_result(result))
        return future
