"""Remembers the number of keys in ranges at a revision, so that paging does not count the rest of a
range for every page.

The keys at a revision never change, so an entry needs no invalidation. The count from a later key
on is an earlier count, minus the keys between the two.
"""

import threading
from collections.abc import Hashable

from coordd.lru import LruCache
from coordd.messages.key_bytes import bytes_of

_MAX_RANGES, _MAX_POSITIONS = 64, 8
"""Each client that pages through a range at the same revision needs a position."""


class RangeCounts:
    """An LRU cache. A state and its snapshots share one, across threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts = LruCache[Hashable, dict[str, int]](_MAX_RANGES)

    def nearest(self, scope: Hashable, key: str) -> tuple[str, int] | None:
        """Return the last known first key up to `key`, and the count from there on. `scope`
        identifies the revision and the end of the range."""
        with self._lock:
            known = list(self._counts.entries.get(scope, {}).items())
        earlier = (position for position in known if bytes_of(position[0]) <= bytes_of(key))
        return max(earlier, key=lambda position: bytes_of(position[0]), default=None)

    def keep(self, scope: Hashable, key: str, count: int) -> None:
        with self._lock:
            positions = self._counts.get(scope) or {}
            positions[key] = count
            if len(positions) > _MAX_POSITIONS:
                del positions[next(iter(positions))]
            self._counts.put(scope, positions)
