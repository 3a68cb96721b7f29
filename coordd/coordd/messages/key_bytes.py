"""Converts between etcd's keys, which are bytes, and coordd's, which are strings.

    b"app/color"   <->  "app/color"         UTF-8 without NUL is unchanged
    b"a\\xff"       <->  "a\\U0010feff"       any other byte is escaped as a character from U+10FE00 on

These 256 escape characters sort last among strings, unlike the bytes that they represent, so key
ranges must be compared with this module's functions.
"""

import codecs
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from coordd.lru import cached_if_short
from coordd.messages.keyspace import prefix_end

BYTES = 0x10FE00
_NUL = chr(BYTES)
_AS_READ = {BYTES + byte: chr(byte if byte < 0x80 else 0xDC00 + byte) for byte in range(256)}
_MAX_TRANSLATED = 64
"""For shorter strings `str.translate` is faster than `_unescaped`."""
_MARKERS = b"\xf8\xf9\xfa\xfb"
"""UTF-8 never has these bytes."""
_MASKS = bytes(byte if byte in _MARKERS else 0 for byte in range(256))
_QUARTERS = [(chr(BYTES + 64 * n).encode()[:3], _MARKERS[n : n + 1], bytes((64 * n ^ 0x80,))) for n in range(4)]
"""For each 64 escapes: their first three bytes, a marker in place of those, and the mask for their last byte."""
_NOT_IN_ORDER = re.compile("[\0\U0010fe00-\U0010ffff]")
_LAST, _SURROGATES = 0x10FFFF, range(0xD800, 0xE000)
_MAX_KNOWN = 256
"""Size of the range cache. Each change looks up the watched ranges several times."""
_MAX_CACHED_LENGTH = 4_200
"""Fits two bounds as long as the longest key. Clients may send far longer ones."""


class ByteRange(NamedTuple):
    """The keys from `first` on and before `end`. An empty `end` means that the range has no end."""

    first: bytes
    end: bytes

    def has(self, key: bytes) -> bool:
        return self.first <= key and (not self.end or key < self.end)

    def holds(self, other: ByteRange) -> bool:
        return self.first <= other.first and (not self.end or b"" < other.end <= self.end)

    def meets(self, other: ByteRange) -> bool:
        return (not other.end or self.first < other.end) and (not self.end or other.first < self.end)


def spelled(key: bytes) -> str:
    """Escape every byte. This gives an alternative string for the same bytes, for use in bounds."""
    return "".join([chr(BYTES + byte) for byte in key])


_ESCAPES = {
    code: spelled(chr(code).encode(errors="surrogateescape"))
    for code in (0, *range(BYTES, BYTES + 256), *range(0xDC80, 0xDD00))
}
"""For NUL, the escape characters themselves, and the surrogates to which Python decodes invalid bytes."""


def text_of(key: bytes) -> str:
    text = key.decode(errors="surrogateescape")
    return text if text.isprintable() else text.translate(_ESCAPES)  # nothing printable is escaped


def bound_of(key: bytes) -> str:
    """Return the string for a range bound. A trailing NUL is kept, because it means the position
    just after a key."""
    return text_of(key).replace(_NUL, "\0")


def bytes_of(text: str) -> bytes:
    if text.isascii():
        return text.encode()
    if len(text) > _MAX_TRANSLATED:
        with suppress(UnicodeEncodeError):  # a surrogate, which no message can have
            return _unescaped(text.encode())
    return text.translate(_AS_READ).encode(errors="surrogateescape")


def _unescaped(encoded: bytes) -> bytes:
    """Replace each escape in UTF-8 by its byte, without the lookup that `str.translate` makes for
    each character.

    The last byte of an escape has the low six bits of the result, and XOR sets the other two.
    """
    for start, marker, _ in _QUARTERS:
        encoded = encoded.replace(start, marker)
    masks = encoded.translate(_MASKS)
    for _, marker, mask in _QUARTERS:
        masks = masks.replace(marker + b"\0", mask)
    return (int.from_bytes(encoded.translate(None, _MARKERS)) ^ int.from_bytes(masks)).to_bytes(len(masks))


def is_own_text(key: str) -> bool:
    """Return whether the key survives a round trip through bytes. If not, it would alias another
    key."""
    return key.isascii() or text_of(bytes_of(key)) == key


def behind(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with this prefix, or b"" if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else b""


@cached_if_short(_MAX_KNOWN, _MAX_CACHED_LENGTH)
def byte_range(key: str, end: str) -> ByteRange:
    """Return the byte range between two strings. An `end` computed from the prefix `key` means all
    keys with that prefix."""
    first = bytes_of(key)
    return ByteRange(first, behind(first) if end and end == prefix_end(key) else bytes_of(end))


def first_text(bound: bytes) -> str | None:
    """Return the smallest string without escapes that does not sort before these bytes, or None if
    there is none."""
    try:
        return bound.decode()
    except UnicodeDecodeError as error:
        begin, rest = bound[: error.start].decode(), bound[error.start :]
    low, high = 0, _LAST + 1
    while low < high:
        middle = (low + high) // 2
        # Surrogates can't be encoded. The character that follows them takes their place.
        if chr(_SURROGATES.stop if middle in _SURROGATES else middle).encode() < rest:
            low = middle + 1
        else:
            high = middle
    if low <= _LAST:
        return begin + chr(_SURROGATES.stop if low in _SURROGATES else low)
    return prefix_end(begin) or None


@cached_if_short(_MAX_KNOWN, _MAX_CACHED_LENGTH)
def common_prefix(key: str, end: str) -> str:
    """Return the prefix that all keys of the range have in common, as a text."""
    common = key[: _common_length(key, end)]
    longer = key[: len(common) + 1]
    return ordered_part(longer if behind(bytes_of(longer)) == byte_range(key, end).end else common)


@cached_if_short(_MAX_KNOWN, _MAX_CACHED_LENGTH)
def longest_prefix(key: str, end: str) -> str:
    """Return the longest prefix of all keys in the range. Unlike `common_prefix`, it may contain
    escapes."""
    first, behind_all = byte_range(key, end)
    common = first[: _common_length(first, behind_all)]
    longer = first[: len(common) + 1]
    prefix = longer if behind(longer) == behind_all else common
    _, decoded = codecs.utf_8_decode(prefix, "surrogateescape", False)  # later bytes may complete a character
    return text_of(prefix[:decoded])


def _common_length(first: Sequence[object], end: Sequence[object]) -> int:
    """Return the first position at which the two differ, or the length of `end` if there is none."""
    same, differing = 0, min(len(first), len(end))
    if first[:differing] == end[:differing]:
        return len(end)
    while differing - same > 1:  # slices are compared far faster than their items in a loop
        middle = (same + differing) // 2
        same, differing = (middle, differing) if first[same:middle] == end[same:middle] else (same, middle)
    return same


def ordered_part(text: str) -> str:
    """Return the longest prefix that sorts the same as a string and as bytes."""
    match = _NOT_IN_ORDER.search(text)
    return text[: match.start()] if match else text
