"""Tests of the LRU cache: eviction order, size accounting and the eviction callback."""

from coordd.lru import LruCache


def filled(max_size: int, **values: str) -> tuple[LruCache[str, str], list[str]]:
    """Return a cache that is bounded by the length of its values, and the list of evicted values."""
    evicted: list[str] = []
    cache = LruCache[str, str](max_size, lambda _, value: len(value), lambda _, value: evicted.append(value))
    for key, value in values.items():
        cache.put(key, value)
    return cache, evicted


def test_default_size_counts_entries() -> None:
    cache = LruCache[int, None](2)
    for key in range(5):
        cache.put(key, None)
    assert (list(cache.entries), cache.size) == ([3, 4], 2)


def test_get_marks_an_entry_as_used_and_entries_does_not() -> None:
    cache, evicted = filled(3, a="1", b="2", c="3")
    assert (cache.get("a"), cache.entries["b"], cache.get("missing")) == ("1", "2", None)
    cache.put("d", "44")
    assert (list(cache.entries), evicted, cache.size) == (["a", "d"], ["2", "3"], 3)


def test_oversized_entry_stays_until_the_next_put() -> None:
    cache, evicted = filled(3, a="1", b="too large")
    assert list(cache.entries) == ["b"]
    cache.put("c", "3")
    assert (evicted, cache.size) == (["1", "too large"], 1)


def test_replaced_popped_and_cleared_entries_are_reported() -> None:
    cache, evicted = filled(10, a="1", b="2", c="3")
    cache.put("a", "11")
    assert (cache.pop("b"), cache.pop("b"), cache.size) == ("2", None, 3)
    cache.clear()
    assert (evicted, cache.entries, cache.size) == (["1", "2", "3", "11"], {}, 0)


def test_evict_while_stops_at_the_first_entry_that_fails_the_condition() -> None:
    cache, _ = filled(10, a="old", b="new", c="old")
    cache.evict_while(lambda value: value == "old")
    assert list(cache.entries) == ["b", "c"]
