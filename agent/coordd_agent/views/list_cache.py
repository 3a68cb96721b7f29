"""The memory for what an agent keeps of the catalog's lists: their items (`lists.py`), and the JSON of each item.

Items are immutable, and lists and views keep the objects of unchanged ones. So the JSON of an item is found by
the item's identity, and is never outdated. An entry holds its items, which keeps their ids from being used again.
Several entries usually hold the same item, and it is counted once.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from itertools import batched, compress, count
from operator import is_not
from typing import Any, NamedTuple

import msgspec

from coordd.messages.value_count import decoded_size

MAX_BYTES = 160 << 20
IDLE_S = 900.0
"""A list outlasts the longest blocking query, which waits ten minutes plus jitter."""

_ENTRY_BYTES, _ITEM_BYTES, _PIECE_BYTES = 768, 400, 64
_TYPICAL_ITEM_BYTES = 2048
_MAX_DIFFERENCES, _LOOKAHEAD = 256, 64
"""Beyond these, the rest of a list counts as one difference. Its unchanged items are then found by their ids."""
_OVERHEADS = {b'","': 52, b'":"': 64, b"],[": 320}
"""The memory of decoded values beyond their text, by their marks in JSON: strings, entries of maps, and structs.
JSON inside a string, as in a check's output, has escaped quotation marks, so it rarely counts."""
_encode_lines = msgspec.json.Encoder().encode_lines


def memory_of(items: Sequence[object]) -> int:
    """Return about how many bytes these items take, much faster than `decoded_size`. The result for a list is
    the sum of the results for its items."""
    size = _ITEM_BYTES * len(items)
    for lines in map(_encode_lines, batched(items, 256, strict=False)):
        size += len(lines) + sum(lines.count(mark) * overhead for mark, overhead in _OVERHEADS.items())
        if not lines.isascii():  # one character can make all others of its string take four bytes
            size += 3 * sum(len(line) for line in lines.splitlines() if not line.isascii())
    return size


def _differences(old: Sequence[object], new: Sequence[object]) -> list[tuple[slice, slice]]:
    """Return ranges of `old`, and the ranges of `new` that replace them. Between these, both have the same objects."""
    differences, at_old, at_new = list[tuple[slice, slice]](), 0, 0
    if old is new:
        return differences
    while len(differences) < _MAX_DIFFERENCES:
        rest_old, rest_new = range(at_old, len(old)), range(at_new, len(new))
        differs = map(is_not, map(old.__getitem__, rest_old), map(new.__getitem__, rest_new), strict=False)
        same = next(compress(count(), differs), min(len(rest_old), len(rest_new)))
        at_old, at_new = at_old + same, at_new + same
        ahead = dict(zip(map(id, old[at_old : at_old + _LOOKAHEAD]), count(at_old), strict=False))
        end_new = next((at for at in range(at_new, len(new))[:_LOOKAHEAD] if id(new[at]) in ahead), None)
        if end_new is None:
            break
        end_old = ahead[id(new[end_new])]
        differences.append((slice(at_old, end_old), slice(at_new, end_new)))
        at_old, at_new = end_old, end_new
    return [*differences, (slice(at_old, len(old)), slice(at_new, len(new)))]


class Entry(NamedTuple):
    token: str
    items: Sequence[Any]
    value: Any
    size: int
    """The memory of the entry without its items."""
    expires_at: float

    @property
    def weight(self) -> int:
        """Return the entry's part of its token's share, which includes the items that other entries hold too."""
        return self.size + _TYPICAL_ITEM_BYTES * len(self.items)


class ListCache:
    """An LRU cache of lists. While it is full, a token that has more than half of it evicts only its own entries."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self.size = 0
        self._max_bytes = max_bytes
        self._entries = OrderedDict[Hashable, Entry]()
        self._keys_by_token: dict[str, OrderedDict[Hashable, None]] = {}
        self._weights, self._total_weight = Counter[str](), 0
        self._holders = Counter[int]()
        """How often the entries hold each item, by its id."""
        self._timer: asyncio.TimerHandle | None = None

    def get(self, key: Hashable) -> Entry | None:
        """Return an entry. Only `put` counts as a use."""
        return self._entries.get(key)

    def put(self, key: Hashable, token: str, items: Sequence[Any], value: object, value_bytes: int = 0) -> None:
        """Add or replace an entry, unless it alone exceeds the cache. `items` must not change afterwards."""
        loop = asyncio.get_running_loop()
        old = self._remove(key)
        before = old.items if old else ()
        differences = _differences(before, items)
        size = _ENTRY_BYTES + 2 * decoded_size(key) + 8 * len(items) + value_bytes
        held = self._hold([item for _, added in differences for item in items[added]])
        self._release([item for removed, _ in differences for item in before[removed]])
        if size + held > self._max_bytes:
            self._release(items)
            return
        entry = self._entries[key] = Entry(token, items, value, size, loop.time() + IDLE_S)
        own = self._keys_by_token.setdefault(token, OrderedDict())
        own[key] = None
        self._count(entry, 1)
        while self.size > self._max_bytes:
            is_over_share = len(own) > 1 and 2 * self._weights[token] > self._total_weight
            self.pop(next(iter(own if is_over_share else self._entries)))
        if self._timer is None:
            self._timer = loop.call_later(IDLE_S, self._expire)

    def pop(self, key: Hashable) -> None:
        if (entry := self._remove(key)) is not None:
            self._release(entry.items)

    async def encoded[T](
        self, key: Hashable, token: str, items: Sequence[T], encode: Callable[[Sequence[T]], Awaitable[list[bytes]]]
    ) -> list[bytes]:
        """Return the bytes of each item, which the caller must not change. `encode` gets the items that the
        last call with this key lacked. Its result must depend only on them and on the key."""
        old = self.get(key)
        before, pieces = (old.items, old.value) if old else ((), [])
        differences, known = _differences(before, items), dict[int, bytes]()
        for removed, _ in differences:
            known.update(zip(map(id, before[removed]), pieces[removed], strict=True))
        if new := [item for _, added in differences for item in items[added] if id(item) not in known]:
            known.update(zip(map(id, new), await encode(new), strict=True))
        encoded = list(pieces)
        for removed, added in reversed(differences):
            encoded[removed] = map(known.__getitem__, map(id, items[added]))
        self.put(key, token, items, encoded, sum(map(len, encoded)) + _PIECE_BYTES * len(encoded))
        return encoded

    def _remove(self, key: Hashable) -> Entry | None:
        """Remove an entry, but keep counting its items."""
        if (entry := self._entries.pop(key, None)) is not None:
            self._count(entry, -1)
            del self._keys_by_token[entry.token][key]
            if not self._keys_by_token[entry.token]:
                del self._keys_by_token[entry.token], self._weights[entry.token]
        return entry

    def _count(self, entry: Entry, sign: int) -> None:
        self.size += sign * entry.size
        self._weights[entry.token] += sign * entry.weight
        self._total_weight += sign * entry.weight

    def _hold(self, items: Sequence[object]) -> int:
        """Count these items, and return the memory of those that no entry held."""
        holders = self._holders
        added = memory_of(list({id(item): item for item in items if id(item) not in holders}.values()))
        holders.update(map(id, items))
        self.size += added
        return added

    def _release(self, items: Sequence[object]) -> None:
        holders, freed = self._holders, []
        for item in items:
            if (others := holders.pop(key := id(item)) - 1) > 0:
                holders[key] = others
            else:
                freed.append(item)
        self.size -= memory_of(freed)

    def _expire(self) -> None:
        """Drop the oldest entry if it is idle. Freeing a long list takes a while, so each gets its own iteration."""
        loop, self._timer = asyncio.get_running_loop(), None
        if self._entries and self._entries[oldest := next(iter(self._entries))].expires_at <= loop.time() + 1:
            self.pop(oldest)
        if self._entries:
            self._timer = loop.call_at(next(iter(self._entries.values())).expires_at, self._expire)
        else:
            self._holders.clear()  # a dict does not shrink when its keys are removed
