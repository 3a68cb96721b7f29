"""Caches a function of a string whose length a client chooses."""

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import TypeVar

T = TypeVar("T")


def cached_if_short(entries: int, max_length: int) -> Callable[[Callable[[str], T]], Callable[[str], T]]:
    """Like `lru_cache`, but longer strings bypass the cache, which is therefore bounded in bytes."""

    def decorate(function: Callable[[str], T]) -> Callable[[str], T]:
        cached = lru_cache(entries)(function)

        @wraps(function)
        def call(text: str) -> T:
            return cached(text) if len(text) <= max_length else function(text)

        return call

    return decorate
