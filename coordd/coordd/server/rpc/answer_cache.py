"""Recent results with their encodings, so that each is built and encoded once for each change,
however many clients wait for it and whatever is requested in between."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec

from coordd.access.authorizer import ALLOW_ALL
from coordd.lru import LruCache
from coordd.messages.codec import encode_value
from coordd.messages.query import (
    KvList,
    ListChecks,
    ListNodes,
    ListServices,
    NodeCatalog,
    Query,
    QueryResult,
    ServiceHealth,
)
from coordd.state.machine import QueryAnswer, StateView
from coordd.state.stream.feed import Changes, Page
from coordd.types import Index

MAX_BYTES = 16 << 20
"""Limit for the encoded results. As objects they take up to six times as much."""
IDLE_S = 2.0
_MAX_QUERY_BYTES = 1024
_OVERHEAD_BYTES = 512

encode_query = msgspec.msgpack.Encoder().encode
_Key: TypeAlias = tuple[bytes, *tuple[Hashable, ...]]


@dataclass(slots=True)
class Cached:
    item: Any
    """An answer, or a tuple of chunks of the change stream."""
    version: Index
    applied: Index
    """The applied index at which the item was built."""
    values: tuple[QueryResult, ...]
    size: int
    built_at: float
    used_at: float


class AnswerCache:
    """An LRU cache. A key is a tuple of the encoded query and everything else that the result
    depends on, apart from the state. Call `clear` when the state is replaced."""

    def __init__(self) -> None:
        self.clear()
        self.now = 0.0
        """The time of the last call of `expire`."""

    def answer(self, machine: StateView, query: Query, whose: Hashable) -> QueryAnswer | None:
        """Return the current answer to a query, if it is cached. `whose` identifies the permissions,
        and is None for all tokens that may see everything."""
        cached = self.get((encode_query(query), whose))
        if cached is None:
            return None
        answer: QueryAnswer = cached.item
        if cached.applied == machine.applied:
            return answer
        if not _follows_topics(query):
            return None
        if isinstance(query, KvList):  # for a restricted token, the index would take a scan of hidden keys
            is_exact = whose is None and (query.keys_only or machine.rewritten_at <= cached.applied)
            is_current = is_exact and machine.index_of(query, ALLOW_ALL) == answer.index
        else:
            is_current = machine.topic_index(machine.topics(query)) <= (
                answer.index if whose is None else cached.applied
            )
        return answer if is_current else None

    def keep(self, query: Query, whose: Hashable, answer: QueryAnswer, applied: Index) -> None:
        """Add the answer that a query had at the index `applied`."""
        self._put((encode_query(query), whose), answer, (answer.value,), answer.index, applied)

    def get(self, key: Hashable) -> Cached | None:
        if (cached := self.lru.get(key)) is not None:
            cached.used_at = self.now
        return cached

    def put_chunks(self, key: _Key, chunks: Sequence[Page | Changes], version: Index, applied: Index) -> Cached:
        return self._put(key, chunks, tuple(chunk.value for chunk in chunks), version, applied)

    def _put(self, key: _Key, item: Any, values: tuple[QueryResult, ...], version: Index, applied: Index) -> Cached:
        """Add an item. The newest one is kept even if it exceeds the limit alone. An item for a
        very large query is only returned: such queries are rarely shared."""
        self.lru.pop(key)  # first, because the old item may have the same values
        encodings = {id(value): msgspec.Raw(encode_value(value)) for value in values}
        size = sum(map(len, encodings.values())) + len(key[0]) + len(values) * _OVERHEAD_BYTES
        cached = Cached(item, version, applied, values, size, self.now, self.now)
        if len(key[0]) <= _MAX_QUERY_BYTES:
            self._by_value.update(encodings)
            self.lru.put(key, cached)
        return cached

    def encoded(self, value: QueryResult) -> msgspec.Raw | None:
        """Return the encoding of a result, if this very object is cached."""
        return self._by_value.get(id(value))

    def expire(self, now: float) -> None:
        """Drop unused results. To be called regularly."""
        self.now = now
        self.lru.evict_while(lambda cached: cached.used_at <= now - IDLE_S)

    def clear(self) -> None:
        self.lru = LruCache[Hashable, Cached](MAX_BYTES, lambda _, cached: cached.size, self._drop_encodings)
        self._by_value: dict[int, msgspec.Raw] = {}

    def _drop_encodings(self, key: Hashable, cached: Cached) -> None:
        for value in cached.values:
            self._by_value.pop(id(value), None)


def _follows_topics(query: Query) -> bool:
    """Return whether a result stays the same while the index of its topics does, apart from the
    versions of keys. Others contain times or health that change without waking a watch."""
    match query:
        case ServiceHealth():
            return not (query.times or query.address or query.prepared)
        case ListChecks():
            return not query.times
        case ListServices():
            return not (query.troubles or query.instances or query.counts)
    return isinstance(query, ListNodes | NodeCatalog | KvList)
