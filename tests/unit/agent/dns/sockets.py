"""The agent's DNS server and a fake upstream name server, on loopback sockets."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind_pair
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

HOST = "127.0.0.1"


@contextlib.asynccontextmanager
async def serving(catalog: HandmadeCatalog, settings: DnsSettings) -> AsyncIterator[tuple[DnsServer, int]]:
    async with asyncio.TaskGroup() as group:
        sockets = bind_pair(HOST, *own_ports(1), "test")
        resolver = Resolver(catalog, settings)
        catalog.on_expiry = resolver.clear_packet_cache
        async with DnsServer(resolver, sockets, group.create_task) as server:
            yield server, int(server.address.rpartition(":")[2])


def question(name: str = "big.service.coord", qtype: str = "A") -> dns.message.Message:
    return dns.message.make_query(name, qtype)


async def udp(port: int, query: dns.message.Message) -> dns.message.Message:
    return await dns.asyncquery.udp(query, HOST, port=port, timeout=TIMEOUT_S)


Reply = Callable[[dns.message.Message], list[bytes]]


def answer(query: dns.message.Message, count: int = 1, rcode: int = 0) -> bytes:
    reply = dns.message.make_response(query)
    reply.set_rcode(dns.rcode.Rcode(rcode))
    addresses = [f"192.0.2.{number + 1}" for number in range(count)]
    if addresses:
        reply.answer.append(dns.rrset.from_text(query.question[0].name, 300, "IN", "A", *addresses))
    return reply.to_wire()


Zone = dict[str, list[str]]
"""The addresses of each name, or its one CNAME target."""


def zone_response(zone: Zone, query: dns.message.Message, over_tcp: bool) -> bytes:
    """Respond as a recursor that follows CNAMEs once, and sets TC beyond 512 bytes."""
    reply, (asked,) = dns.message.make_response(query), query.question
    name, seen = str(asked.name), set()
    while name in zone and name not in seen and zone[name][0].endswith("."):
        seen.add(name)
        reply.answer.append(dns.rrset.from_text(name, 60, "IN", "CNAME", name := zone[name][0]))
    is_ipv6 = asked.rdtype == dns.rdatatype.AAAA
    if addresses := [data for data in zone.get(name, ()) if not data.endswith(".") and (":" in data) == is_ipv6]:
        reply.answer.append(dns.rrset.from_text(name, 60, "IN", asked.rdtype, *addresses))
    if not over_tcp and len(reply.to_wire(max_size=65_535)) > 512:
        reply.answer.clear()
        reply.flags |= dns.flags.TC
    return reply.to_wire(max_size=65_535)


class NameServer(asyncio.DatagramProtocol):
    """Responds with the packets that `reply` returns. `queries` holds each query and its source port."""

    def __init__(self, reply: Reply) -> None:
        self.queries: list[tuple[dns.message.Message, int]] = []
        self.address = ""
        self._reply = reply

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.address = "{}:{}".format(*transport.get_extra_info("sockname"))

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        self.queries.append((query, addr[1]))
        for reply in self._reply(query):
            self._transport.sendto(reply, addr)


@contextlib.asynccontextmanager
async def name_server(reply: Reply) -> AsyncIterator[NameServer]:
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(lambda: NameServer(reply), local_addr=(HOST, 0))
    try:
        yield server
    finally:
        transport.close()
