"""Detects objects that only the garbage collector would free, which rarely runs in a server."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

__all__ = ["no_collector"]


@contextmanager
def no_collector(kind: type) -> Iterator[Callable[[], bool]]:
    """Disable the collector. Yield a function that returns whether a new instance of `kind` is still alive."""
    gc.collect()
    gc.disable()
    earlier = [each for each in gc.get_objects() if isinstance(each, kind)]
    try:
        yield lambda: any(
            isinstance(each, kind) and not any(each is old for old in earlier) for each in gc.get_objects()
        )
    finally:
        gc.enable()
