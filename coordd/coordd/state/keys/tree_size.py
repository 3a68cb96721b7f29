"""Decides whether a tree is small enough to be deleted by one log entry.

Other writes and linearizable reads wait while that entry is applied, so the bounds keep it about as
short as a step of 256 large values. Only the leader uses them, before it proposes, so they may differ
between releases and servers.
"""

from collections.abc import Callable
from itertools import pairwise

from coordd.messages.keyspace import prefix_end
from coordd.state.keys import mvcc
from coordd.state.rows import Rows
from coordd.state.topics import key_range, prefix_range

_MAX_VERSIONED_KEYS = 2000
_MAX_BYTES = 32 << 20
_MAX_WATCHED_BYTES = 3 << 20
"""An etcd watch gets all events of an entry in one message, and gRPC clients accept 4 MiB by default."""
_EVENT_BYTES = "64 + 2 * length(CAST(key AS BLOB)) + length(value)"
"""SQL for the size of a deletion's event with the previous value."""
_PAGE_KEYS = 64


def count_if_small(
    rows: Rows, prefix: str, is_late: Callable[[], bool], *, one_step: bool = False, max_keys: int | None = None
) -> int | None:
    """Return the number of keys with a prefix, or None if they exceed the bounds, `max_keys`, or with `one_step` a step.

    With a cold cache, each key's size may cost a disk read. So the scan also returns None once `is_late`.
    """
    limit = rows.chunk if one_step else rows.limits.rows_for_one_command
    if max_keys is not None:
        limit = min(limit, max_keys)
    if any(prefix.startswith(versioned) or versioned.startswith(prefix) for versioned in rows.versioned):
        limit = min(limit, _MAX_VERSIONED_KEYS)
    where, bounds = prefix_range("key", prefix)
    keys = rows.kv.column("key", f"WHERE {where} ORDER BY key LIMIT ?", (*bounds, limit + 1))
    if len(keys) > limit:
        return None
    bytes_left = _MAX_WATCHED_BYTES if mvcc.current_revision(rows) else _MAX_BYTES
    for start, end in pairwise([*map(str, keys[::_PAGE_KEYS]), prefix_end(prefix)]):
        where, bounds = key_range("key", start, end)
        bytes_left -= rows.kv.scalar(f"sum({_EVENT_BYTES})", f"WHERE {where}", bounds)
        if bytes_left < 0 or is_late():
            return None
    return len(keys)
