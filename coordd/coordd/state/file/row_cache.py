"""The bounded cache of a table's clean rows. The oldest rows are evicted first."""

from collections.abc import Sequence
from itertools import islice

from coordd.state.file.stored_table import Key, SqlValue

CACHED_ROWS = 16_384
"""Clean rows that are kept for each table."""
CACHED_VALUE_BYTES = 2_048
"""Only one row whose last column (a key's value) is longer than this is cached: the most recent."""
CACHED_WIDE_BYTES, _WIDE_BYTES = 8 << 20, 1_024
"""The total size of a table's cached rows whose other strings, such as tags, are longer than 1 KiB."""


class RowCache[Row: tuple[SqlValue, ...]]:
    def __init__(self, column_types: Sequence[type], key_width: int) -> None:
        self.rows: dict[Key, tuple[Row | None, int]] = {}
        """Clean rows with their hashes. Deleted rows are cached as None, since a released lock is
        soon requested again. Callers read and remove rows directly, and add them with `put`."""
        self._large: Key = ()
        """The key of the only cached row with a large value. An update usually follows a read."""
        self._strings = [place for place in range(key_width, len(column_types) - 1) if column_types[place] is not int]
        """The positions of the strings between the key and the last column."""
        self._wide: dict[Key, int] = {}
        """The sizes of wide rows that may be in the cache, oldest first."""
        self._wide_bytes = 0

    def put(self, key: Key, row: Row | None, hashed: int) -> None:
        last, cache = row[-1] if row is not None else 0, self.rows
        if not isinstance(last, int) and len(last) > CACHED_VALUE_BYTES and key != self._large:
            cache.pop(self._large, None)
            self._large = key
        if row is not None:
            size = 0
            for place in self._strings:
                size += len(row[place])  # type: ignore[arg-type]  # no integer
            if size > _WIDE_BYTES:
                self._make_room(key, size)
        if len(cache) >= CACHED_ROWS:
            # Evict in bulk: finding a dict's first key skips over all previously deleted slots.
            for oldest in list(islice(cache, 1 + CACHED_ROWS // 16)):
                del cache[oldest]
        cache[key] = row, hashed

    def _make_room(self, key: Key, size: int) -> None:
        """Count a wide row, and evict the oldest ones that no longer fit."""
        self._wide_bytes += size - self._wide.pop(key, 0)
        while self._wide and self._wide_bytes > CACHED_WIDE_BYTES:
            oldest = next(iter(self._wide))
            self._wide_bytes -= self._wide.pop(oldest)
            self.rows.pop(oldest, None)
        self._wide[key] = size
