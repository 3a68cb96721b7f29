"""Compute the index of a result that ACLs have filtered.

A topic's index would reveal changes that the token may not see. So a filtered result gets the
applied index at which this server first produced that content. Two servers may report different
indexes for it, but never one below the index of the change itself, so a client can continue on
another server.
"""

from collections import OrderedDict
from hashlib import blake2b

import msgspec

from coordd.messages.query import Query, QueryResult
from coordd.messages.timeline import Timeline
from coordd.types import Index

_encode = msgspec.msgpack.Encoder().encode
_MAX_ANSWERS = 16_384
"""Number of cached results. A client that blocks on an evicted result receives it again,
unchanged."""


class RestrictedIndexes:
    """One server's cache of queries and results, stored as fixed-size hashes."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, tuple[bytes, Index]] = OrderedDict()
        self._anonymous: OrderedDict[bytes, tuple[bytes, Index]] = OrderedDict()
        """Entries of unauthenticated clients, kept apart so that they can't evict the others."""

    def index(self, accessor: str, query: Query, value: QueryResult, applied: Index) -> Index:
        """Return the index of an answer that was produced from the state at `applied`."""
        entries, key = self._seen if accessor else self._anonymous, _hash((accessor, query))
        seen = value.rows if isinstance(value, Timeline) else value  # the scan position also reveals hidden rows
        content = _hash(seen)
        known = entries.pop(key, None)
        if known is None or known[0] != content:
            known = content, max(1, applied)
            if len(entries) >= _MAX_ANSWERS:
                entries.popitem(last=False)
        entries[key] = known
        return known[1]


def _hash(value: object) -> bytes:
    return blake2b(_encode(value), digest_size=16).digest()
