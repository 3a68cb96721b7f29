"""Reads a gzipped tar archive as a stream, with bounded memory and work.

`tarfile` reads a long name or a pax header whole, whatever size it claims, and `gzip` skips
comments and padding one byte at a time. So only the parser of a single tar header is used here.

    archive = TarStream(file, Budget())
    for member in archive.members():
        first = archive.read(min(member.size, 100))
"""

import tarfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import IO, NamedTuple

from coordd import limits
from coordd.limits.limit import KIB, MIB, Limit
from coordd.limits.nesting import LimitError

GZIP_MAGIC = b"\x1f\x8b"
UNREADABLE = (tarfile.TarError, zlib.error, EOFError, OSError, LimitError)
"""What reading a `TarStream` raises."""

_GZIP_WINDOW_BITS = 16 + zlib.MAX_WBITS
_PACKED_PIECE = 16 * KIB
_PIECE = MIB
_FREE_BYTES, _FREE_VALUES = 64 * MIB, 1_000_000
"""A small archive may be compressed at any ratio."""
_EXTENSIONS = (tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK)
_MAX_DIGITS = 20


@dataclass
class Budget:
    """The cost of one file so far, including the archives in it."""

    total: Limit | None = None
    """Limits the sum of all members."""
    expansion: Limit | None = None
    """Limits the unpacked bytes for each compressed byte."""
    packed: int = 0
    unpacked: int = 0
    declared: int = 0
    values: int = 0

    def add_member(self, size: int) -> None:
        self.declared += size
        if self.total is not None and self.declared > self.total.size:
            raise LimitError(self.total.too_large)

    def add_bytes(self, packed: int, unpacked: int) -> None:
        self.packed += packed
        self.unpacked += unpacked
        if self.expansion is not None and self.unpacked > _FREE_BYTES + self.expansion.size * self.packed:
            raise LimitError(self.expansion.too_large)

    def add_values(self, count: int) -> None:
        """Count decoded values, each of which costs far more time than a byte."""
        self.values += count
        if self.values > _FREE_VALUES + limits.ARCHIVE_VALUES.size * self.packed:
            raise LimitError(limits.ARCHIVE_VALUES.too_large)


class Member(NamedTuple):
    name: str
    size: int
    is_file: bool


class TarStream:
    """An archive that begins at the file's current position. All methods raise `UNREADABLE`."""

    def __init__(self, source: IO[bytes], budget: Budget) -> None:
        self._source, self._budget = source, budget
        self._gzip = zlib.decompressobj(_GZIP_WINDOW_BITS)
        self._input = b""
        self._headers = 0
        self._position = 0

    def members(self) -> Iterator[Member]:
        """Yield each member. The caller may `read` its content, and the rest is skipped."""
        extended: dict[bytes, bytes] = {}
        while any(block := self._read_up_to(tarfile.BLOCKSIZE)):
            self._count_header()
            header = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
            size = header.size if header.type in _EXTENSIONS else _number(extended.get(b"size", b"%d" % header.size))
            if size < 0 or header.type == tarfile.GNUTYPE_SPARSE:
                raise tarfile.ReadError("invalid header")
            end = self._position + size + -size % tarfile.BLOCKSIZE
            if header.type in _EXTENSIONS:
                extended |= self._extension(header)
            else:
                self._budget.add_member(size)
                name = extended[b"path"].decode(errors="replace") if b"path" in extended else header.name
                extended = {}
                yield Member(name, size, header.isreg())
            self.skip(end - self._position)

    def read(self, size: int) -> bytes:
        """Return exactly this many bytes."""
        if len(content := self._read_up_to(size)) < size:
            raise EOFError("unexpected end of data")
        return content

    def pieces(self, size: int) -> Iterator[bytes]:
        for offset in range(0, size, _PIECE):
            yield self.read(min(_PIECE, size - offset))

    def skip(self, size: int) -> None:
        for _ in self.pieces(size):
            pass

    def finish(self) -> None:
        """Read what follows the last member, because gzip's checksum comes at the end."""
        if len(self._read_up_to(limits.ARCHIVE_EXTRA.size + 1)) > limits.ARCHIVE_EXTRA.size:
            raise LimitError(limits.ARCHIVE_EXTRA.too_large)

    def _extension(self, header: tarfile.TarInfo) -> dict[bytes, bytes]:
        """Return what a pax header or GNU long name says about the next member."""
        if header.size > limits.ARCHIVE_EXTRA.size:
            raise LimitError(limits.ARCHIVE_EXTRA.too_large)
        content = self.read(header.size)
        if header.type == tarfile.GNUTYPE_LONGNAME:
            return {b"path": content.partition(b"\0")[0]}
        fields, at = {}, 0
        while header.type == tarfile.XHDTYPE and at < len(content):  # each record is "LENGTH KEY=VALUE\n"
            self._budget.add_values(1)
            digits = content[at : at + _MAX_DIGITS].partition(b" ")[0]
            if (length := _number(digits)) <= len(digits):
                raise tarfile.ReadError("invalid header")
            key, _, value = content[at + len(digits) + 1 : at + length - 1].partition(b"=")
            if key in (b"path", b"size"):
                fields[key] = value
            at += length
        return fields

    def _count_header(self) -> None:
        self._headers += 1
        if self._headers > limits.ARCHIVE_HEADERS.size:
            raise LimitError(limits.ARCHIVE_HEADERS.too_large)

    def _read_up_to(self, size: int) -> bytes:
        parts = []
        while size and (part := self._inflate(size)):
            parts.append(part)
            size -= len(part)
            self._position += len(part)
        return b"".join(parts)

    def _inflate(self, size: int) -> bytes:
        """Return 1 to `size` bytes, or none after the last gzip member."""
        idle = 0  # compressed bytes that gave no output: a name, a comment, empty blocks or padding
        while idle <= limits.ARCHIVE_EXTRA.size:
            packed = self._input or self._source.read(_PACKED_PIECE)
            if self._gzip.eof:
                if not packed:
                    return b""
                self._input = packed.lstrip(b"\0")
                idle += len(packed) - len(self._input)
                if self._input:
                    self._count_header()
                    self._gzip = zlib.decompressobj(_GZIP_WINDOW_BITS)
                continue
            content = self._gzip.decompress(packed, size)
            self._input = self._gzip.unused_data or self._gzip.unconsumed_tail
            self._budget.add_bytes(len(packed) - len(self._input), len(content))
            if content:
                return content
            if not packed and not self._gzip.eof:
                raise EOFError("unexpected end of data")
            idle += len(packed) - len(self._input)
        raise LimitError(limits.ARCHIVE_EXTRA.too_large)


def _number(digits: bytes) -> int:
    if not digits.isdigit() or len(digits) > _MAX_DIGITS:
        raise tarfile.ReadError("invalid header")
    return int(digits)
