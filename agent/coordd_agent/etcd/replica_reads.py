"""Answers Range requests from the agent's replicas (`views/replicas.py`).

A replica keeps its keys in order as encoded `kvs` fields, so a response is a concatenated slice.
Serializable reads use the same sync as linearizable ones: it costs the same one round trip.
"""

from bisect import bisect_left
from functools import lru_cache

from coordd.messages.keyspace import KvPair
from coordd_agent.access.budget import COPY_DIVISOR
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.keys import ALL, key_value
from coordd_agent.views.replicas import Replica

MAX_KEYS, MAX_BYTES = 4096, 1 << 20
"""Larger responses are read from the servers in pages, with bounded memory."""
_SUPPORTED_FIELDS = frozenset(("key", "range_end", "limit", "serializable", "count_only"))


def find_replica(caller: Caller, request: Message) -> Replica | None:
    """Return the replica that can answer a request for current keys in their natural order."""
    for field, _ in request.ListFields():
        if field.name not in _SUPPORTED_FIELDS and (field.name != "sort_order" or request.sort_order != 1):
            return None
    replicas, key, end = caller.cluster.replicas, request.key, request.range_end
    if replicas is None or not key:
        return None
    return replicas.find(caller.token, key, (b"" if end == ALL else end) if end else None)


def encode_range(caller: Caller, replica: Replica, request: Message) -> bytes | None:
    """Return the response after a successful sync, or None if the servers must answer."""
    cluster, state = caller.cluster, replica.feed.state
    if not replica.is_ready or state is None or not state.revision or state.cluster != cluster.id:
        return None
    keys, key, end, count_only = replica.keys, request.key, request.range_end, request.count_only
    first = bisect_left(keys, key)
    if not end:
        count = int(key in replica.pairs)
        returned = 0 if count_only else count
    else:
        count = max(0, (len(keys) if end == ALL else bisect_left(keys, end)) - first)
        returned = 0 if count_only else min(count, request.limit) if request.limit > 0 else count
    if returned > MAX_KEYS:
        return None
    fields = replica.encoded[first : first + returned]
    if not all(fields):
        pairs = [replica.pairs[key] for key in keys[first : first + returned]]
        if sum(len(pair.value) for pair in pairs) > MAX_BYTES:
            return None
        fields = [field or _encode(pair) for field, pair in zip(fields, pairs, strict=True)]
        replica.encoded[first : first + returned] = fields
    if sum(map(len, fields)) > MAX_BYTES:
        return None
    assert cluster.replicas is not None
    cluster.replicas.hits += 1
    cluster.observe_revision(state.revision)
    trailer = _trailer(count, returned < count and not count_only)
    return b"".join((cluster.encoded_header(state.revision), *fields, trailer))


def range_size(replica: Replica, request: Message) -> int:
    """Return about what `encode_range` costs, in the bytes of `LoopBudget`."""
    keys, key, end = replica.keys, request.key, request.range_end
    if not end:
        return len(pair.value) // COPY_DIVISOR if (pair := replica.pairs.get(key)) else 0
    count = (len(keys) if end == ALL else bisect_left(keys, end)) - bisect_left(keys, key)
    count = 0 if request.count_only else min(count, request.limit if request.limit > 0 else MAX_KEYS)
    return min(MAX_BYTES, count * replica.size // max(1, len(keys))) // COPY_DIVISOR


def _encode(pair: KvPair) -> bytes:
    return bytes(wire.RangeResponse(kvs=[key_value(pair)]).SerializeToString())


@lru_cache(256)
def _trailer(count: int, more: bool) -> bytes:
    return bytes(wire.RangeResponse(count=count, more=more).SerializeToString())
