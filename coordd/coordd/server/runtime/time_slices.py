"""Divide long work into short slices, so that it never delays a heartbeat."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

SLICE_S = 0.005
"""Length of a time slice. A loop iteration has several, and a heartbeat is due every 60 ms."""


def begin_slice(clock: Callable[[], float], seconds: float = SLICE_S) -> Callable[[], bool]:
    """Start a time slice. Returns a function that is true once the slice is used up."""
    end = clock() + seconds
    return lambda: clock() >= end


class Pace(NamedTuple):
    """How background work shares the loop: it runs for a slice, and then rests."""

    slice_s: float
    share: float
    """The largest fraction of the loop's time that the work may take."""

    def next_at(self, began: float, ended: float) -> float:
        """Return when the next slice is due. A slice that has overrun is followed by a longer rest."""
        return began + max(ended - began, self.slice_s) / self.share


def until[T](over: Callable[[], bool], work: Iterable[T]) -> Iterator[T]:
    """Yield items until `over` returns true, but at least one, so that every loop iteration makes
    progress. The remaining items are not consumed."""
    for item in work:
        yield item
        if over():
            return
