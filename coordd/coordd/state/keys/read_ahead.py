"""Prefetches the key rows that a batch of entries will change.

This helps when there are more keys than fit in the row cache. Only the cache is affected: other
rows are read on demand.
"""

from collections.abc import Iterator, Sequence

import msgspec

from coordd.messages.command import KvPut
from coordd.messages.entry import UNREADABLE, command_view
from coordd.state.file.row_cache import CACHED_ROWS
from coordd.state.file.stored_table import READ_AT_ONCE
from coordd.state.rows import Rows
from coordd.types import Index, Term

_PAUSE_ENTRIES = 1_000
"""Entries to skip after an ineffective prefetch."""


class _Put(msgspec.Struct, array_like=True, tag=KvPut.__struct_config__.tag):
    """The first field of a `KvPut`."""

    key: str


_decode = msgspec.msgpack.Decoder(_Put).decode


class ReadAhead:
    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._up_to: Index = 0
        """Index of the last entry examined. Each is examined once, even if its batch is applied in
        parts."""

    def entries(self, first: Index, entries: Sequence[tuple[Term, bytes]]) -> Iterator[tuple[Term, bytes]]:
        kv = self._rows.kv
        for offset, item in enumerate(entries):
            if first + offset > self._up_to and kv.count > CACHED_ROWS:
                part = entries[offset : offset + READ_AT_ONCE]
                self._up_to = first + offset + len(part) - 1
                if not kv.read_ahead({key for _, entry in part if (key := _key_put(entry)) is not None}):
                    self._up_to += _PAUSE_ENTRIES
            yield item


def _key_put(entry: bytes) -> str | None:
    """Return the key that the entry puts, or None for other entries."""
    try:
        return _decode(command_view(entry)).key
    except UNREADABLE:
        return None
