"""Converts keys, ranges and leases between etcd's bytes and numbers and coordd's strings
(`coordd/messages/key_bytes.py`)."""

from coordd.messages.key_bytes import behind, bound_of, byte_range, bytes_of, spelled, text_of
from coordd.messages.keyspace import KvPair, lease_number, lease_session, prefix_end
from coordd_agent.etcd.errors import EMPTY_KEY

__all__ = ["ALL", "bytes_of", "key_of", "key_value", "lease_of", "range_of", "rest_of", "session_of"]

ALL = b"\0"
"""An open bound: the first key as `key`, and no upper limit as `range_end`."""
_SIGNIFICANT_BYTES = 8192
"""No stored key is as long, so the rest of a key or bound changes no result. Converting it would be slow."""


def key_of(key: bytes) -> str:
    """Convert a key to a string. Raises: EtcdError if it is empty."""
    if not key:
        raise EMPTY_KEY()
    return text_of(key[:_SIGNIFICANT_BYTES])


def range_of(key: bytes, end: bytes) -> tuple[str, str | None]:
    """Return the start and the exclusive end of a range. The end is None for a single key, and ""
    if unbounded. Raises: EtcdError."""
    if not end or end == key + b"\0":
        return key_of(key), None
    if not key:
        raise EMPTY_KEY()
    key, end = key[:_SIGNIFICANT_BYTES], end[:_SIGNIFICANT_BYTES]
    first, stop = "" if key == ALL else bound_of(key), "" if end == ALL else bound_of(end)
    prefix_stop = prefix_end(first)
    if prefix_stop and end == behind(key):
        return key_of(key), prefix_end(key_of(key))  # a prefix range
    # These strings would denote a prefix range, which differs from the requested byte range.
    return spelled(key) if stop and stop == prefix_stop else first, stop


def rest_of(key: str, end: str, last: str, *, descending: bool = False) -> tuple[str, str | None]:
    """Return the remainder of a range, starting at the last key that was read."""
    bounds, last_bytes = byte_range(key, end), bytes_of(last)
    if descending:
        return range_of(bounds.first or ALL, last_bytes + b"\0")
    return range_of(last_bytes, bounds.end or ALL)


def session_of(lease: int) -> str:
    """Return the id of the session for a lease, or "" for 0."""
    if not lease:
        return ""
    return lease_session(f"{lease & (1 << 64) - 1:x}")


def lease_of(session: str) -> int:
    """Return the lease id of a session, or 0 if the session is not a lease."""
    number = lease_number(session)
    return number - (1 << 64) if number >> 63 else number


def key_value(pair: KvPair) -> dict[str, bytes | int]:
    """Return the fields of a `KeyValue`, which protobuf accepts instead of a message. For a list of
    keys, this is faster than setting each field."""
    fields: dict[str, bytes | int] = {
        "key": bytes_of(pair.key),
        "create_revision": pair.create_index,
        "mod_revision": pair.modify_index,
        "version": pair.version,
        "value": pair.value,
    }
    if pair.session:
        fields["lease"] = lease_of(pair.session)
    return fields
