"""Questions about other domains, passed on to name servers that the test plays on loopback."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import ServiceHealth
from coordd_agent.dns import recursors as recursors_module
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.dns.views import HostLookup
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.asking import strings
from tests.unit.agent.dns.catalog import HandmadeCatalog, node
from tests.unit.agent.dns.sockets import HOST, NameServer, Reply, answer, name_server, question, serving, udp


@contextlib.asynccontextmanager
async def passing_on(
    *replies: Reply, catalog: HandmadeCatalog | None = None, timeout_ms: int = 60_000, networks: str = "127.0.0.0/8"
) -> AsyncIterator[tuple[int, list[NameServer]]]:
    """An agent's DNS port, and the name servers that it passes questions on to."""
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(name_server(reply)) for reply in replies]
        settings = DnsSettings(
            recursors=tuple(one.address for one in servers),
            recursor_timeout_ms=timeout_ms,
            recursion_networks=(networks,),
        )
        _, port = await stack.enter_async_context(serving(catalog or HandmadeCatalog(), settings))
        yield port, servers


async def test_a_question_leaves_with_its_own_id_and_port_in_the_same_case() -> None:
    async with passing_on(lambda query: [answer(query)]) as (port, [server]):
        asked = [question(f"WwW{number}.Example.com") for number in range(20)]
        for one in asked:
            reply = await udp(port, one)
            assert strings(reply.answer) == [f"{one.question[0].name} 300 IN A 192.0.2.1"]
            assert reply.id == one.id
        assert [query.question for query, _ in server.asked] == [one.question for one in asked]
        assert sum(query.id != one.id for (query, _), one in zip(server.asked, asked, strict=True)) > 15
        assert len({source for _, source in server.asked}) > 15


async def test_own_names_are_not_passed_on() -> None:
    async with passing_on(lambda query: [answer(query)]) as (port, [server]):
        reply = await udp(port, question("nothing.service.coord"))
        assert (reply.rcode(), reply.flags & dns.flags.RA) == (dns.rcode.NXDOMAIN, dns.flags.RA)
        assert not server.asked
        assert (await udp(port, question("1.2.0.192.in-addr.arpa", "PTR"))).answer  # nobody's here


async def test_response_to_another_question_is_ignored() -> None:
    def forged(query: dns.message.Message) -> list[bytes]:
        right = answer(query)
        wrong_id = bytes([right[0] ^ 1]) + right[1:]
        other = dns.message.make_query("www.other.com", "A", id=query.id)
        return [wrong_id, answer(other, 5), query.to_wire(), right[:9], right]

    async with passing_on(forged) as (port, _):
        assert len((await udp(port, question("www.example.com"))).answer[0]) == 1


async def test_the_next_server_is_asked_and_then_there_is_none() -> None:
    def silent(query: dns.message.Message) -> list[bytes]:
        return []

    def broken(query: dns.message.Message) -> list[bytes]:
        return [answer(query, 0, dns.rcode.SERVFAIL)]

    async with passing_on(silent, broken, lambda query: [answer(query)], timeout_ms=1_000) as (port, servers):
        assert (await udp(port, question("www.example.com"))).answer
        assert [len(one.asked) for one in servers] == [1, 1, 1]
    async with passing_on(silent, broken, timeout_ms=50) as (port, _):
        query = question("www.example.com")
        query.use_edns(0, payload=1400)
        reply = await udp(port, query)
        assert (reply.rcode(), reply.payload) == (dns.rcode.SERVFAIL, 1400)
        assert dns.flags.to_text(reply.flags) == "QR RD RA"


async def test_only_the_networks_that_are_named_are_served() -> None:
    async with passing_on(lambda query: [answer(query)], networks="10.0.0.0/8") as (port, [server]):
        reply = await udp(port, question("www.example.com"))
        assert (reply.rcode(), server.asked) == (dns.rcode.REFUSED, [])
    by_default = Recursors(DnsSettings(recursors=("127.0.0.1:5353",)))
    hosts = ["127.0.0.1", "127.8.8.8", "::1", "::ffff:127.0.0.1", "10.0.0.1", "192.0.2.1", "fe80::1%lo", "fd00::1"]
    assert [by_default.allows(host) for host in hosts] == [True] * 4 + [False] * 4


async def test_the_first_question_about_an_address_is_passed_on_too() -> None:
    """The agent first has to hear that no node and no service has it."""
    catalog = HandmadeCatalog()
    catalog.unknown.add(ServiceHealth("", address="192.0.2.1"))
    async with passing_on(lambda query: [answer(query)], catalog=catalog) as (port, [server]):
        assert (await udp(port, question("1.2.0.192.in-addr.arpa", "PTR"))).rcode() == dns.rcode.NOERROR
        assert len(server.asked) == 1


@pytest.mark.parametrize("transport", [Transport.UDP, Transport.TCP])
def test_allowed_client_does_not_get_the_answer_for_a_refused_client(transport: Transport) -> None:
    settings = DnsSettings(recursors=("127.0.0.1:5353",), recursion_networks=("10.0.0.0/8",))
    resolver = Resolver(HandmadeCatalog(), settings)
    for name, qtype in (("www.example.com", "A"), ("1.2.0.192.in-addr.arpa", "PTR")):
        packet = question(name, qtype).to_wire()
        for _ in range(3):
            assert isinstance(resolver.reply(packet, transport, "192.0.2.1"), bytes)
        assert not resolver.ready(transport)
        assert isinstance(resolver.reply(packet, transport, "10.0.0.1"), PendingQuery)


async def test_oversized_answer_is_truncated() -> None:
    async with passing_on(lambda query: [answer(query, 100)]) as (port, _):
        reply = await udp(port, question("www.example.com"))
        assert (reply.flags & dns.flags.TC, reply.answer) == (dns.flags.TC, [])


async def test_over_tcp_as_it_was_asked() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        reply = answer(dns.message.from_wire(query), 100)
        writer.write(len(reply).to_bytes(2, "big"))
        await writer.drain()
        writer.write(reply)
        writer.close()

    server = await asyncio.start_server(serve, HOST, 0)
    settings = DnsSettings(recursors=("{}:{}".format(*server.sockets[0].getsockname()),))
    async with server, serving(HandmadeCatalog(), settings) as (_, port):
        reply = await dns.asyncquery.tcp(question("www.example.com"), HOST, port=port, timeout=60)
        assert len(reply.answer[0]) == 100


async def test_a_services_host_name_is_looked_up_once_in_its_ttl() -> None:
    catalog = HandmadeCatalog()
    service = ServiceDefinition("db", "db", port=5, address="db.example.com")
    catalog.add(node("h1", "10.0.0.1"), service, "passing")
    async with passing_on(lambda query: [answer(query)], catalog=catalog) as (port, [server]):
        for _ in range(3):
            reply = await udp(port, question("db.service.coord"))
            assert strings(reply.answer) == [
                "db.example.com. 300 IN A 192.0.2.1",
                "db.service.coord. 0 IN CNAME db.example.com.",
            ]
        assert len(server.asked) == 1


async def test_records_that_were_kept_hold_as_long_as_they_would_have(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(recursors_module, "time", SimpleNamespace(monotonic=lambda: now))
    async with name_server(lambda query: [answer(query, 8)]) as server:
        recursors = Recursors(DnsSettings(recursors=(server.address,), recursor_timeout_ms=60_000))
        host = HostLookup(b"\2db\7example\3com\0", 1)
        await recursors.resolve_hosts([host])
        for later, ttls in ((100, {200}), (299, {1}), (301, None)):
            now = 1000.0 + later
            known = recursors.cached_records(host)
            assert (None if known is None else {one.ttl for one in known}) == ttls
            assert known is None or len(known) == 8


async def test_equal_questions_at_one_time_are_asked_once() -> None:
    """So two agents that name each other as recursor come to an end."""
    async with passing_on(lambda query: [], timeout_ms=300) as (port, [server]):
        replies = await asyncio.gather(*(udp(port, question("www.example.com")) for _ in range(10)))
        assert {reply.rcode() for reply in replies} == {dns.rcode.SERVFAIL}
        assert len(server.asked) == 1


async def test_cancelled_lookup_does_not_affect_other_waiters(monkeypatch: pytest.MonkeyPatch) -> None:
    recursors, answered = Recursors(DnsSettings(recursors=("127.0.0.1:5353",))), asyncio.Event()

    async def ask(packet: bytes, question: bytes, over_tcp: bool) -> bytes:
        await answered.wait()
        return b"00reply"

    monkeypatch.setattr(recursors, "_query_upstream", ask)
    first, second = (asyncio.ensure_future(recursors.forward(b"idquestion", b"question", False)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    answered.set()
    assert await second == b"idreply"
    assert not recursors._in_flight
