"""Finds the bytes of a server's files that are in use, since a bit flip anywhere else proves nothing.

- SQLite database: the page header, cell pointers and cells of each page in use that no WAL frame supersedes, the
payload of overflow pages, and the file header without its reserved bytes.
- WAL: everything up to the end of the last commit.
- `high_water`: both slots, up to the end of the checksum.
- `journal`: both copies of the records in the generation that the high-water mark names.
- Any other file: every byte.

The directory must not change while `allocated` reads it.
"""

import random
import shutil
import sqlite3
import struct
import tempfile
from contextlib import closing
from pathlib import Path

from coordd.storage.high_water import read_mark
from coordd.storage.journal import JOURNAL
from tests.support.storage.wal import read_frames

Ranges = list[tuple[int, int]]
"""Sorted half-open byte ranges."""

_HEADER = [(0, 72), (92, 100)]
_LEAVES = (0x0A, 0x0D)


def choose(ranges: Ranges, rng: random.Random) -> tuple[int, int]:
    """Return the offset and number of a uniformly chosen bit."""
    at = rng.randrange(sum(end - start for start, end in ranges))
    for start, end in ranges:
        if at < end - start:
            return start + at, rng.randrange(8)
        at -= end - start
    raise AssertionError("no such byte")


def flip(path: Path, offset: int, bit: int) -> None:
    with path.open("r+b", buffering=0) as file:
        file.seek(offset)
        old = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([old ^ 1 << bit]))


def allocated(path: Path) -> Ranges:
    """Return the ranges of the file that are in use."""
    if path.name.endswith("-wal"):
        return [(0, read_frames(path).end)]
    if path.name.endswith(".db"):
        return _database_ranges(path)
    if path.name == JOURNAL:
        return _journal_ranges(path)
    if path.name == "high_water":
        return [(start, start + 512) for start in (0, 4096)]
    return [(0, path.stat().st_size)]


def _journal_ranges(path: Path) -> Ranges:
    mark, content = read_mark(path.with_name("high_water")), path.read_bytes()
    begin = b"coordJN1" + (mark.journal if mark else 0).to_bytes(8, "big")
    starts = [start for start in range(0, len(content), 4096) if content.startswith(begin, start)]
    return [(start, start + 28 + int.from_bytes(content[start + 20 : start + 24], "big")) for start in starts]


def _database_ranges(path: Path) -> Ranges:
    wal = read_frames(path.with_name(path.name + "-wal"))
    kinds, page_size = _pages(path)
    content = path.read_bytes()
    ranges: Ranges = []
    for number, (kind, payload) in sorted(kinds.items()):
        start = (number - 1) * page_size
        if number in wal.pages or start + page_size > len(content):
            continue
        if kind == "overflow":
            ranges.append((start, start + 4 + payload))
            continue
        if number == 1:
            ranges += _HEADER
        page = content[start : start + page_size]
        ranges += [(start + first, start + end) for first, end in _page_ranges(page, 100 if number == 1 else 0)]
    return ranges


def _pages(path: Path) -> tuple[dict[int, tuple[str, int]], int]:
    """Return the kind and payload size of each page in use by its number, and the page size."""
    with tempfile.TemporaryDirectory() as scratch:
        copy = Path(scratch) / path.name
        for suffix in ("", "-wal"):
            if (source := path.with_name(path.name + suffix)).exists():
                shutil.copyfile(source, copy.with_name(copy.name + suffix))
        with closing(sqlite3.connect(copy)) as database:
            rows = database.execute("SELECT pageno, pagetype, payload FROM dbstat").fetchall()
            [(page_size,)] = database.execute("PRAGMA page_size").fetchall()
    return {number: (kind, payload) for number, kind, payload in rows}, page_size


def _page_ranges(page: bytes, header: int) -> Ranges:
    """Return the used ranges of a b-tree page (https://www.sqlite.org/fileformat2.html, section 1.6)."""
    kind, free, cells, content = struct.unpack_from(">BHHH", page, header)
    length = 8 if kind in _LEAVES else 12
    ranges = [(header, header + length + 2 * cells)]
    at = content or 65536
    while free:
        following, size = struct.unpack_from(">HH", page, free)
        ranges.append((at, free))
        at, free = free + size, following
    ranges.append((at, len(page)))
    return [each for each in ranges if each[0] < each[1]]
