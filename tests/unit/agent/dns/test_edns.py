"""A response has one OPT record if its query has one, and otherwise none (RFC 6891, 6.1.1 and 7)."""

from collections.abc import Callable

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import pytest

from coordd.messages.query import ServiceHealth
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import large
from tests.unit.agent.dns.sockets import HOST, answer, name_server

Message = dns.message.Message
with_and_without_edns = pytest.mark.parametrize("edns", [0, -1])


async def respond(resolver: Resolver, packet: bytes, transport: Transport = Transport.LOOPBACK) -> Message:
    """Return the response. dnspython rejects a message with two OPT records."""
    reply = resolver.reply(packet, transport, HOST)
    return dns.message.from_wire(await resolver.complete(reply) if isinstance(reply, PendingQuery) else reply)


@with_and_without_edns
@pytest.mark.parametrize("transport", Transport)
@pytest.mark.parametrize(
    ("name", "qtype", "rcode"),
    [
        ("big.service.coord", "A", "NOERROR"),
        ("big.service.coord", "SRV", "NOERROR"),
        ("big.service.coord", "MX", "NOERROR"),
        ("none.service.coord", "A", "NXDOMAIN"),
        ("9.9.9.10.in-addr.arpa", "PTR", "NXDOMAIN"),
        ("big.service.dc2.coord", "A", "SERVFAIL"),
        ("example.com", "A", "REFUSED"),
        ("coord", "AXFR", "NOTIMP"),
    ],
)
async def test_own_answer_echoes_edns(name: str, qtype: str, rcode: str, transport: Transport, edns: int) -> None:
    catalog = large(40)
    catalog.joined["dc2"] = None
    catalog.unknown.add(ServiceHealth("big"))
    resolver = Resolver(catalog, DnsSettings(max_wait_ms=10))
    for _ in range(4):  # the last ones come from the packet cache
        reply = await respond(resolver, dns.message.make_query(name, qtype, use_edns=edns).to_wire(), transport)
        assert (dns.rcode.to_text(reply.rcode()), reply.edns) == (rcode, edns)


@with_and_without_edns
@pytest.mark.parametrize(
    ("opcode", "questions", "records", "rcode"),
    [
        ("STATUS", 0, 0, "NOTIMP"),
        ("IQUERY", 1, 1, "NOTIMP"),
        ("QUERY", 0, 0, "FORMERR"),
        ("QUERY", 2, 0, "FORMERR"),
        ("QUERY", 1, 5, "FORMERR"),
    ],
)
async def test_rejection_echoes_edns(opcode: str, questions: int, records: int, rcode: str, edns: int) -> None:
    query = dns.message.make_query("big.service.coord", "A", use_edns=edns)
    query.set_opcode(dns.opcode.from_text(opcode))
    query.question *= questions
    for section in (query.answer, query.authority, query.additional):
        section += [dns.rrset.from_text(f"h{number}.coord.", 0, "IN", "A", "10.0.0.1") for number in range(records)]
    reply = await respond(Resolver(large(1), DnsSettings()), query.to_wire())
    assert (dns.rcode.to_text(reply.rcode()), reply.edns) == (rcode, edns)


@pytest.mark.parametrize("fault", ["repeated", "not at the root"])
async def test_invalid_opt_record_gets_a_format_error_with_edns(fault: str) -> None:
    packet = dns.message.make_query("big.service.coord", "A", use_edns=0).to_wire()
    start, opt = packet[:-11], packet[-11:]
    invalid = packet[:11] + b"\2" + packet[12:] + opt if fault == "repeated" else start + b"\1a" + opt
    reply = await respond(Resolver(large(1), DnsSettings()), invalid)
    assert (reply.rcode(), reply.edns) == (dns.rcode.FORMERR, 0)


def without_edns(query: Message, *, with_glue: bool = False) -> bytes:
    reply = dns.message.from_wire(answer(query))
    reply.use_edns(False)
    reply.additional += [dns.rrset.from_text("ns.example.com.", 0, "IN", "A", "192.0.2.53")] * with_glue
    return reply.to_wire()


def cut_in_a_record(query: Message) -> bytes:
    reply = without_edns(query)
    return reply[:2] + bytes([reply[2] | 2]) + reply[3:-2]


RECURSORS: dict[str, tuple[Callable[[Message], bytes], str, int]] = {
    "answers": (answer, "NOERROR", 1),
    "denies": (lambda query: answer(query, 0, dns.rcode.NXDOMAIN), "NXDOMAIN", 0),
    "refuses": (lambda query: answer(query, 0, dns.rcode.REFUSED), "SERVFAIL", 0),
    "sends many records": (lambda query: answer(query, 70), "NOERROR", 70),
    "sends too much": (lambda query: answer(query, 100), "NOERROR TC", 0),
    "ignores EDNS": (without_edns, "NOERROR", 1),
    "ignores EDNS and sends glue": (lambda query: without_edns(query, with_glue=True), "NOERROR", 1),
    "ignores EDNS and truncates": (cut_in_a_record, "NOERROR TC", 0),
}
"""What a recursor sends, and the outcome and the number of addresses that the client then gets."""


@pytest.mark.parametrize(("upstream", "outcome", "addresses"), RECURSORS.values(), ids=RECURSORS)
async def test_forwarded_response_has_edns(upstream: Callable[[Message], bytes], outcome: str, addresses: int) -> None:
    def reply_of_any_size(query: Message) -> list[bytes]:
        query.use_edns(0, payload=65_535)
        return [upstream(query)]

    async with name_server(reply_of_any_size) as recursor:
        resolver = Resolver(large(1), DnsSettings(recursors=(recursor.address,), recursor_timeout_ms=60_000))
        reply = await respond(resolver, dns.message.make_query("example.com", "A", payload=1232).to_wire())
    assert dns.rcode.to_text(reply.rcode()) + " TC" * bool(reply.flags & dns.flags.TC) == outcome
    assert (reply.edns, sum(map(len, reply.answer))) == (0, addresses)
