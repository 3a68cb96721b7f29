"""A DNS client that calls the agent's resolver directly, without a socket."""

import random

import dns.edns
import dns.message
import dns.rdatatype
import dns.rrset

from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog

__all__ = ["DnsClient", "strings"]


class DnsClient:
    def __init__(
        self, catalog: HandmadeCatalog, settings: DnsSettings | None = None, seed: int = 1, here: Location = UNKNOWN
    ) -> None:
        self.resolver = Resolver(catalog, settings or DnsSettings(), random.Random(seed), here)

    def query(
        self,
        name: str,
        qtype: str = "A",
        *,
        tcp: bool = False,
        far: bool = False,
        size: int = 0,
        options: tuple[dns.edns.Option, ...] = (),
    ) -> dns.message.Message:
        """Send a query. `size` is the EDNS payload size, or 0 for no EDNS. With `far`, the query comes from another host."""
        query = dns.message.make_query(name, qtype, use_edns=0 if size else -1, payload=size, options=list(options))
        transport = Transport.TCP if tcp else Transport.UDP if far else Transport.LOOPBACK
        reply = self.resolver.reply(query.to_wire(), transport, "192.0.2.1" if far else "127.0.0.1")
        assert not isinstance(reply, PendingQuery), f"no view for {reply.missing}"
        answer = dns.message.from_wire(reply)
        assert answer.id == query.id
        # The response repeats the question byte for byte, including its case.
        assert reply[12 : 12 + len(query.question[0].name.to_wire() or b"")] == query.question[0].name.to_wire()
        return answer

    def wire(self, packet: bytes) -> bytes | None:
        reply = self.resolver.reply(packet, Transport.LOOPBACK, "127.0.0.1")
        assert not isinstance(reply, PendingQuery)
        return reply


def strings(section: list[dns.rrset.RRset]) -> list[str]:
    """Return the records as sorted lines of the form `owner ttl class type data`."""
    return sorted(line for rrset in section for line in rrset.to_text().splitlines())
