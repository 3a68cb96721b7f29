"""Services that are registered by host name, while the first recursor is silent."""

import random

import dns.message
import pytest

from coordd.messages.command import ServiceDefinition
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.catalog import HandmadeCatalog, node
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.sockets import answer, name_server


@pytest.mark.parametrize(("instances", "max_wait_ms"), [(1, 10), (50, 10), (50, 30_000)])
async def test_address_comes_from_the_second_recursor(instances: int, max_wait_ms: int) -> None:
    catalog = HandmadeCatalog()
    for number in range(instances):
        catalog.add(node("h1", "10.0.0.1"), ServiceDefinition(f"db{number}", "db", address=f"w{number}.db.example"))
    async with name_server(lambda query: []) as silent, name_server(lambda query: [answer(query)]) as working:
        # The repetitions allow for a machine so busy that the second recursor times out.
        recursors = (silent.address, *[working.address] * 100)
        settings = DnsSettings(recursors=recursors, recursor_timeout_ms=100, max_wait_ms=max_wait_ms)
        resolver = Resolver(catalog, settings, random.Random(1))
        packet = dns.message.make_query("db.service.consul", "A").to_wire()
        waiting = resolver.reply(packet, Transport.LOOPBACK, "127.0.0.1")
        assert isinstance(waiting, PendingQuery)
        reply = dns.message.from_wire(await resolver.complete(waiting))
    assert [record.split()[3] for record in strings(reply.answer)] == ["CNAME", "A"]
    assert len(silent.queries) == 1
