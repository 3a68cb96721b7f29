"""Targets for DNS: queries to the agent, responses of its recursors, and responses to the DNS client."""

import socket
from contextlib import suppress
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import Self
from unittest import mock

import dns.edns
import dns.exception
import dns.message
import dns.rrset

from coordd.errors import ConfigError
from coordd.messages.command import ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.resolver import dns_query, hosts
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.question import MalformedQuery, read_question
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.fuzz.target import check_message, on_new_loop, words
from tests.support.dns_catalog import HandmadeCatalog, node, server

_LABELS = words("service node addr query connect dc1 dc _tcp _web web coord consul arpa ip6 in-addr a " + "x" * 63)
DNS_WORDS = [
    *(bytes([len(label)]) + label for label in _LABELS),
    *(kind.to_bytes(2) for kind in (1, 2, 5, 6, 12, 15, 16, 28, 33, 35, 41, 46, 47, 48, 65, 252, 255, 257)),
    *(b"\xc0\x0c", b"\xc0\x20", b"\xff\xff", b"\0\x08\0\4\0\0\0\0", b"\0\0\x29\x10\0\0\0\0\0\0\0"),
]
_HOST = "db.example.com."


@cache
def _catalog() -> HandmadeCatalog:
    catalog = HandmadeCatalog()
    catalog.server_list = (server("s1", "10.7.0.1"),)
    catalog.prepared = {"q": PreparedQuery("web")}
    host = node("h1", "10.0.0.1", {"k": "v" * 100})
    catalog.add(host, ServiceDefinition("web", "web", ("v1",), port=80), "passing")
    catalog.add(host, ServiceDefinition("alias", "alias", address="web.service.coord"), "passing")
    catalog.add(host, ServiceDefinition("db", "db", address=_HOST), "passing")
    for number in range(40):
        catalog.add(node(f"b{number}", f"fd00::{number:x}"), ServiceDefinition("big", "big", port=number), "passing")
    return catalog


# --- queries ----------------------------------------------------------------------------------------------------------


def query_seeds() -> list[bytes]:
    names = ("web.service", "v1.web.service.dc1", "_big._tcp.service", "h1.node", "0a000001.addr", "q.query")
    others = ("alias.service.consul", "coord", "1.0.0.10.in-addr.arpa", "0." * 32 + "ip6.arpa", "example.com")
    rng, seeds = Random(0), []
    for name in (*(f"{name}.coord" for name in names), *others):
        for kind in ("A", "AAAA", "SRV", "TXT", "ANY", "PTR", "NS", "SOA"):
            size = rng.choice([0, 1, 512, 513, 1232, 65_535])
            options = [dns.edns.ECSOption("10.0.0.0", rng.randrange(33))] if rng.random() < 0.2 else []
            edns = {"use_edns": 0, "payload": size, "options": options} if size else {}
            seeds.append(dns.message.make_query(name, kind, id=rng.randrange(1 << 16), **edns).to_wire())
    return seeds


def run_query(data: bytes) -> None:
    """A response, also from the packet cache, fits the client's size, and dnspython can parse it."""
    settings, transport = DnsSettings(), list(Transport)[int.from_bytes(data[:1]) % len(Transport)]
    resolver = Resolver(_catalog(), settings, Random(0))
    try:
        edns = read_question(data).edns
    except MalformedQuery:
        edns = None
    size = 65_535 if transport is Transport.TCP else max(512, edns.size if edns else 0)
    for _ in range(2):
        reply = resolver.reply(data, transport, "127.0.0.1")
        assert not resolver.counters.failed
        if reply is None:
            return
        assert isinstance(reply, bytes)
        assert reply[:2] == data[:2]
        assert len(reply) <= (min(size, settings.udp_max_bytes) if transport is Transport.UDP else size)
        if not (edns and edns.subnet[:2] == b"\0\0"):  # dnspython rejects family 0 (RFC 7871, 7.1.2)
            dns.message.from_wire(reply)


# --- responses --------------------------------------------------------------------------------------------------------


def response_seeds() -> list[bytes]:
    """Return responses without their id and their question, which the targets take from the query."""
    seeds = []
    for records in (
        ("CNAME a.example.com.", "A 10.0.0.1", "A 10.0.0.2", "AAAA fd00::1"),
        ("SRV 1 2 8310 s1.example.com.", "SRV 0 0 1 ."),
        ('TXT "a" "b"', "MX 1 a.example.com.", "NS a.", "PTR a.", "SOA a. b. 1 2 3 4 5", 'CAA 0 issue "a"'),
        ('NAPTR 1 1 "a" "b" "c" a.', "HTTPS 1 . alpn=h2 port=1", "NSEC a. A MX", "LOC 1 N 2 E 3m", "SSHFP 1 9 ab"),
    ):
        query = dns.message.make_query(_HOST, "A")
        response = dns.message.make_response(query)
        response.answer = [dns.rrset.from_text(_HOST, 30, "IN", *record.split(" ", 1)) for record in records]
        response.use_edns(0)
        packet = response.to_wire()
        seeds.append(packet[2:4] + packet[6:12] + packet[len(query.to_wire()) :])
    truncated, server_failure = b"\x83" + seeds[1][1:], b"\x81\2" + seeds[1][2:]
    return [*seeds, truncated, server_failure]


def _response(query: bytes, data: bytes) -> bytes:
    data = data.ljust(8, b"\0")
    return query[:2] + data[:2] + b"\0\1" + data[2:8] + read_question(query).section + data[8:]


@on_new_loop
async def run_recursor(data: bytes) -> None:
    """The agent's answer is valid, and has only addresses that dnspython also finds in the recursor's response."""
    responses = []

    async def forward(self: Recursors, packet: bytes, question: bytes, over_tcp: bool) -> bytes:
        responses.append(_response(packet, data))
        return responses[-1]

    resolver = Resolver(_catalog(), DnsSettings(recursors=("127.0.0.1",)), Random(0))
    with mock.patch.object(Recursors, "forward", forward):
        pending = resolver.reply(dns.message.make_query("db.service.coord", "A").to_wire(), Transport.TCP, "127.0.0.1")
        assert isinstance(pending, PendingQuery)
        addresses = _addresses(await resolver.complete(pending))
    assert not resolver.counters.failed
    with suppress(dns.exception.DNSException, ValueError):
        assert addresses <= _addresses(responses[0])


def _addresses(packet: bytes) -> set[bytes]:
    answer = dns.message.from_wire(packet, one_rr_per_rrset=True).answer
    if any(records.rdclass != 1 for records in answer):
        raise ValueError("a record is not of the class IN")
    return {record.to_wire() for records in answer if records.rdtype == 1 for record in records}


class _NameServer:
    """Replaces a socket. It returns one response, and then fails as if the port were closed."""

    def __init__(self, data: bytes) -> None:
        self._data, self._unread = data, b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    connect = settimeout = __exit__

    def send(self, query: bytes) -> None:
        self._unread = _response(query, self._data)

    def sendall(self, framed: bytes) -> None:
        self.send(framed[2:])
        self._unread = len(self._unread).to_bytes(2) + self._unread

    def recv(self, size: int) -> bytes:
        if not self._unread:
            raise ConnectionRefusedError
        data, self._unread = self._unread[:size], self._unread[size:]
        return data


def run_client(data: bytes) -> None:
    """The SRV records of a join address give hosts and ports, unless the response is a failure of the server."""
    sockets = SimpleNamespace(**vars(socket))
    sockets.socket = sockets.create_connection = lambda *_: _NameServer(data)
    with mock.patch.object(dns_query, "socket", sockets):
        answer = dns_query.query("127.0.0.1", 53, _HOST, "SRV", 60)
        try:
            targets = hosts._srv_targets(_HOST, [("127.0.0.1", 53)], ())
        except ConfigError as error:
            check_message(str(error), data)
            targets = []
    names = [record.data.split()[-1] for record in answer.answers if record.type == "SRV"]
    has_records = names not in ([], ["."])  # a lone "." means that there is no such service (RFC 2782)
    assert bool(targets) == (has_records and answer.status in ("NOERROR", "NXDOMAIN"))
    assert all(0 <= port < 1 << 16 for _, port in targets)
