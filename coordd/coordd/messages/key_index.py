"""Find the ranges that may contain a key, at a cost that does not grow with their number."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from coordd.messages.key_bytes import longest_prefix

_FEW_STEPS, _FEW_LENGTHS = 1_024, 64


class Selector(NamedTuple):
    """One key, or all keys with a prefix."""

    text: str
    is_prefix: bool


def selector_of(key: str, end: str | None) -> Selector:
    """Return the narrowest selector that covers a key or a range."""
    return Selector(key, False) if end is None else Selector(longest_prefix(key, end), True)


def _has_prefix(ordered: Sequence[str], prefix: str) -> bool:
    """Return whether one of these sorted keys begins with the prefix."""
    position = bisect_left(ordered, prefix)
    return position < len(ordered) and ordered[position].startswith(prefix)


def _prefixes_of(keys: Collection[str], prefixes: Collection[str], lengths: Collection[int]) -> Collection[str]:
    """Return the prefixes with which one of the keys begins. `lengths` has the lengths of all prefixes.

    Clients choose both keys and prefixes, so trying each length on each key could take millions of steps.
    This takes at most about one step for each prefix.
    """
    if len(keys) * len(lengths) <= max(len(prefixes), _FEW_STEPS):
        tried = (key[:length] for key in keys for length in lengths if length <= len(key))
        return dict.fromkeys(filter(prefixes.__contains__, tried))
    ordered = sorted(keys)
    return [prefix for prefix in prefixes if _has_prefix(ordered, prefix)]


class KeyIndex[T]:
    """A multimap from selectors to hashable items."""

    def __init__(self) -> None:
        self._by_key: dict[str, dict[T, None]] = {}
        self._by_prefix: dict[str, dict[T, None]] = {}
        self._prefix_lengths: Counter[int] = Counter()

    @property
    def has_prefixes(self) -> bool:
        return bool(self._by_prefix)

    def add(self, selector: Selector, item: T) -> None:
        (self._by_prefix if selector.is_prefix else self._by_key).setdefault(selector.text, {})[item] = None
        if selector.is_prefix:
            self._prefix_lengths[len(selector.text)] += 1

    def remove(self, selector: Selector, item: T) -> None:
        items = self._by_prefix if selector.is_prefix else self._by_key
        del items[selector.text][item]
        if not items[selector.text]:
            del items[selector.text]
        if selector.is_prefix:
            self._prefix_lengths[len(selector.text)] -= 1
            if not self._prefix_lengths[len(selector.text)]:
                del self._prefix_lengths[len(selector.text)]

    def find(self, key: str) -> list[T]:
        """Return the items whose selector covers the key."""
        items = [*self._by_key.get(key, ())]
        lengths: Collection[int] = self._prefix_lengths
        if len(lengths) > _FEW_LENGTHS and len(lengths) > len(key):  # most of them are too long for this key
            lengths = range(len(key) + 1)
        for length in lengths:
            if length <= len(key):
                items += self._by_prefix.get(key[:length], ())
        return items

    def find_by_prefix(self, keys: Collection[str]) -> list[T]:
        """Return the items whose selector is a prefix of at least one of the keys."""
        prefixes = _prefixes_of(keys, self._by_prefix, self._prefix_lengths)
        return [item for prefix in prefixes for item in self._by_prefix[prefix]]
