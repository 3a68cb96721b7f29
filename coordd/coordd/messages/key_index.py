"""Find the ranges that may contain a key, at a cost that does not grow with their number."""

from collections import Counter
from typing import Generic, NamedTuple, TypeVar

from coordd.messages.key_bytes import longest_prefix

T = TypeVar("T")


class Selector(NamedTuple):
    """One key, or all keys with a prefix."""

    text: str
    is_prefix: bool


def selector_of(key: str, end: str | None) -> Selector:
    """Return the narrowest selector that covers a key or a range."""
    return Selector(key, False) if end is None else Selector(longest_prefix(key, end), True)


class KeyIndex(Generic[T]):
    """A multimap from selectors to hashable items."""

    def __init__(self) -> None:
        self._by_key: dict[str, dict[T, None]] = {}
        self._by_prefix: dict[str, dict[T, None]] = {}
        self._prefix_lengths: Counter[int] = Counter()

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
        for length in self._prefix_lengths:
            if length <= len(key):
                items += self._by_prefix.get(key[:length], ())
        return items
