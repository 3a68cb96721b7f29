"""Compute the index of an answer for tokens that may not see everything.

The index of a topic would reveal changes that the token may not see. So such an answer gets the
last applied index at the time when this server first produced it with this content. Two servers may
give different indexes for it. But none is lower than that of the change itself, so a client can
continue at another server.
"""

from collections import OrderedDict
from hashlib import blake2b

import msgspec

from coordd.messages.query import Query, QueryResult
from coordd.messages.timeline import Timeline
from coordd.types import Index

_encode = msgspec.msgpack.Encoder().encode
_MAX_ANSWERS = 16_384
"""Number of remembered answers. A client that waits for a forgotten one gets it unchanged."""


class RestrictedIndexes:
    """The remembered queries and answers of one server, as hashes, so that their size is fixed."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, tuple[bytes, Index]] = OrderedDict()
        self._anonymous: OrderedDict[bytes, tuple[bytes, Index]] = OrderedDict()
        """Entries of clients without a token, which evict no others."""

    def index(self, accessor: str, query: Query, value: QueryResult, applied: Index) -> Index:
        """Return the index of an answer that was produced from the state at `applied`."""
        entries, key = self._seen if accessor else self._anonymous, _hash((accessor, query))
        seen = value.rows if isinstance(value, Timeline) else value  # how far it looked changes with hidden rows too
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
