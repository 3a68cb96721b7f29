"""Rejects writes to keys that are mirrored from another datacenter.

Every function that changes keys for a client checks here first. Implicit changes, when a session or
lock ends, leave such keys untouched.
"""

from coordd.messages.key_bytes import byte_range
from coordd.messages.keyspace import prefix_end
from coordd.messages.refusals import Conflict, Refused
from coordd.state.datacenters.schema import ConflictRow
from coordd.state.keys.schema import KvRow
from coordd.state.rows import Rows


def is_mirrored(rows: Rows, key: str) -> bool:
    return rows.copies.count > 0 and key.startswith(rows.copied)


def save_conflict(rows: Rows, row: KvRow) -> None:
    """Save a mirrored key as a conflict if its value exists only locally. Call this before the key
    gets a new modify index, which would make it look mirrored."""
    copy = rows.copies.need(next(prefix for prefix in rows.copied if row.key.startswith(prefix)))
    if copy.is_only_here(row.modify_index):
        rows.kept_aside.put(ConflictRow(row.key, row.modify_index, 0, row.flags, row.value))
        rows.touch("copies")


def has_mirrors(rows: Rows, prefix: str) -> bool:
    """Return whether another datacenter writes some of the keys with this prefix."""
    copied = rows.copied if rows.copies.count else ()
    return any(mirrored.startswith(prefix) or prefix.startswith(mirrored) for mirrored in copied)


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
    raise Refused(Conflict.MIRROR_READ_ONLY, prefix[:64], peer[:64])
