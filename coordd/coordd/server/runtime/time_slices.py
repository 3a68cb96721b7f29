"""Divide long work into short slices, so that it never delays a heartbeat."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")

SLICE_SECONDS = 0.005
"""Length of a slice. A turn of the loop has several slices, and a heartbeat is due every 60 ms."""


def begin_slice(clock: Callable[[], float], seconds: float = SLICE_SECONDS) -> Callable[[], bool]:
    """Start a time slice. Returns a function that is true once the slice is used up."""
    end = clock() + seconds
    return lambda: clock() >= end


def until(over: Callable[[], bool], work: Iterable[T]) -> Iterator[T]:
    """Yield pieces of work until `over` returns true, but at least one, so that every turn makes
    progress. The remaining pieces are not taken from `work`."""
    for piece in work:
        yield piece
        if over():
            return
