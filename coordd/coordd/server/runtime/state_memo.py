"""Caches a value that depends only on the replicated state, so that periodic work queries an
unchanged state only once."""

import weakref
from collections.abc import Callable

from coordd.state.machine import StateView
from coordd.types import Index


class StateMemo[T]:
    def __init__(self, read: Callable[[StateView], T]) -> None:
        self._read = read
        self._cached: tuple[weakref.ref[StateView], Index, T] | None = None
        """The reference is weak, because a former leader may never call `get` again."""

    def get(self, state: StateView) -> T:
        """Return the value. Read it again if an entry was applied, or the state was replaced."""
        cached = self._cached
        if cached is None or cached[0]() is not state or cached[1] != state.applied:
            cached = self._cached = weakref.ref(state), state.applied, self._read(state)
        return cached[2]
