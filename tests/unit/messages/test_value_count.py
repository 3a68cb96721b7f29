"""Counting the values in a msgpack message without decoding it."""

import random
from typing import Any

import msgspec
import pytest

from coordd.messages.value_count import has_too_many_values

encode = msgspec.msgpack.encode
LENGTHS = (0, 1, 15, 16, 31, 32, 255, 256, 65_535, 65_536)


def count(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + sum(count(key) + count(item) for key, item in value.items())
    return 1 + sum(map(count, value)) if isinstance(value, list) else 1


def assert_counted(value: Any) -> None:
    """Check the count. Padding makes the message longer in bytes than in values, so that it is scanned."""
    data, number = encode([value, bytes(1000)]), count(value) + 2
    assert not has_too_many_values(data, number)
    if number > 3:
        assert has_too_many_values(data, number - 1)


@pytest.mark.parametrize("length", LENGTHS)
def test_lengths_of_every_width(length: int) -> None:
    for content in ("x" * length, bytes(length), msgspec.msgpack.Ext(5, bytes(length))):
        assert_counted([content, 1, 2])
    assert_counted([0] * length)
    assert_counted({str(number): None for number in range(length)})


def test_numbers_of_every_width() -> None:
    numbers = [sign * (1 << bits) - 1 for bits in range(64) for sign in (1, -1) if bits < 63 or sign > 0]
    assert_counted([*numbers, (1 << 64) - 1, 1.5, True, False, None])


@pytest.mark.slow
def test_random_nested_values_are_counted() -> None:
    rng = random.Random(7)

    def random_value(depth: int) -> Any:
        kind = rng.randrange(5) if depth else 0
        if kind > 2:
            return [random_value(depth - 1) for _ in range(rng.randrange(20))]
        if kind == 2:
            return {str(number): random_value(depth - 1) for number in range(rng.randrange(20))}
        return rng.choice(["", "text" * 20, b"1", 1.5, -7, 1 << 40, None])

    for _ in range(200):
        assert_counted(random_value(4))


@pytest.mark.parametrize("data", [b"", b"\xdd\x00\x00\x00", encode([1, "x" * 1000])[:-1], b"\xc1" * 9, b"\xda\x00\x01"])
def test_truncated_input_is_left_to_the_decoder(data: bytes) -> None:
    assert not has_too_many_values(data, 3)


def test_declared_array_length_counts_without_its_items() -> None:
    assert has_too_many_values(b"\xdd\xff\xff\xff\xff" + bytes(20), 10)
