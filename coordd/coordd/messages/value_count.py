"""Counts the values in a msgpack message without decoding it, and measures a decoded message.

A request of allowed length can hold 1.5 million values. To decode and check these would block the
event loop of a server for many seconds, and a leader would lose its leadership.
"""

from sys import getsizeof
from typing import Any

import msgspec

from coordd import limits

FREE_BYTES = 4 * 1024
"""The memory allowance per request that is covered by the limit on the request count."""
MAX_VALUES = limits.NATIVE_VALUES.size

_LONG_STRUCTURES = {0xDC: (2, 1), 0xDD: (4, 1), 0xDE: (2, 2), 0xDF: (4, 2)}
"""For the first byte of an array or map: how many bytes its length has, and the values of an item."""
_LONG_CONTENTS = {
    **{0xC4: (1, 0), 0xC5: (2, 0), 0xC6: (4, 0)},  # bytes
    **{0xC7: (1, 1), 0xC8: (2, 1), 0xC9: (4, 1)},  # extensions
    **{0xD9: (1, 0), 0xDA: (2, 0), 0xDB: (4, 0)},  # text
}
"""For the first byte of a value: how many bytes the length of its content has, and how many bytes
are between that and the content."""
_NUMBERS = {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}
_SHORT_EXTENSIONS = {0xD4: 3, 0xD5: 4, 0xD6: 6, 0xD7: 10, 0xD8: 18}
_SHORT_STRUCTURES = range(0x80, 0xA0)
_SHORT_STRINGS, _STRING_8 = range(0xA0, 0xC0), 0xD9
_SCALARS = frozenset((str, bytes, int, float, bool, type(None)))


def _size(first: int) -> int:
    """Return the size of a value that begins with this byte, or 0 if the next bytes tell."""
    if first in _SHORT_STRUCTURES or first in _LONG_STRUCTURES or first in _LONG_CONTENTS:
        return 0
    if first in _SHORT_STRINGS:
        return 1 + first - _SHORT_STRINGS.start
    return _NUMBERS.get(first) or _SHORT_EXTENSIONS.get(first) or 1


_SIZES = tuple(map(_size, range(256)))


def values_in(message: object) -> list[Any]:
    """Return a decoded message and all values in it, except for fields that are empty or zero."""
    values: list[Any] = [message]
    for value in values:
        if type(value) in _SCALARS:
            continue
        if isinstance(value, tuple):
            values += value
        elif isinstance(value, dict):
            values += (*value, *value.values())
        elif hasattr(value, "__struct_fields__"):
            values += filter(None, msgspec.structs.astuple(value))
    return values


def decoded_size(message: object) -> int:
    """Return about how many bytes a decoded message takes: up to 60 times its encoded size."""
    values = values_in(message)
    return sum(map(getsizeof, values)) + sum(len(value) for value in values if type(value) is msgspec.Raw)


def has_too_many_values(data: bytes, most: int = MAX_VALUES) -> bool:
    """Return whether the message holds more than `most` values. For invalid msgpack this may be
    false, because decoding will fail anyway."""
    end = len(data)
    if end <= most:
        return False
    at, left, count = 0, 1, 1
    while left and at < end:
        left -= 1
        first = data[at]
        if size := _SIZES[first]:
            at += size
            continue
        if first < _SHORT_STRINGS.start:
            at += 1
            held = first - 0x90 if first >= 0x90 else 2 * (first - 0x80)
        elif first == _STRING_8 and at + 1 < end:  # most strings of 32 bytes or more
            at += 2 + data[at + 1]
            continue
        elif first in _LONG_CONTENTS:
            width, between = _LONG_CONTENTS[first]
            at += 1 + width + between + int.from_bytes(data[at + 1 : at + 1 + width])
            continue
        else:
            width, each = _LONG_STRUCTURES[first]
            held = each * int.from_bytes(data[at + 1 : at + 1 + width])
            at += 1 + width
        left += held
        count += held
        if count > most:
            return True
    return False
