"""Answers Range requests from the agent's replicas (`keys/replicas.py`).

A replica keeps each key as an encoded `kvs` field, so a response is a concatenation of bytes.
Serializable reads use the same sync as linearizable ones: it costs the same one round trip.
"""

from bisect import bisect_left
from functools import lru_cache

from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.keys import ALL, key_value
from coordd_agent.keys.replicas import Replica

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
    key, end = request.key, request.range_end
    if not end:
        count = int(key in replica.pairs)
        keys = [key] if count and not request.count_only else []
    else:
        first = bisect_left(replica.keys, key)
        count = max(0, (len(replica.keys) if end == ALL else bisect_left(replica.keys, end)) - first)
        returned = 0 if request.count_only else min(count, request.limit) if request.limit > 0 else count
        if returned > MAX_KEYS:
            return None
        keys = replica.keys[first : first + returned]
    try:
        fields = list(map(replica.encoded.__getitem__, keys))
    except KeyError:
        if sum(len(replica.pairs[key].value) for key in keys) > MAX_BYTES:
            return None
        fields = [replica.encoded.get(key) or _encode(replica, key) for key in keys]
    if sum(map(len, fields)) > MAX_BYTES:
        return None
    assert cluster.replicas is not None
    cluster.replicas.hits += 1
    cluster.observe_revision(state.revision)
    trailer = _trailer(count, len(keys) < count and not request.count_only)
    return b"".join((cluster.encoded_header(state.revision), *fields, trailer))


def _encode(replica: Replica, key: bytes) -> bytes:
    field: bytes = wire.RangeResponse(kvs=[key_value(replica.pairs[key])]).SerializeToString()
    replica.encoded[key] = field
    return field


@lru_cache(256)
def _trailer(count: int, more: bool) -> bytes:
    return bytes(wire.RangeResponse(count=count, more=more).SerializeToString())
