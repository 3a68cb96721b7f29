"""Helpers that repeat a query, and count whose turn it was."""

import random
from collections import Counter
from collections.abc import Hashable, Iterable

import dns.flags
import dns.message

from coordd.messages.command import ServiceDefinition
from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.unit.agent.dns.sockets import HOST

UDP, TCP = Transport.LOOPBACK, Transport.TCP
WARM_UP = 2
"""Queries after which an answer rotates."""


def packet(name: str, qtype: str = "A", size: int = 0) -> bytes:
    return dns.message.make_query(name, qtype, use_edns=0 if size else -1, payload=size).to_wire()


def answers(reply: bytes, count: int = 65_535) -> list[bytes]:
    """Return the data of the first answer records. dnspython is too slow for thousands of responses."""
    offset, result = reply.index(0, 12) + 5, []
    for _ in range(min(count, int.from_bytes(reply[6:8]))):
        assert reply[offset] >= 0xC0
        start = offset + 12
        offset = start + int.from_bytes(reply[start - 2 : start])
        result.append(reply[start:offset])
    return result


def new_resolver(catalog: HandmadeCatalog, settings: DnsSettings | None = None, here: Location = UNKNOWN) -> Resolver:
    return Resolver(catalog, settings or DnsSettings(), random.Random(1), here)


def replies(resolver: Resolver, query: bytes, count: int, transport: Transport = UDP) -> list[bytes]:
    return [resolver.reply(query, transport, HOST) for _ in range(WARM_UP + count)][WARM_UP:]


def shares(items: Iterable[Hashable]) -> list[int]:
    return sorted(Counter(items).values())


def with_addresses(*addresses: str) -> HandmadeCatalog:
    catalog = HandmadeCatalog()
    for number, address in enumerate(addresses):
        service = ServiceDefinition(f"web{number}", "web", address=address, port=number)
        catalog.add(node(f"h{number}", f"10.0.0.{number}"), service, "passing")
    return catalog
