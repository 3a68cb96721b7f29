"""A cache for what is derived from users' expressions, shared by the loop and worker threads."""

import threading
from typing import Generic, TypeVar

from coordd.lru import LruCache

K = TypeVar("K")
V = TypeVar("V")


class SharedCache(Generic[K, V]):
    """A thread-safe LRU cache that is bounded in bytes."""

    def __init__(self, max_bytes: int) -> None:
        self._entries = LruCache[K, tuple[V, int]](max_bytes, lambda _, entry: entry[1])
        self._lock = threading.Lock()

    def get(self, key: K) -> V | None:
        with self._lock:
            entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def put(self, key: K, value: V, size: int) -> None:
        """Add an entry. `size` is the memory of its key and its value."""
        with self._lock:
            self._entries.put(key, (value, size))
