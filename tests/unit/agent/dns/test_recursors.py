"""Forwarding of queries for other domains to recursors, which are fakes on loopback."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.reversename
import dns.rrset
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import ListNodes, ServiceHealth
from coordd_agent.dns import recursors as recursors_module
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.dns.views import HostLookup
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.dns_catalog import server as cluster_server
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.sockets import HOST, NameServer, Reply, answer, name_server, question, serving, udp


@contextlib.asynccontextmanager
async def forwarding(
    *replies: Reply, catalog: HandmadeCatalog | None = None, timeout_ms: int = 60_000, networks: str = "127.0.0.0/8"
) -> AsyncIterator[tuple[int, list[NameServer]]]:
    """Start a recursor for each of `replies` and an agent's DNS server. Yield its port and the recursors."""
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(name_server(reply)) for reply in replies]
        settings = DnsSettings(
            recursors=tuple(server.address for server in servers),
            recursor_timeout_ms=timeout_ms,
            recursion_networks=(networks,),
        )
        _, port = await stack.enter_async_context(serving(catalog or HandmadeCatalog(), settings))
        yield port, servers


async def test_forwarded_query_has_a_random_id_and_port_and_keeps_its_case() -> None:
    async with forwarding(lambda query: [answer(query)]) as (port, [server]):
        originals = [question(f"WwW{number}.Example.com") for number in range(20)]
        for original in originals:
            reply = await udp(port, original)
            assert strings(reply.answer) == [f"{original.question[0].name} 300 IN A 192.0.2.1"]
            assert reply.id == original.id
        assert [query.question for query, _ in server.queries] == [original.question for original in originals]
        assert sum(query.id != original.id for (query, _), original in zip(server.queries, originals, strict=True)) > 15
        assert len({source for _, source in server.queries}) > 15


async def test_own_domain_is_not_forwarded() -> None:
    async with forwarding(lambda query: [answer(query)]) as (port, [server]):
        reply = await udp(port, question("nothing.service.coord"))
        assert (reply.rcode(), reply.flags & dns.flags.RA) == (dns.rcode.NXDOMAIN, dns.flags.RA)
        assert not server.queries
        assert (await udp(port, question("1.2.0.192.in-addr.arpa", "PTR"))).answer  # not in the catalog


async def test_response_to_another_question_is_ignored() -> None:
    def forged(query: dns.message.Message) -> list[bytes]:
        right = answer(query)
        wrong_id = bytes([right[0] ^ 1]) + right[1:]
        other = dns.message.make_query("www.other.com", "A", id=query.id)
        return [wrong_id, answer(other, 5), query.to_wire(), right[:9], right[:4] + bytes(8), right]

    async with forwarding(forged) as (port, _):
        assert len((await udp(port, question("www.example.com"))).answer[0]) == 1


@pytest.mark.processes
async def test_recursors_are_tried_in_order_before_servfail() -> None:
    def silent(query: dns.message.Message) -> list[bytes]:
        return []

    def broken(query: dns.message.Message) -> list[bytes]:
        return [answer(query, 0, dns.rcode.SERVFAIL)]

    async with forwarding(silent, broken, lambda query: [answer(query)], timeout_ms=1_000) as (port, servers):
        assert (await udp(port, question("www.example.com"))).answer
        assert [len(server.queries) for server in servers] == [1, 1, 1]
    async with forwarding(silent, broken, timeout_ms=50) as (port, _):
        query = question("www.example.com")
        query.use_edns(0, payload=1400)
        reply = await udp(port, query)
        assert (reply.rcode(), reply.payload) == (dns.rcode.SERVFAIL, 1400)
        assert dns.flags.to_text(reply.flags) == "QR RD RA"


async def test_recursion_is_limited_to_the_configured_networks() -> None:
    async with forwarding(lambda query: [answer(query)], networks="10.0.0.0/8") as (port, [server]):
        reply = await udp(port, question("www.example.com"))
        assert (reply.rcode(), server.queries) == (dns.rcode.REFUSED, [])
    by_default = Recursors(DnsSettings(recursors=("127.0.0.1:5353",)))
    hosts = ["127.0.0.1", "127.8.8.8", "::1", "::ffff:127.0.0.1", "10.0.0.1", "192.0.2.1", "fe80::1%lo", "fd00::1"]
    assert [by_default.allows(host) for host in hosts] == [True] * 4 + [False] * 4


async def test_reverse_lookup_is_forwarded_after_a_cache_miss() -> None:
    """The agent must first learn that no node or service has the address."""
    catalog = HandmadeCatalog()
    catalog.unknown.add(ServiceHealth("", address="192.0.2.1"))
    async with forwarding(lambda query: [answer(query)], catalog=catalog) as (port, [server]):
        assert (await udp(port, question("1.2.0.192.in-addr.arpa", "PTR"))).rcode() == dns.rcode.NOERROR
        assert len(server.queries) == 1


def reverse(address: str) -> dns.message.Message:
    return question(str(dns.reversename.from_address(address)), "PTR")


@pytest.mark.parametrize("knows_nodes", [False, True])
async def test_reverse_lookup_is_forwarded_without_servers(knows_nodes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def recursor(query: dns.message.Message) -> list[bytes]:
        reply, name = dns.message.make_response(query), query.question[0].name
        if name[0] == b"1":
            reply.answer.append(dns.rrset.from_text(name, 60, "IN", "PTR", "example.com."))
        else:
            reply.set_rcode(dns.rcode.NXDOMAIN)
            reply.authority.append(dns.rrset.from_text("arpa.", 3600, "IN", "SOA", "a. b. 1 2 3 4 3600"))
        return [reply.to_wire()]

    catalog = HandmadeCatalog()
    catalog.server_list = (cluster_server("s1", "10.7.0.1"),)
    peek = catalog.peek
    monkeypatch.setattr(catalog, "peek", lambda query: peek(query) if knows_nodes and query == ListNodes() else None)
    async with forwarding(recursor, catalog=catalog) as (port, _):
        for address, name in (
            ("192.0.2.1", "example.com."),
            ("10.0.0.1", "example.com."),
            ("10.7.0.1", "s1.node.dc1.coord."),
        ):
            assert str((await udp(port, reverse(address))).answer[0][0]) == name
        public = await udp(port, reverse("192.0.2.2"))
        assert (public.rcode(), public.authority) == (dns.rcode.NXDOMAIN, [])
        for address in ("10.0.0.2", "fd00::2"):
            assert (await udp(port, reverse(address))).rcode() == dns.rcode.SERVFAIL
        monkeypatch.undo()
        private = await udp(port, reverse("10.0.0.2"))
        assert (private.rcode(), len(private.authority)) == (dns.rcode.NXDOMAIN, 1)


async def test_reverse_lookup_without_servers_needs_the_permission_to_recurse() -> None:
    catalog = HandmadeCatalog()
    catalog.old = True
    async with forwarding(lambda query: [answer(query)], catalog=catalog, networks="10.0.0.0/8") as (port, [server]):
        assert ((await udp(port, reverse("192.0.2.1"))).rcode(), server.queries) == (dns.rcode.SERVFAIL, [])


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
    async with forwarding(lambda query: [answer(query, 100)]) as (port, _):
        reply = await udp(port, question("www.example.com"))
        assert (reply.flags & dns.flags.TC, reply.answer) == (dns.flags.TC, [])


async def test_tcp_query_is_forwarded_over_tcp() -> None:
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


async def test_service_host_name_is_resolved_once_per_ttl() -> None:
    catalog = HandmadeCatalog()
    service = ServiceDefinition("db", "db", port=5, address="db.example.com")
    catalog.add(node("h1", "10.0.0.1"), service, "passing")
    async with forwarding(lambda query: [answer(query)], catalog=catalog) as (port, [server]):
        for _ in range(3):
            reply = await udp(port, question("db.service.coord"))
            assert strings(reply.answer) == [
                "db.example.com. 300 IN A 192.0.2.1",
                "db.service.coord. 0 IN CNAME db.example.com.",
            ]
        assert len(server.queries) == 1


async def test_cached_records_count_down_their_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(recursors_module, "time", SimpleNamespace(monotonic=lambda: now))
    async with name_server(lambda query: [answer(query, 8)]) as server:
        recursors = Recursors(DnsSettings(recursors=(server.address,), recursor_timeout_ms=60_000))
        host = HostLookup(b"\2db\7example\3com\0", 1)
        await recursors.resolve_hosts([host])
        for later, ttls in ((100, {200}), (299, {1}), (301, None)):
            now = 1000.0 + later
            known = recursors.cached_records(host)
            assert (None if known is None else {record.ttl for record in known}) == ttls
            assert known is None or len(known) == 8


async def test_concurrent_identical_queries_are_forwarded_once() -> None:
    """Merging identical queries also breaks a loop of two agents that use each other as recursor."""
    async with forwarding(lambda query: [], timeout_ms=300) as (port, [server]):
        replies = await asyncio.gather(*(udp(port, question("www.example.com")) for _ in range(10)))
        assert {reply.rcode() for reply in replies} == {dns.rcode.SERVFAIL}
        assert len(server.queries) == 1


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
