"""Caches a value that depends only on the replicated state, so that periodic work queries an
unchanged state only once."""

from collections.abc import Callable
from typing import Generic, TypeVar

from coordd.state.machine import StateView
from coordd.types import Index

T = TypeVar("T")


class StateMemo(Generic[T]):
    def __init__(self, read: Callable[[StateView], T]) -> None:
        self._read = read
        self._cached: tuple[StateView, Index, T] | None = None

    def get(self, state: StateView) -> T:
        """Return the value. Read it again if an entry was applied, or the state was replaced."""
        cached = self._cached
        if cached is None or cached[0] is not state or cached[1] != state.applied:
            cached = self._cached = state, state.applied, self._read(state)
        return cached[2]
