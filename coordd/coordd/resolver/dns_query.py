"""Sends one query to one DNS server over UDP, and retries over TCP if the response is truncated.

Datagrams can be spoofed, so a response must come from the queried server and match the query's id
and, unless it is an error, its question.

Raises: TimedOutError if there is no response, TransportError if the server is unreachable or the
response is malformed.
"""

import secrets
import socket
import time
from dataclasses import dataclass

import dnslib

from coordd.errors import InvalidError, TimedOutError, TransportError

CONCLUSIVE = ("NOERROR", "NXDOMAIN")
"""The statuses that describe the name. Any other is a failure of the server."""
_RETRY_S = 1.0
_EDNS_BYTES = 1232
_MAX_LABELS = 127
_MAX_READS = 200_000
"""Reads of fields and labels for one response. 64 KiB of ordinary records need less than half, but chains of
compression pointers can need millions."""


@dataclass(frozen=True)
class DnsRecord:
    """One resource record. `data` is its content as text."""

    name: str
    type: str
    ttl: int
    data: str


@dataclass(frozen=True)
class DnsAnswer:
    """`status` is NOERROR, NXDOMAIN, … NOERROR without answers: there is no record of this type."""

    status: str
    answers: tuple[DnsRecord, ...]
    authority: tuple[DnsRecord, ...]
    additional: tuple[DnsRecord, ...]
    tcp: bool


def record_types() -> list[str]:
    return sorted(name for name in dnslib.QTYPE.reverse if name.isalnum())


def query(host: str, port: int, name: str, record_type: str, timeout: float) -> DnsAnswer:
    """Query the server at the IP address `host` for records of `name`."""
    if record_type not in dnslib.QTYPE.reverse:
        raise InvalidError(f"invalid DNS record type {record_type!r}; try A, AAAA, SRV, TXT, PTR or ANY")
    question = _question(name, record_type)
    deadline = time.monotonic() + timeout
    try:
        record, tcp = _over_udp(host, port, question, deadline), False
        if record.header.rcode == dnslib.RCODE.FORMERR:  # the server may lack EDNS (RFC 6891)
            question.ar.clear()
            record = _over_udp(host, port, question, deadline)
    except OSError as error:  # such as a missing route, or a firewall
        raise TransportError(f"can't reach the DNS server {host}:{port}: {error.strerror}") from error
    if record.header.tc:
        record, tcp = _over_tcp(host, port, question, deadline), True
    try:
        return DnsAnswer(
            dnslib.RCODE.get(record.header.rcode),
            tuple(map(_record, record.rr)),
            tuple(map(_record, record.auth)),
            tuple(_record(extra) for extra in record.ar if extra.rtype != dnslib.QTYPE.OPT),
            tcp,
        )
    except Exception as error:  # dnslib decodes some data only when they are printed; see `_parse`
        raise TransportError(f"invalid DNS response from {host}:{port}: {error}") from error


def question(name: str, record_type: str) -> bytes:
    """Return the packet that `query` sends."""
    return bytes(_question(name, record_type).pack())


def _question(name: str, record_type: str) -> dnslib.DNSRecord:
    try:
        question = dnslib.DNSRecord.question(name, record_type)
        question.header.id = secrets.randbits(16)
        question.add_ar(dnslib.EDNS0(udp_len=_EDNS_BYTES))
        question.pack()
    except UnicodeError as error:
        raise InvalidError(f"invalid DNS name {name!r}: each label must have 1 to 63 characters") from error
    except (dnslib.DNSError, ValueError) as error:
        raise InvalidError(f"can't query {name!r}: {error}") from error
    return question


def _over_udp(host: str, port: int, question: dnslib.DNSRecord, deadline: float) -> dnslib.DNSRecord:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as channel:
        # On a connected socket, the kernel drops datagrams from other hosts and reports a closed
        # port.
        channel.connect((host, port))
        packet = question.pack()
        while (left := deadline - time.monotonic()) > 0:
            try:
                channel.send(packet)
                return _receive_matching(channel, question, time.monotonic() + min(left, _RETRY_S))
            except TimeoutError:
                continue
            except ConnectionRefusedError as error:
                raise TransportError(f"no DNS server is listening on {host}:{port}; is the agent running?") from error
    raise TimedOutError(f"no DNS answer from {host}:{port}")


def _receive_matching(channel: socket.socket, question: dnslib.DNSRecord, deadline: float) -> dnslib.DNSRecord:
    """Return the first datagram that answers `question`. Raises: TimeoutError."""
    while (left := deadline - time.monotonic()) > 0:
        channel.settimeout(left)
        packet = channel.recv(65_535)
        try:
            record = _parse(packet)
        except ValueError:
            continue
        if _answers(record, question):
            return record
    raise TimeoutError


def _over_tcp(host: str, port: int, question: dnslib.DNSRecord, deadline: float) -> dnslib.DNSRecord:
    try:
        with socket.create_connection((host, port), max(0.05, deadline - time.monotonic())) as channel:
            packet = question.pack()
            channel.sendall(len(packet).to_bytes(2, "big") + packet)
            size = int.from_bytes(_receive_exactly(channel, 2, deadline), "big")
            record = _parse(_receive_exactly(channel, size, deadline))
    except TimeoutError as error:
        raise TimedOutError(f"no DNS answer from {host}:{port} over TCP") from error
    except (OSError, ValueError) as error:
        raise TransportError(f"invalid DNS response from {host}:{port} over TCP: {error}") from error
    if not _answers(record, question):
        raise TransportError(f"{host}:{port} answered a different DNS question over TCP")
    return record


def _receive_exactly(channel: socket.socket, size: int, deadline: float) -> bytes:
    data = b""
    while len(data) < size:
        channel.settimeout(max(0.001, deadline - time.monotonic()))
        part = channel.recv(size - len(data))
        if not part:
            raise OSError("connection closed unexpectedly")
        data += part
    return data


class _BoundedBuffer(dnslib.DNSBuffer):  # type: ignore[misc]
    reads = 0

    def get(self, length: int) -> bytes:
        self.reads += 1
        if self.reads > _MAX_READS:
            raise ValueError("too many compression pointers")
        return bytes(super().get(length))

    def decode_name(self, last: int = -1) -> dnslib.DNSLabel:
        name = super().decode_name(last)
        if len(name.label) > _MAX_LABELS:
            raise ValueError("a name has too many labels")
        return name


def _parse(packet: bytes) -> dnslib.DNSRecord:
    """Parse a response like `DNSRecord.parse`, with bounded work. Raises: ValueError."""
    buffer = _BoundedBuffer(packet)
    try:
        header = dnslib.DNSHeader.parse(buffer)
        questions = [dnslib.DNSQuestion.parse(buffer) for _ in range(header.q)]
        rr, auth, ar = ([dnslib.RR.parse(buffer) for _ in range(count)] for count in (header.a, header.auth, header.ar))
        return dnslib.DNSRecord(header, questions, rr, auth=auth, ar=ar)
    except Exception as error:  # each record type of dnslib has its own errors, and a pointer loop is a RecursionError
        raise ValueError(str(error)) from error


def _answers(record: dnslib.DNSRecord, question: dnslib.DNSRecord) -> bool:
    if not record.header.qr or record.header.id != question.header.id:
        return False
    if not record.questions:  # Unbound's refusal does not repeat the question
        return dnslib.RCODE.get(record.header.rcode) not in CONCLUSIVE and not record.rr
    return bool(
        len(record.questions) == 1
        and str(record.q.qname).lower() == str(question.q.qname).lower()
        and record.q.qtype == question.q.qtype
    )


def _record(record: dnslib.RR) -> DnsRecord:
    return DnsRecord(str(record.rname), dnslib.QTYPE.get(record.rtype), record.ttl, str(record.rdata))
