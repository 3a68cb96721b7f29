"""Reads the header of a write-ahead log (WAL) directly, because SQLite treats a WAL with a corrupt
header as empty.

The format is described in https://www.sqlite.org/fileformat2.html, section 4. The header has 32
bytes: magic, version, page size, checkpoint number, two salts and a checksum. Frames follow, each
with a cumulative checksum. Validating the frames is left to SQLite.
"""

import struct
from enum import StrEnum
from pathlib import Path

import msgspec

from coordd.processes.file_access import exists
from coordd.storage.failures import storing

_HEADER = struct.Struct(">8I")
HEADER_BYTES = _HEADER.size
_MAGIC = 0x377F0682
_MAGIC_BIG_ENDIAN = 0x377F0683
_VERSION = 3007000
_MASK = 0xFFFFFFFF


class WalHeader(StrEnum):
    ABSENT = "absent"
    """There is no file, or it is too short for a header, as after a clean stop."""
    DAMAGED = "damaged"
    VALID = "valid"


class Wal(msgspec.Struct, frozen=True):
    header: WalHeader
    page_size: int = 0
    order: str = ">"
    """Byte order of the words that the checksum adds up, as `struct` names it."""
    salts: tuple[int, int] = (0, 0)
    sums: tuple[int, int] = (0, 0)
    """The header's checksum, which seeds the first frame's checksum."""


def read_header(path: Path) -> Wal:
    """Read the header. Raises: StorageError if the file exists but can't be read."""
    with storing(path):
        if not exists(path):
            return Wal(WalHeader.ABSENT)
        with path.open("rb") as file:
            head = file.read(HEADER_BYTES)
    if len(head) < HEADER_BYTES:
        return Wal(WalHeader.ABSENT)
    magic, version, page_size, _, *rest = _HEADER.unpack(head)
    order = ">" if magic == _MAGIC_BIG_ENDIAN else "<"
    salts, sums = (rest[0], rest[1]), (rest[2], rest[3])
    fits = magic in (_MAGIC, _MAGIC_BIG_ENDIAN) and version == _VERSION and _is_page_size(page_size)
    if not fits or checksum(order, head[:24], (0, 0)) != sums:
        return Wal(WalHeader.DAMAGED)
    return Wal(WalHeader.VALID, page_size, order, salts, sums)


def _is_page_size(size: int) -> bool:
    return 512 <= size <= 65536 and size & (size - 1) == 0


def checksum(order: str, data: bytes, start: tuple[int, int]) -> tuple[int, int]:
    """Return SQLite's checksum of `data`, whose length is a multiple of eight. `start` is the
    checksum of what comes before."""
    first, second = start
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & _MASK
        second = (second + odd + first) & _MASK
    return first, second
