"""Finding the prefixes of changed keys."""

import pytest

from coordd.messages.key_index import KeyIndex, Selector
from tests.support.costs import measured


def index_of(prefixes: list[str]) -> KeyIndex[str]:
    index = KeyIndex[str]()
    for prefix in prefixes:
        index.add(Selector(prefix, True), prefix)
    return index


@pytest.mark.parametrize("count", [0, 1, 30, 1000])
def test_prefixes_of_few_and_of_many_keys_are_found_once(count: int) -> None:
    keys = [f"k/{number * 7}" for number in range(count)]
    prefixes = ["", "j", "l", *(f"k/{number}" for number in range(200))]
    expected = [prefix for prefix in prefixes if any(key.startswith(prefix) for key in keys)]
    assert sorted(index_of(prefixes).find_by_prefix(keys)) == sorted(expected)


def test_long_keys_and_prefixes_of_every_length_do_not_multiply() -> None:
    index = index_of(["p" * length for length in range(1, 2049)])
    keys = [f"{number:04}" + "k" * 2044 for number in range(256)]
    with measured() as cost:
        assert index.find_by_prefix(keys) == []
    assert cost.steps < 50_000
    assert cost.peak < 1 << 20


def test_short_key_is_found_among_prefixes_of_many_lengths() -> None:
    assert index_of(["p" * length for length in range(200)]).find("ppq") == ["", "p", "pp"]
