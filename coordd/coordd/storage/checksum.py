"""The chained checksum of the log, with which a server notices damage and compares logs.

The checksum of an entry covers the entry and the checksum of the entry before it, and so the whole
log up to there:

    chain(1) = crc(0, index 1, term, data)
    chain(2) = crc(chain(1), index 2, term, data)

It depends on nothing but the entries. The logs of two servers are therefore equal up to an index if
their chains are equal there.
"""

import struct
from collections.abc import Iterator
from typing import TypeAlias

from crc32c import crc32c

from coordd.types import Index, LogSlice, Term

_PLACE = struct.Struct(">QQ")
Row: TypeAlias = tuple[Index, Term, int, bytes, int]
"""A row of the table `entries`: index, term, kind, data and chain."""


def chain_of(previous: int, index: Index, term: Term, data: bytes) -> int:
    """Return the chain at `index`. `previous` is that of the entry before, 0 for the first one."""
    return crc32c(data, crc32c(_PLACE.pack(index, term), previous))


def rows_of(piece: LogSlice, chain: int) -> Iterator[Row]:
    """Yield the rows for these entries. `chain` is that of the entry before them."""
    for index, (term, data) in enumerate(zip(piece.terms(), piece.entries, strict=True), piece.first):
        chain = chain_of(chain, index, term, data)
        yield index, term, data[0], data, chain
