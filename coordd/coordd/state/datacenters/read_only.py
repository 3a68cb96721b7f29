"""Refuses writes of keys that are copied from another datacenter.

Every function that changes keys for a client asks here before it changes anything. What the state
changes by itself, when a session or lock ends, leaves such keys as they are.
"""

from coordd.messages.key_bytes import byte_range
from coordd.messages.keyspace import prefix_end
from coordd.state.datacenters.schema import AsideRow
from coordd.state.keys.schema import KvRow
from coordd.state.limits import Refused
from coordd.state.rows import Rows


def is_copy(rows: Rows, key: str) -> bool:
    return rows.copies.count > 0 and key.startswith(rows.copied)


def keep_aside(rows: Rows, row: KvRow) -> None:
    """Keep a key of a copy aside if only this side knows its value. Call this before the key gets a new
    modify index here: with that it looks like a copied key."""
    copy = rows.copies.need(next(prefix for prefix in rows.copied if row.key.startswith(prefix)))
    if copy.is_only_here(row.modify_index):
        rows.kept_aside.put(AsideRow(row.key, row.modify_index, 0, row.flags, row.value))
        rows.touch("copies")


def has_copies(rows: Rows, prefix: str) -> bool:
    """Return whether another datacenter writes some of the keys with this prefix."""
    copied = rows.copied if rows.copies.count else ()
    return any(one.startswith(prefix) or prefix.startswith(one) for one in copied)


def require_own(rows: Rows, key: str) -> None:
    if rows.copies.count and key.startswith(rows.copied):
        _refuse(rows, next(prefix for prefix in rows.copied if key.startswith(prefix)))


def require_own_range(rows: Rows, key: str, end: str | None) -> None:
    if end is None:
        require_own(rows, key)
        return
    for prefix in rows.copied if rows.copies.count else ():
        if byte_range(key, end).meets(byte_range(prefix, prefix_end(prefix))):
            _refuse(rows, prefix)


def _refuse(rows: Rows, prefix: str) -> None:
    peer = rows.copies.need(prefix).peer
    raise Refused(
        "conflict", f"keys below {prefix[:64]!a} are a copy of those in datacenter {peer[:64]!a}: write there"
    )
