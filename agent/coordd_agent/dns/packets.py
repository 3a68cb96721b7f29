"""Encodes an answer as a DNS message that fits the client's size limit.

`pack` omits the id, so that the message can be sent to several clients. If the answer is too large,
parts are dropped in this order:

1. the authority section
2. additional records that belong to no answer record
3. additional records other than the address of a target
4. answer records, from the end

Encoding takes linear time in the size of the answer.
"""

import enum
from collections.abc import Callable, Iterable
from struct import Struct

import msgspec

from coordd_agent.dns.question import Question, opt_record
from coordd_agent.dns.records import (
    CLIENT_SUBNET,
    CNAME,
    NOERROR,
    NOTIFY,
    OPTION_FIELDS,
    RECORD_FIELDS,
    REFUSED,
    SRV,
    Name,
    ResourceRecord,
)
from coordd_agent.dns.views import Instance
from coordd_agent.settings import DnsSettings

_MIN_UDP, _MAX_UDP, _UDP_HEADER = 512, 65_467, 8
_MAX_TCP = 65_523
_SMALL_EXCESS_BYTES = 100 + _UDP_HEADER
"""If an answer exceeds the limit by at most this many bytes, Consul first drops one record."""
MAX_TCP_ANSWERS, MAX_TCP_SRV_ANSWERS = 4_096, 1_024
_MAX_POINTER = 0x3FFF

_COUNTS = Struct("!HHHH")
_POINTER = Struct("!H")


class Transport(enum.Enum):
    TCP = "tcp"
    UDP = "udp"
    LOOPBACK = "loopback"
    """UDP over loopback, where large datagrams are not lost."""


class Record(msgspec.Struct):
    """An answer record, and the additional records that are dropped together with it."""

    rr: ResourceRecord
    additional: tuple[ResourceRecord, ...] = ()
    instance: Instance | None = None


class DnsAnswer(msgspec.Struct):
    rcode: int = NOERROR
    authoritative: bool = True
    forwardable: bool = False
    """Whether a recursor may know the name: it is outside our domains, or the reverse name of an unknown address."""
    records: list[Record] = []
    authority: list[ResourceRecord] = []
    additional: list[ResourceRecord] = []
    subset_ok: bool = False
    """Whether the client needs only one of the records, so that a subset is a complete answer."""
    shuffled: bool = False
    """Whether the records are in random order, so that the next answer may differ."""
    local_subnet: bool = False
    """Whether the answer is valid only for the client's own network."""


class _Message:
    """A message being encoded, with name compression."""

    def __init__(self, question: Question, compress: bool) -> None:
        self.data = bytearray(12)
        self._compress = compress
        self._offsets: dict[Name, int] = {}
        self._name(question.owner)
        self.data += question.section[-4:]

    def add(self, records: Iterable[ResourceRecord]) -> None:
        data = self.data
        for owner, kind, ttl, fixed, target in records:
            self._name(owner)
            start = len(data)
            data += RECORD_FIELDS.pack(kind, 1, ttl, len(fixed))
            data += fixed
            if target:
                self._name(target, uncompressed=kind == SRV)  # RFC 2782 forbids compression here
                _POINTER.pack_into(data, start + 8, len(data) - start - 10)

    def _name(self, name: Name, *, uncompressed: bool = False) -> None:
        data, offsets = self.data, self._offsets
        position = 0
        while length := name[position]:
            suffix = name[position:]
            pointer = offsets.get(suffix)
            if pointer is None:
                if len(data) <= _MAX_POINTER:
                    offsets[suffix] = len(data)
            elif self._compress and not uncompressed:
                data += _POINTER.pack(0xC000 | pointer)
                return
            data += name[position : position + 1 + length]
            position += 1 + length
        data.append(0)


def pack(question: Question, answer: DnsAnswer, settings: DnsSettings, transport: Transport) -> bytes:
    opt = _opt(question, answer) if question.edns is not None and answer.rcode != REFUSED else b""
    records, uncompressed = answer.records, False
    if transport is Transport.TCP:
        srv = bool(records) and records[0].rr.type == SRV
        records = records[: MAX_TCP_SRV_ANSWERS if srv else MAX_TCP_ANSWERS]
        max_bytes = _MAX_TCP - len(opt)
    else:
        size = udp_size(question, settings, transport)
        max_bytes = size - max(_UDP_HEADER, len(opt))
        if size == _MIN_UDP and answer.subset_ok and len(records) > settings.udp_answer_limit:
            # As in Consul, an answer that is trimmed anyway must still fit if another server
            # forwards it uncompressed.
            uncompressed = True
            first_address = next((count for count, record in enumerate(records, 1) if record.rr.type != CNAME), 0)
            records = _keep_only_glue(records[: max(settings.udp_answer_limit, first_address)])
    body, kept = _fit(
        lambda: _Message(question, settings.compression), answer, records, max_bytes, uncompressed, bool(opt)
    )
    omitted = kept < len(answer.records) and transport is not Transport.TCP
    truncated = omitted and (settings.enable_truncate or not answer.subset_ok or not kept)
    return _flags(question, answer, truncated, bool(settings.recursors)) + body + opt


def udp_size(question: Question, settings: DnsSettings, transport: Transport) -> int:
    size = min(max(_MIN_UDP, question.edns.size if question.edns else _MIN_UDP), _MAX_UDP)
    return size if transport is Transport.LOOPBACK else min(size, settings.udp_max_bytes)


def _fit(
    new_message: Callable[[], _Message],
    answer: DnsAnswer,
    records: list[Record],
    max_bytes: int,
    uncompressed: bool,
    with_opt: bool,
) -> tuple[bytes, int]:
    """Encode as much of the answer as fits. Return the message without id and flags, and its number of answer records.

    With `uncompressed`, the size is measured without name compression.
    """

    def write(records: list[Record], authority: list[ResourceRecord], rest: list[ResourceRecord]) -> tuple[bytes, int]:
        extra = [rr for record in records for rr in record.additional] + rest
        message = new_message()
        base_size = len(message.data)
        message.add(record.rr for record in records)
        message.add(authority)
        message.add(extra)
        counts = _COUNTS.pack(1, len(records), len(authority), len(extra) + with_opt)
        size = len(message.data)
        if uncompressed:
            size = base_size + sum(map(_uncompressed_size, [*(r.rr for r in records), *authority, *extra]))
        return counts + message.data[12:], size

    body, size = write(records, answer.authority, answer.additional)
    if size > max_bytes:
        body, size = write(records, [], answer.additional)
    if size > max_bytes and answer.additional:
        body, size = write(records, [], [])
    if size > max_bytes and records:
        if any(record.additional for record in records):
            records = _keep_only_glue(
                records[:-1] if size - max_bytes <= _SMALL_EXCESS_BYTES and len(records) > 1 else records
            )
        records = records[: _count_fitting(new_message(), records, max_bytes, uncompressed)]
        body, size = write(records, [], [])
    while size > max_bytes and len(records) > 1:
        # Compression pointers reach only the first 16 KiB. After that, names may take more space
        # than was measured.
        records = records[: min(len(records) - 1, len(records) * max_bytes // size)]
        body, size = write(records, [], [])
    if size > max_bytes and records:
        records = [Record(records[0].rr)]
        body, size = write(records, [], [])
    if size > max_bytes:
        records = []
        body, size = write(records, [], [])
    return body, len(records)


def _keep_only_glue(records: list[Record]) -> list[Record]:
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


def _count_fitting(message: _Message, records: list[Record], max_bytes: int, uncompressed: bool) -> int:
    """Return how many records fit, at least 1.

    The records are appended to `message` to measure them. Their size does not depend on their section.
    """
    size = len(message.data)
    for index, record in enumerate(records):
        group = (record.rr, *record.additional)
        if uncompressed:
            size += sum(map(_uncompressed_size, group))
        else:
            message.add(group)
            size = len(message.data)
        if size > max_bytes:
            return max(1, index)
    return len(records)


def _uncompressed_size(rr: ResourceRecord) -> int:
    return len(rr.owner) + RECORD_FIELDS.size + len(rr.data) + len(rr.target)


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
