"""Assembles the result of a query from deltas (`messages/stream.py`). No I/O.

Entries that a delta does not mention stay the same objects from one result to the next. So
`difference` finds the changes between any two results without comparing their content, and callers
can keep what they have computed from the other entries.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import TypeAlias

import msgspec

from coordd.messages.query import Health, HealthEntry, NodeInfo, Nodes, QueryResult
from coordd.messages.stream import SEPARATOR, Delta

Entry: TypeAlias = HealthEntry | NodeInfo

_PAGE_BYTES, _PAGE_KEYS = 256 * 1024, 1024
_encode = msgspec.msgpack.Encoder().encode


def key_of(entry: Entry) -> str:
    if isinstance(entry, NodeInfo):
        return entry.node
    return f"{entry.node.node}{SEPARATOR}{entry.service.service.id}"


def entries_of(value: object) -> Sequence[Entry]:
    """Return the entries of a result, or () if its type has no deltas."""
    if isinstance(value, Health):
        return value.entries
    return value.nodes if isinstance(value, Nodes) else ()


def with_entries(like: QueryResult, entries: Iterable[Entry]) -> QueryResult:
    """Return a result of the same type as `like`."""
    return type(like)(tuple(entries))  # type: ignore[arg-type, call-arg]  # Health or Nodes


def difference(old: object, new: object) -> tuple[list[Entry], list[Entry]]:
    """Return the entry objects that only `old` has, and those that only `new` has. A changed entry
    is in both lists."""
    before, after = entries_of(old), entries_of(new)
    common = set(map(id, before)).intersection(map(id, after))
    return [entry for entry in before if id(entry) not in common], [entry for entry in after if id(entry) not in common]


def split_changes(old: QueryResult | None, new: QueryResult) -> list[tuple[QueryResult, tuple[str, ...]]]:
    """Return the values and removed keys of one or more deltas that turn `old` into `new`."""
    gone, added = difference(old, new)
    removed = sorted(set(map(key_of, gone)).difference(map(key_of, added)))
    pages: list[list[Entry]] = [[]]
    size = 0
    for entry in added:
        if size >= _PAGE_BYTES:
            pages.append([])
            size = 0
        pages[-1].append(entry)
        size += len(_encode(entry))
    keys = [tuple(removed[at : at + _PAGE_KEYS]) for at in range(0, len(removed), _PAGE_KEYS)]
    return [(with_entries(new, page), tuple(part)) for page, part in zip_longest(pages, keys, fillvalue=())]


class Assembler:
    """The result of one subscription. Deltas take effect together, when one without `more` arrives."""

    def __init__(self) -> None:
        self.value: QueryResult | None = None
        self._keys: list[str] = []
        """The keys of the entries of `value`, in order."""
        self._pending: dict[str, Entry | None] = {}
        self._is_snapshot = False

    def discard_pending(self) -> None:
        self._pending, self._is_snapshot = {}, False

    def add(self, delta: Delta) -> QueryResult | None:
        """Apply a delta. Returns the result once it is complete: the same object as before if
        nothing has changed."""
        if delta.snapshot:
            self._pending, self._is_snapshot = {}, True
        self._pending.update(dict.fromkeys(delta.removed))
        self._pending.update((key_of(entry), entry) for entry in entries_of(delta.value))
        if delta.more:
            return None
        if self._is_snapshot:
            self._pending = dict.fromkeys(self._keys) | self._pending
        entries = list(entries_of(self.value))
        if self._merge(entries) or self.value is None:
            self.value = with_entries(delta.value, entries)
        self.discard_pending()
        return self.value

    def _merge(self, entries: list[Entry]) -> bool:
        """Apply the pending changes to `entries` and their keys, and return whether any was new."""
        keys, changed = self._keys, False
        for key, entry in self._pending.items():
            at = bisect_left(keys, key)
            old = entries[at] if at < len(keys) and keys[at] == key else None
            if entry == old:
                continue
            changed, end = True, at + (old is not None)
            keys[at:end], entries[at:end] = ((), ()) if entry is None else ((key,), (entry,))
        return changed
