"""Decodes the header blocks of one HTTP/2 connection (HPACK, RFC 7541).

The package `hpack` supplies the static table and the Huffman code. Its decoder would take as long
as the rest of a call, and a cache alone does not help: Go clients send a different `grpc-timeout`
with each call, which changes the dynamic table. Blocks that leave the table unchanged are cached.
"""

from collections.abc import Mapping
from typing import NamedTuple

from hpack import HPACKDecodingError, InvalidTableIndex, InvalidTableSizeError, OversizedHeaderListError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

__all__ = ["HeaderBlock", "Headers"]

MAX_CACHED_BLOCKS, MAX_CACHED_BLOCK_BYTES = 8, 512
"""Maximum number of cached blocks, and the maximum size of one in bytes."""
_MAX_TABLE_BYTES = 4096
_FIELD_OVERHEAD = 32
"""Bytes that HPACK counts for a field, besides its name and value."""
_MAX_INTEGER_BITS = 35

_Field = tuple[str, str, int]
"""Name, value and size in bytes."""
_STATIC: tuple[_Field, ...] = (
    ("", "", 0),  # index 0 is invalid
    *(
        (name.decode(), value.decode(), len(name) + len(value) + _FIELD_OVERHEAD)
        for name, value in HeaderTable.STATIC_TABLE
    ),
)


class HeaderBlock(NamedTuple):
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
                size = len((name + value).encode()) + _FIELD_OVERHEAD
                if byte & 0x40:
                    table.insert(len(_STATIC), (name, value, size))
                    self._table_bytes += size
                    self._evict()
            fields[name] = value
            total += size
            if total > self._max_bytes:
                raise OversizedHeaderListError(f"headers exceed {self._max_bytes} bytes")
        return HeaderBlock(fields, total)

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
    length, start = _integer(block, position, 0x7F)
    content = block[start : start + length]
    if len(content) < length:
        raise HPACKDecodingError("string is truncated")
    return (decode_huffman(content) if block[position] & 0x80 else content).decode(), start + length
