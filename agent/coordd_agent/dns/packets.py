"""Encodes an answer as a DNS message that fits the client's size limit.

`pack` omits the id, so that the message can be sent to several clients. If the answer is too large,
parts are dropped in this order:

1. the authority section
2. additional records that belong to no answer record
3. additional records other than the address of a target
4. answer records, from the end

Over UDP, TC is set if answer records are missing, unless any of them will do, as for a service's
addresses. TC is also set if a CNAME chain lacks its end, or an SRV record its target's address.
Sizes are those of the message as it is sent.

Encoding takes linear time in the size of the answer.
"""

import enum
from collections.abc import Callable, Iterable
from struct import Struct
from typing import NamedTuple

import msgspec

from coordd_agent.dns.question import Question, has_opt, opt_record
from coordd_agent.dns.records import (
    AAAA,
    CLIENT_SUBNET,
    CNAME,
    NOERROR,
    NOTIFY,
    OPTION_FIELDS,
    RECORD_FIELDS,
    SRV,
    A,
    Name,
    ResourceRecord,
)
from coordd_agent.dns.views import Instance
from coordd_agent.settings import DnsSettings

_MIN_UDP, _MAX_UDP, _UDP_HEADER = 512, 65_467, 8
_MAX_TCP = 65_523
MAX_TCP_ANSWERS, MAX_TCP_SRV_ANSWERS = 4_096, 1_024
_MAX_POINTER = 0x3FFF

_COUNTS = Struct("!HHHH")
_POINTER = Struct("!H")


class Transport(enum.Enum):
    TCP = "tcp"
    UDP = "udp"
    LOOPBACK = "loopback"
    """UDP over loopback, where large datagrams are not lost."""


class Record(msgspec.Struct, eq=False):
    """An answer record, and the additional records that are dropped together with it."""

    rr: ResourceRecord
    additional: tuple[ResourceRecord, ...] = ()
    instance: Instance | None = None


class Pool(NamedTuple):
    """All records that may follow an answer's CNAMEs, in the answer's order."""

    records: list[Record]
    """Instances with the same address repeat one object."""
    tiers: list[int]
    """The length of each run of equally near instances."""


class DnsAnswer(msgspec.Struct):
    rcode: int = NOERROR
    authoritative: bool = True
    forwardable: bool = False
    """Whether a recursor may know the name: it is outside our domains, or the reverse name of an unknown
    address. With SERVFAIL, the catalog could not be asked about that address."""
    records: list[Record] = []
    authority: list[ResourceRecord] = []
    additional: list[ResourceRecord] = []
    subset_ok: bool = False
    """Whether the client needs only one of the records, so that a subset is a complete answer."""
    shuffled: bool = False
    """Whether the records are in random order, so that the next answer may differ."""
    rotates: bool = True
    """Whether the other orders of a shuffled answer are rotations of one pool."""
    pool: Pool | None = None
    """The records that are shuffled, if the caller has asked for them."""
    choices: int = 1
    """The number of host names or name servers from which the turn has chosen."""
    trimmed: bool = False
    """Whether records were already left out to make the answer fit."""
    local_subnet: bool = False
    """Whether the answer is valid only for the client's own network."""


class _Message:
    """A message being encoded, with name compression."""

    def __init__(self, question: Question, compress: bool) -> None:
        self.data = bytearray(12)
        self._compress = compress
        self._pointers: dict[Name, bytes] = {}
        self._name(question.owner)
        self.data += question.section[-4:]

    def add(self, records: Iterable[ResourceRecord]) -> None:
        data, pointers, fields = self.data, self._pointers, RECORD_FIELDS.pack
        for owner, kind, ttl, fixed, target in records:
            if pointer := pointers.get(owner):
                data += pointer
            else:
                self._name(owner)
            data += fields(kind, 1, ttl, len(fixed) + len(target))
            data += fixed
            if kind == SRV:  # RFC 2782 forbids compression here
                self._remember(target)
                data += target
            elif target:
                start = len(data) - len(fixed)
                self._name(target)
                _POINTER.pack_into(data, start - 2, len(data) - start)

    def _name(self, name: Name) -> None:
        known = self._remember(name)
        self.data += name[:known] + self._pointers.get(name[known:], name[known:])

    def _remember(self, name: Name) -> int:
        """Record the new suffixes of a name that is appended next. Return where its longest known suffix starts."""
        pointers, start, position = self._pointers, len(self.data), 0
        while self._compress and (length := name[position]) and (suffix := name[position:]) not in pointers:
            if start + position <= _MAX_POINTER:
                pointers[suffix] = _POINTER.pack(0xC000 | start + position)
            position += 1 + length
        return position


def pack(question: Question, answer: DnsAnswer, settings: DnsSettings, transport: Transport) -> bytes:
    opt = _opt(question, answer)
    records, aliases = answer.records, count_aliases(answer.records)
    srv = bool(records) and records[0].rr.type == SRV
    if transport is Transport.TCP:
        records = records[: MAX_TCP_SRV_ANSWERS if srv else MAX_TCP_ANSWERS]
        max_bytes = _MAX_TCP - len(opt)
    else:
        size = udp_size(question, settings, transport)
        # Consul leaves room for the UDP header. Answers that would need TCP otherwise get those bytes too.
        max_bytes = size - max(0 if aliases or srv else _UDP_HEADER, len(opt))
        if size == _MIN_UDP and answer.subset_ok and len(records) > settings.udp_answer_limit:
            records = records[: max(settings.udp_answer_limit, aliases + 1)]

    def new_message() -> _Message:
        return _Message(question, settings.compression)

    body, kept, lost_glue = _fit(new_message, answer, records, max_bytes, bool(opt))
    unusable = lost_glue or kept < min(aliases + 1, len(records))
    if unusable and aliases and (addresses := _without_aliases(records, aliases)):
        # Clients that can't retry over TCP, such as musl before 1.2.4, use a truncated response.
        body, _, _ = _fit(new_message, answer, addresses, max_bytes, bool(opt))
    omitted = answer.trimmed or kept < len(answer.records)
    truncated = unusable or (omitted and (settings.enable_truncate or not answer.subset_ok))
    flags = _flags(question, answer, truncated and transport is not Transport.TCP, bool(settings.recursors))
    return flags + body + opt


def relay(question: Question, reply: bytes, settings: DnsSettings, transport: Transport) -> bytes:
    """Return a recursor's response within the client's size limit, and with an OPT record if the query has one."""
    opt, is_truncated = _opt(question, DnsAnswer()), reply[2] & 2
    found = has_opt(reply) if opt else True
    if found is False and not is_truncated:
        reply = reply[:10] + ((int.from_bytes(reply[10:12]) + 1) & 0xFFFF).to_bytes(2) + reply[12:] + opt
    max_bytes = 0xFFFF if transport is Transport.TCP else udp_size(question, settings, transport)
    # A truncated response may end inside a record, so nothing can be appended to it.
    if len(reply) > max_bytes or (is_truncated and not found):
        return reply[:2] + bytes([reply[2] | 2, reply[3]]) + _COUNTS.pack(1, 0, 0, bool(opt)) + question.section + opt
    return reply


def count_aliases(records: list[Record]) -> int:
    """Return the length of the CNAME chain with which the records begin."""
    count = 0
    while count < len(records) and records[count].rr.type == CNAME:
        count += 1
    return count


def _without_aliases(records: list[Record], aliases: int) -> list[Record]:
    """Return the addresses at the end of a CNAME chain as records of its first name, with its lowest TTL."""
    owner, ttl = records[0].rr.owner, min(record.rr.ttl for record in records)
    addresses = (record.rr for record in records[aliases:] if record.rr.type in (A, AAAA))
    return [Record(rr._replace(owner=owner, ttl=ttl)) for rr in addresses]


def encode_each(
    question: Question, before: list[Record], records: list[Record], compress: bool
) -> tuple[int, list[bytes]]:
    """Return the offset in the result of `pack` at which the records `before` end, and each of `records`
    as it is encoded after them."""
    message = _Message(question, compress)
    message.add(record.rr for record in before)
    start, encoded = len(message.data), []
    for record in records:
        message.add((record.rr,))
        encoded.append(bytes(message.data[start:]))
        del message.data[start:]
    return start - 2, encoded  # `pack` omits the id


def udp_size(question: Question, settings: DnsSettings, transport: Transport) -> int:
    size = min(max(_MIN_UDP, question.edns.size if question.edns else _MIN_UDP), _MAX_UDP)
    return size if transport is Transport.LOOPBACK else min(size, settings.udp_max_bytes)


def _fit(
    new_message: Callable[[], _Message], answer: DnsAnswer, records: list[Record], max_bytes: int, with_opt: bool
) -> tuple[bytes, int, bool]:
    """Encode as much of the answer as fits.

    Return the message without id and flags, its number of answer records, and whether one of them
    has lost its target's address.
    """

    def write(records: list[Record], authority: list[ResourceRecord], rest: list[ResourceRecord]) -> tuple[bytes, int]:
        extra = [rr for record in records for rr in record.additional] + rest
        message = new_message()
        message.add([record.rr for record in records] + authority + extra)
        counts = _COUNTS.pack(1, len(records), len(authority), len(extra) + with_opt)
        return counts + message.data[12:], len(message.data)

    body, size = write(records, answer.authority, answer.additional)
    if size > max_bytes and answer.authority:
        body, size = write(records, [], answer.additional)
    if size > max_bytes and answer.additional:
        body, size = write(records, [], [])
    if size > max_bytes and records:
        if any(record.additional for record in records):
            records = keep_only_glue(records)
        records = records[: _count_fitting(new_message(), records, max_bytes)]
        body, size = write(records, [], [])
    while size > max_bytes and len(records) > 1:
        # Compression pointers reach only the first 16 KiB. After that, names may take more space
        # than was measured.
        records = records[: min(len(records) - 1, len(records) * max_bytes // size)]
        body, size = write(records, [], [])
    lost_glue = size > max_bytes and bool(records)
    if lost_glue:
        records = [Record(records[0].rr)]
        body, size = write(records, [], [])
    if size > max_bytes:
        records = []
        body, size = write(records, [], [])
    return body, len(records), lost_glue


def keep_only_glue(records: list[Record]) -> list[Record]:
    """Reduce the additional section to one address per target, as Consul does when it trims an answer."""
    kept, seen = [], set()
    for record in records:
        target, addresses = record.rr.target.lower(), []
        for rr in record.additional:
            if rr.owner.lower() == target and target not in seen:
                seen.add(target)
                addresses.append(rr)
                target = rr.target.lower()
        kept.append(Record(record.rr, tuple(addresses), record.instance))
    return kept


def _count_fitting(message: _Message, records: list[Record], max_bytes: int) -> int:
    """Return how many records fit, at least 1.

    The records are appended to `message` to measure them. Their size does not depend on their section.
    """
    for index, record in enumerate(records):
        message.add((record.rr, *record.additional))
        if len(message.data) > max_bytes:
            return max(1, index)
    return len(records)


def _flags(question: Question, answer: DnsAnswer, truncated: bool, recursion: bool) -> bytes:
    # Copy the client's flags RD and CD. As in Consul, RD is not copied from a NOTIFY.
    echoed_flags = question.flags & (0x0010 if question.opcode == NOTIFY else 0x0110)
    server_flags = 0x8000 | answer.authoritative << 10 | truncated << 9 | recursion << 7
    return (server_flags | question.opcode << 11 | echoed_flags | answer.rcode).to_bytes(2, "big")


def _opt(question: Question, answer: DnsAnswer) -> bytes:
    edns = question.edns
    if edns is None:
        return b""
    option = b""
    if edns.subnet:
        scope = edns.subnet[2] if answer.local_subnet and answer.rcode == NOERROR else 0
        value = edns.subnet[:3] + bytes((scope,)) + edns.subnet[4:]
        option = OPTION_FIELDS.pack(CLIENT_SUBNET, len(value)) + value
    return opt_record(edns.size, options=option)
