"""Counts the fields of an encoded request without decoding it.

An empty nested message takes 2 bytes on the wire and about 100 once decoded, so a request of allowed
length could take 100 MB.
"""

from functools import cache

from coordd_agent.etcd.protocol import MESSAGES, Field

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
_MAX_VARINT_BITS = 70


def has_more_fields(kind: str, data: bytes, maximum: int) -> bool:
    """Return whether a message has more fields and list items than this. Messages that consist of
    single scalars count as one. For an invalid message the result means nothing."""
    if len(data) <= maximum or not _structured_fields(kind):
        return False
    count, pending = 0, [(kind, 0, len(data))]
    while pending:
        kind, at, end = pending.pop()
        fields = _structured_fields(kind)
        while at < end and count <= maximum:
            count += 1
            tag, at = _varint(data, at)
            if tag & 7 == _LENGTH_DELIMITED:
                size, at = _varint(data, at)
                if (field := fields.get(tag >> 3)) is None or field.type in ("string", "bytes"):
                    pass
                elif field.type not in MESSAGES:
                    count += size  # a packed list of numbers
                elif _structured_fields(field.type):
                    pending.append((field.type, at, min(at + size, end)))
                at += size
            elif tag & 7 == _VARINT:
                _, at = _varint(data, at)
            else:
                at += _FIXED_BYTES.get(tag & 7, 0)
    return count > maximum


@cache
def _structured_fields(kind: str) -> dict[int, Field]:
    """Return a message's lists and nested messages, by field number."""
    return {field.number: field for field in MESSAGES[kind] if field.is_list or field.type in MESSAGES}


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a number and the position after it."""
    number = shift = 0
    while at < len(data) and shift < _MAX_VARINT_BITS:
        byte, at = data[at], at + 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            break
        shift += 7
    return number, at
