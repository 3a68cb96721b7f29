"""Reuses an agent and its cluster until a request changes them. Most requests of the permission
matrix read, or are denied."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Self


class Reused[T]:
    """`state` returns a value that changes with each effect of a request."""

    def __init__(self, start: Callable[[], AbstractAsyncContextManager[T]], state: Callable[[T], object]) -> None:
        self._start = start
        self._state = state
        self._stack = AsyncExitStack()
        self._current: T | None = None
        self._initial_state: object = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._stack.aclose()

    @property
    def is_changed(self) -> bool:
        return self._current is not None and self._state(self._current) != self._initial_state

    def keep(self) -> None:
        """Reuse the agent despite the changes so far."""
        assert self._current is not None
        self._initial_state = self._state(self._current)

    async def get(self) -> T:
        """Return an agent in the initial state. The previous one may be closed."""
        if self._current is None or self.is_changed:
            await self._stack.aclose()
            self._current = await self._stack.enter_async_context(self._start())
            self.keep()
        return self._current
