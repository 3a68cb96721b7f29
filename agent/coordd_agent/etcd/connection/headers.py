"""Decodes the header blocks of one HTTP/2 connection.

Clients send the same block with each call, and HPACK decoding is a third of a call's cost. So
decoded blocks are cached until the dynamic table changes.
"""

from collections.abc import Mapping

import hpack

__all__ = ["Headers"]

MAX_CACHED_BLOCKS, MAX_CACHED_BLOCK_BYTES = 8, 512
"""Maximum number of cached blocks, and the maximum size of one in bytes."""


class Headers:
    def __init__(self, max_bytes: int) -> None:
        """Accept header blocks of at most this size."""
        self._decoder = hpack.Decoder(max_bytes)
        self._cache: dict[bytes, Mapping[str, str]] = {}

    def read(self, block: bytes) -> Mapping[str, str]:
        """Return the headers by name. Raises: hpack.HPACKError, UnicodeDecodeError."""
        if (cached := self._cache.get(block)) is not None:
            return cached
        newest, size = self._table()
        headers = {str(name): str(value) for name, value in self._decoder.decode(block)}
        newest_now, size_now = self._table()
        if newest_now is not newest or size_now != size or len(self._cache) >= MAX_CACHED_BLOCKS:
            self._cache.clear()
        elif len(block) <= MAX_CACHED_BLOCK_BYTES:
            self._cache[block] = headers
        return headers

    def _table(self) -> tuple[object, tuple[int, int]]:
        """Return a fingerprint of the dynamic table: its size and its newest entry, which is a new
        object even if its content is the same."""
        table = self._decoder.header_table
        entries = table.dynamic_entries
        return entries[0] if entries else None, (len(entries), table.maxsize)
