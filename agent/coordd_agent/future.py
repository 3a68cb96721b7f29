"""A result that is not there yet, for which several callers may wait.

In contrast to an asyncio future it calls them at once, and not in the next turn of the event loop,
and nobody can cancel it for the others.
"""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar, cast

from coordd_agent.internal_errors import answerable

T = TypeVar("T")


class Future(Generic[T]):
    __slots__ = ("_result", "_waiting", "here")

    def __init__(self) -> None:
        self.here = False
        self._result: T | None = None
        self._waiting: list[Callable[[T], None]] = []

    def then(self, use: Callable[[T], None]) -> None:
        if self.here:
            use(cast(T, self._result))
        else:
            self._waiting.append(use)

    def come(self, result: T) -> None:
        self.here, self._result = True, result
        waiting, self._waiting = self._waiting, []
        for use in waiting:
            try:
                use(result)
            except Exception as error:  # the others must get it all the same
                answerable(error)

    def future(self) -> "asyncio.Future[T]":
        """Return a future of this result for one caller, who may cancel it."""
        mine: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.then(lambda result: None if mine.done() else mine.set_result(result))
        return mine
