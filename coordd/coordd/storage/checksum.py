"""The log's chained checksum ("chain"), used to detect corruption and to compare logs.

An entry's checksum covers the entry and the previous checksum, and thus the whole log up to that
entry:

    chain(1) = crc(0, index 1, term, data)
    chain(2) = crc(chain(1), index 2, term, data)

The chain depends only on the entries, so two logs match up to an index if their chains match there.
"""

import struct
from collections.abc import Iterator
from typing import TypeAlias

from crc32c import crc32c

from coordd.types import Index, LogSlice, Term

_INDEX_AND_TERM = struct.Struct(">QQ")
Row: TypeAlias = tuple[Index, Term, int, bytes, int]
"""A row of the table `entries`: index, term, kind, data and chain."""


def chain_of(previous: int, index: Index, term: Term, data: bytes) -> int:
    """Return the chain at `index`. `previous` is the previous entry's chain, or 0 for the first
    entry."""
    return crc32c(data, crc32c(_INDEX_AND_TERM.pack(index, term), previous))


def rows_of(piece: LogSlice, chain: int) -> Iterator[Row]:
    """Yield the rows for these entries. `chain` is the chain of the preceding entry."""
    for index, (term, data) in enumerate(zip(piece.terms(), piece.entries, strict=True), piece.first):
        chain = chain_of(chain, index, term, data)
        yield index, term, data[0], data, chain
