"""A reader for the valid frames of an SQLite WAL, so that tests can damage data that matters."""

import struct
from pathlib import Path
from typing import NamedTuple

from coordd.storage.wal import HEADER_BYTES, WalHeader, checksum, read_header

__all__ = ["Frames", "read_frames"]

_FRAME = struct.Struct(">6I")
"""Page number, database size after a commit or 0, two salts, a checksum that continues the one before; the page follows."""


class Frames(NamedTuple):
    page_size: int
    pages: dict[int, int]
    """Page number → offset in the file of its newest committed content."""
    end: int
    """Offset after the last commit frame; 0 without a valid header."""


def read_frames(path: Path) -> Frames:
    """Read up to the last commit frame before the first frame with wrong salts or a wrong checksum."""
    wal = read_header(path)
    if wal.header is not WalHeader.VALID:
        return Frames(0, {}, 0)
    pages: dict[int, int] = {}
    pending: dict[int, int] = {}
    end = offset = HEADER_BYTES
    running = wal.sums
    with path.open("rb") as file:
        file.seek(offset)
        while len(frame := file.read(_FRAME.size + wal.page_size)) == _FRAME.size + wal.page_size:
            page, after_commit, *rest = _FRAME.unpack_from(frame)
            running = checksum(wal.order, frame[_FRAME.size :], checksum(wal.order, frame[:8], running))
            if page == 0 or tuple(rest) != (*wal.salts, *running):
                break
            pending[page] = offset + _FRAME.size
            offset += len(frame)
            if after_commit:
                pages.update(pending)
                pending.clear()
                end = offset
    return Frames(wal.page_size, pages, end)
