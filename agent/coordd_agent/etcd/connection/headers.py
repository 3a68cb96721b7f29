"""Decodes the header blocks of one HTTP/2 connection (HPACK, RFC 7541).

The package `hpack` supplies the static table and the Huffman code. Its decoder would take as long
as the rest of a call, and a cache alone does not help: Go clients send a different `grpc-timeout`
with each call, which changes the dynamic table. Blocks that leave the table unchanged are cached.
"""

from collections.abc import Mapping
from functools import lru_cache

import msgspec
from hpack import HPACKDecodingError, InvalidTableIndex, InvalidTableSizeError, OversizedHeaderListError
from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE, decode_huffman
from hpack.table import HeaderTable

__all__ = ["HeaderBlock", "Headers"]

MAX_CACHED_BLOCKS, MAX_CACHED_BLOCK_BYTES = 8, 512
"""Maximum number of cached blocks, and the maximum size of one in bytes."""
_MAX_TABLE_BYTES = 4096
_FIELD_OVERHEAD = 32
"""Bytes that HPACK counts for a field, besides its name and value."""
_MAX_INTEGER_BITS = 35
_MAX_SHORT_BYTES = 8
"""Huffman strings up to this size, such as any `grpc-timeout`, are decoded a byte at a time."""
_MAX_CACHED_STEPS = 4096

_Field = tuple[str, str, int]
"""Name, value and size in bytes."""
_STATIC: tuple[_Field, ...] = (
    ("", "", 0),  # index 0 is invalid
    *(
        (name.decode(), value.decode(), len(name) + len(value) + _FIELD_OVERHEAD)
        for name, value in HeaderTable.STATIC_TABLE
    ),
)
_FIRST_DYNAMIC = len(_STATIC)
_NEWEST_NAME = 0x40 | _FIRST_DYNAMIC
"""Starts a new table entry with the name of the newest entry, which is how a `grpc-timeout` arrives."""


class HeaderBlock(msgspec.Struct, frozen=True):
    fields: Mapping[str, str]
    size: int
    """The decoded size in bytes, as HPACK counts it."""


class Headers:
    def __init__(self, max_bytes: int) -> None:
        """Accept header blocks of at most this decoded size."""
        self._max_bytes = max_bytes
        self._table = list(_STATIC)
        """The static table, followed by the dynamic table with its newest field first."""
        self._table_bytes = 0
        self._max_table_bytes = _MAX_TABLE_BYTES
        self._cache: dict[bytes, HeaderBlock] = {}
        self._table_changed = False

    def read(self, block: bytes) -> HeaderBlock:
        """Decode a header block. Raises: hpack.HPACKError, after which the connection is unusable."""
        if (decoded := self._cache.get(block)) is not None:
            return decoded
        self._table_changed = False
        try:
            decoded = self._decode(block)
        except (IndexError, UnicodeDecodeError) as error:
            raise HPACKDecodingError("header block is truncated, or is not UTF-8") from error
        if self._table_changed or len(self._cache) >= MAX_CACHED_BLOCKS:
            self._cache.clear()
        elif len(block) <= MAX_CACHED_BLOCK_BYTES:
            self._cache[block] = decoded
        return decoded

    def _decode(self, block: bytes) -> HeaderBlock:
        fields: dict[str, str] = {}
        table, position, total, end = self._table, 0, 0, len(block)
        while position < end:
            byte = block[position]
            if 0x80 < byte < 0xFF and byte - 0x80 < len(table):  # an index of one byte
                name, value, size = table[byte - 0x80]
                position += 1
            elif byte == _NEWEST_NAME and len(table) > _FIRST_DYNAMIC:
                value, position = _string(block, position + 1)
                name, value, size = self._insert(table[_FIRST_DYNAMIC][0], value)
            elif byte & 0x80:
                index, position = _integer(block, position, 0x7F)
                name, value, size = self._field(index)
            elif byte & 0x60 == 0x20:
                if fields:
                    raise HPACKDecodingError("table size update after a header field")
                position = self._resize(block, position)
                continue
            else:
                index, position = _integer(block, position, 0x3F if byte & 0x40 else 0x0F)
                name, position = (self._field(index)[0], position) if index else _string(block, position)
                value, position = _string(block, position)
                size = self._insert(name, value)[2] if byte & 0x40 else len((name + value).encode()) + _FIELD_OVERHEAD
            fields[name] = value
            total += size
            if total > self._max_bytes:
                raise OversizedHeaderListError(f"headers exceed {self._max_bytes} bytes")
        return HeaderBlock(fields, total)

    def _insert(self, name: str, value: str) -> _Field:
        field = name, value, len((name + value).encode()) + _FIELD_OVERHEAD
        self._table.insert(_FIRST_DYNAMIC, field)
        self._table_bytes += field[2]
        self._evict()
        return field

    def _field(self, index: int) -> _Field:
        if not 0 < index < len(self._table):
            raise InvalidTableIndex(f"invalid table index {index}")
        return self._table[index]

    def _resize(self, block: bytes, position: int) -> int:
        self._max_table_bytes, position = _integer(block, position, 0x1F)
        if self._max_table_bytes > _MAX_TABLE_BYTES:
            raise InvalidTableSizeError(f"table size exceeds {_MAX_TABLE_BYTES} bytes")
        self._evict()
        return position

    def _evict(self) -> None:
        self._table_changed = True
        while self._table_bytes > self._max_table_bytes:
            self._table_bytes -= self._table.pop()[2]


def _integer(block: bytes, position: int, mask: int) -> tuple[int, int]:
    """Return the integer whose prefix is `mask`, and the position after it."""
    value = block[position] & mask
    if value < mask:
        return value, position + 1
    for shift in range(0, _MAX_INTEGER_BITS, 7):
        position += 1
        value += (block[position] & 0x7F) << shift
        if block[position] < 0x80:
            return value, position + 1
    raise HPACKDecodingError("integer is too long")


def _string(block: bytes, position: int) -> tuple[str, int]:
    """Return a string literal, and the position after it."""
    first = block[position]
    length, start = (first & 0x7F, position + 1) if first & 0x7F < 0x7F else _integer(block, position, 0x7F)
    content = block[start : start + length]
    if len(content) < length:
        raise HPACKDecodingError("string is truncated")
    if first & 0x80:
        content = _decode_short(content) if length <= _MAX_SHORT_BYTES else decode_huffman(content)
    return content.decode(), start + length


def _decode_short(content: bytes) -> bytes:
    """Decode a Huffman string like `decode_huffman`, which takes two steps for each byte."""
    state, may_end, decoded = 0, True, b""
    for byte in content:
        state, may_end, symbols = _step(state | byte)
        decoded += symbols
    if not may_end:
        raise HPACKDecodingError("Huffman string is incomplete")
    return decoded


@lru_cache(_MAX_CACHED_STEPS)
def _step(state_and_byte: int) -> tuple[int, bool, bytes]:
    """Return the decoder's next state shifted left by 8 bits, whether the string may end there, and
    the decoded symbols."""
    state, flags, symbols = state_and_byte >> 8, 0, b""
    for nibble in (state_and_byte >> 4 & 0xF, state_and_byte & 0xF):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + nibble]
        if flags & HUFFMAN_FAIL:
            raise HPACKDecodingError("Huffman string is invalid")
        if flags & HUFFMAN_EMIT_SYMBOL:
            symbols += bytes((symbol,))
    return state << 8, bool(flags & HUFFMAN_COMPLETE), symbols
