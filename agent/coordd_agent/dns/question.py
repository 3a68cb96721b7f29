"""Decodes and strictly validates a DNS query, which is untrusted input.

As in Consul, an opcode other than QUERY or NOTIFY gets NOTIMP, and a message without exactly one
question gets FORMERR. EDNS follows RFC 6891: BADVERS for a version other than 0, and FORMERR for
several OPT records or a malformed one, including its client subnet (RFC 7871). An error has an OPT
record if the query has one, because resolvers would otherwise stop using EDNS with this server.
"""

from struct import Struct
from struct import error as _StructError  # noqa: N812
from typing import NamedTuple

from coordd_agent.dns.records import (
    CLIENT_SUBNET,
    FORMERR,
    MAX_NAME,
    NOTIFY,
    NOTIMP,
    OPT,
    OPTION_FIELDS,
    QUERY,
    RECORD_FIELDS,
)

BADVERS = 16
"""An extended RCODE. Its upper eight bits are in the OPT record."""
_ADVERTISED_UDP_SIZE = 1232
"""The UDP payload size that this server advertises in EDNS."""
_MAX_OPTIONS = 32
"""Later options of an OPT record are ignored. Clients send a cookie, a subnet and padding."""
_MAX_SEARCHED = 64
"""The most questions and records of a message in which `has_opt` searches."""

_HEADER = Struct("!HHHHHH")
_TYPE_CLASS = Struct("!HH")
_OPT_RECORD = Struct("!BHHIH")


class MalformedQuery(Exception):  # noqa: N818  a fact about the packet, not about this program
    """The packet has no answerable question. `reply` is the error response, or None if the packet
    is itself a response or is not a DNS message."""

    def __init__(self, reply: bytes | None) -> None:
        super().__init__("unreadable DNS message")
        self.reply = reply


class _OptionsError(Exception):
    """The OPT record is malformed or repeated, but the rest of the message is readable."""


class Edns(NamedTuple):
    size: int
    """The client's advertised UDP payload size, unmodified. Values below 512 are treated as 512."""
    subnet: bytes


class Question(NamedTuple):
    opcode: int
    flags: int
    name: tuple[bytes, ...]
    """The labels of the name, in the case in which they were sent."""
    qtype: int
    section: bytes
    """The question section as it was received. The answer repeats it."""
    edns: Edns | None
    key: bytes
    """The cache key, or b"" if the answer is specific to this client."""

    @property
    def owner(self) -> bytes:
        """The encoded name, in the case in which it was sent."""
        return self.section[:-4]


def read_question(packet: bytes) -> Question:
    """Decode a question. Raises: only Unreadable, for any input."""
    if len(packet) < 12:
        raise MalformedQuery(None)
    _, flags, questions, answers, authorities, additionals = _HEADER.unpack_from(packet)
    if flags & 0x8000:
        raise MalformedQuery(None)
    opcode = flags >> 11 & 15
    if opcode not in (QUERY, NOTIFY):
        raise MalformedQuery(_rejection(packet, opcode, NOTIMP))
    if questions != 1 or answers > 1 or authorities > 1 or additionals > 2:
        raise MalformedQuery(_rejection(packet, QUERY, FORMERR))
    section = b""
    try:
        name, offset = _name(packet)
        qtype, _ = _TYPE_CLASS.unpack_from(packet, offset)
        section = packet[12 : offset + 4]
        edns, canonical, version = _edns(packet, offset + 4, answers + authorities + additionals)
    except _OptionsError as error:
        raise MalformedQuery(_edns_error(packet, section, FORMERR)) from error
    except (IndexError, ValueError, OverflowError, _StructError) as error:
        raise MalformedQuery(None) from error
    if version:
        raise MalformedQuery(_edns_error(packet, section, BADVERS))
    key = b""
    if canonical is not None and not answers and not authorities and not (edns and edns.subnet):
        key = packet[2:12] + section + canonical
    return Question(opcode, flags, name, qtype, section, edns, key)


def _name(packet: bytes) -> tuple[tuple[bytes, ...], int]:
    """Return the labels of the question's name, which can't be compressed, and the offset after it."""
    labels = []
    offset = 12
    while length := packet[offset]:
        if length > 63 or offset + length >= len(packet):
            raise ValueError("not a label")
        labels.append(packet[offset + 1 : offset + 1 + length])
        offset += length + 1
        if offset - 12 > 254:
            raise ValueError("name longer than 255 bytes")
    return tuple(labels), offset + 1


def _edns(packet: bytes, offset: int, records: int) -> tuple[Edns | None, bytes | None, int]:
    """Return the parsed OPT record, its encoding without options, and its EDNS version.

    The encoding is None if the message also has other records.
    """
    edns, canonical, version = None, b"", 0
    for _ in range(records):
        owner_is_root = packet[offset] == 0
        offset = _skip_name(packet, offset)
        kind, size, flags, length = RECORD_FIELDS.unpack_from(packet, offset)
        data = packet[offset + 10 : offset + 10 + length]
        if len(data) != length:
            raise ValueError("record extends past the end")
        if kind == OPT:
            if edns is not None or not owner_is_root:
                raise _OptionsError("not a single OPT record at the root")
            version = flags >> 16 & 0xFF
            # In an unknown version, the options may have another meaning.
            edns = Edns(size, b"" if version else _subnet(data))
            canonical = b"\0" + packet[offset : offset + 8] + b"\0\0"
        offset += 10 + length
    return edns, canonical if records == (edns is not None) else None, version


def has_opt(message: bytes) -> bool | None:
    """Return whether a message has an OPT record, or None if it is malformed or too long to search."""
    _, _, questions, answers, authorities, additionals = _HEADER.unpack_from(message)
    if not additionals:
        return False
    offset, entries = 12, questions + answers + authorities + additionals
    try:
        for number in range(min(entries, _MAX_SEARCHED)):
            offset = _skip_name(message, offset)
            if number < questions:
                offset += _TYPE_CLASS.size
                continue
            kind, _, _, length = RECORD_FIELDS.unpack_from(message, offset)
            if kind == OPT:
                return True
            offset += RECORD_FIELDS.size + length
    except IndexError, ValueError, _StructError:
        return None
    return False if entries <= _MAX_SEARCHED else None


def _skip_name(packet: bytes, offset: int) -> int:
    end = offset + MAX_NAME
    while length := packet[offset]:
        if length >= 0xC0:
            return offset + 2
        if length > 63 or offset >= end:
            raise ValueError("not a name")
        offset += length + 1
    return offset + 1


def _subnet(options: bytes) -> bytes:
    """Return the value of the client subnet option, or b"" without one. Raises: _OptionsError."""
    offset = 0
    for _ in range(_MAX_OPTIONS):
        if offset == len(options):
            break
        if len(options) < offset + OPTION_FIELDS.size:
            raise _OptionsError("option without its length")
        code, length = OPTION_FIELDS.unpack_from(options, offset)
        value = options[offset + 4 : offset + 4 + length]
        if len(value) != length:
            raise _OptionsError("option extends past the end")
        if code == CLIENT_SUBNET:
            return _checked_subnet(value)
        offset += 4 + length
    return b""


def _checked_subnet(value: bytes) -> bytes:
    """Validate a client subnet option.

    The address must have exactly the bytes that its prefix length needs, and only zero bits after
    the prefix. Raises: _OptionsError.
    """
    family, prefix = int.from_bytes(value[:2], "big"), int.from_bytes(value[2:3], "big")
    address_bytes = (prefix + 7) // 8
    if prefix > {0: 0, 1: 32, 2: 128}.get(family, -1) or len(value) != 4 + address_bytes:
        raise _OptionsError("not a subnet")
    if prefix % 8 and value[-1] & 0xFF >> prefix % 8:
        raise _OptionsError("address is longer than its prefix")
    return value


def _rejection(packet: bytes, opcode: int, rcode: int) -> bytes:
    """Return an error without a question section."""
    recursion_desired = packet[2] & 1
    header = packet[:2] + bytes([0x80 | opcode << 3 | recursion_desired, rcode]) + bytes(6)
    return header + (b"\0\1" + opt_record(_ADVERTISED_UDP_SIZE) if has_opt(packet) else b"\0\0")


def _edns_error(packet: bytes, section: bytes, rcode: int) -> bytes:
    """Return an error with an OPT record, which shows the client that this server supports EDNS."""
    header = packet[:2] + bytes([0x80 | packet[2] & 0x79, rcode & 0xF]) + b"\0\1\0\0\0\0\0\1"
    return header + section + opt_record(_ADVERTISED_UDP_SIZE, rcode >> 4)


def opt_record(size: int, high_rcode: int = 0, options: bytes = b"") -> bytes:
    return _OPT_RECORD.pack(0, OPT, size, high_rcode << 24, len(options)) + options
