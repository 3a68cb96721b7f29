"""Without recursors, the system's name servers resolve registered host names. They are fakes on loopback."""

import asyncio
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.settings.config import split_address
from coordd_agent.deps import Deps
from coordd_agent.dns import recursors
from coordd_agent.dns import resolver as resolver_module
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.interfaces import run_in_network
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.sockets import HOST, NameServer, answer, name_server, question, zone_response

DB = "db.service.coord"
CNAME = f"{DB}. 0 IN CNAME db.example."
ADDRESS = "db.example. 300 IN A 192.0.2.1"
NO_TIMEOUT = DnsSettings(recursor_timeout_ms=60_000)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return the time by which TTLs count down, for the test to change."""
    now = [1000.0]
    monkeypatch.setattr(recursors, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    return now


def new_resolver(servers: list[NameServer], *addresses: str, settings: DnsSettings = NO_TIMEOUT) -> Resolver:
    catalog = HandmadeCatalog()
    for number, address in enumerate(addresses or ("db.example",)):
        catalog.add(node("h1", "10.0.0.1"), ServiceDefinition(f"db{number}", "db", address=address), "passing")
    catalog.add_node(node("named", "db.example"))
    catalog.prepared["best"] = PreparedQuery(name="best", service="db")
    return Resolver(catalog, settings, name_servers=lambda: [split_address(server.address) for server in servers])


async def query(resolver: Resolver, name: str = DB, qtype: str = "A") -> dns.message.Message:
    reply = resolver.reply(question(name, qtype).to_wire(), Transport.TCP, HOST)
    if isinstance(reply, PendingQuery):
        reply = await resolver.complete(reply)
    assert not resolver.counters.failed
    return dns.message.from_wire(reply, one_rr_per_rrset=True)


@pytest.mark.parametrize("name", [DB, "best.query.coord", "named.node.coord"])
async def test_host_name_is_resolved_with_its_ttl(name: str, clock: list[float]) -> None:
    async with name_server(lambda asked: [answer(asked)]) as server:
        resolver = new_resolver([server])
        assert set(strings((await query(resolver, name)).answer)) == {f"{name}. 0 IN CNAME db.example.", ADDRESS}
        clock[0] += 100
        assert (await query(resolver, name)).answer[1].ttl == 200
        assert len(server.queries) == 1


async def test_srv_answer_has_the_address_of_its_target() -> None:
    async with name_server(lambda asked: [answer(asked)]) as server:
        assert strings((await query(new_resolver([server]), qtype="SRV")).additional) == [ADDRESS]


async def test_no_query_of_a_client_is_forwarded() -> None:
    async with name_server(lambda asked: [answer(asked)]) as server:
        resolver = new_resolver([server])
        assert not (await query(resolver)).flags & dns.flags.RA
        assert (await query(resolver, "db.example")).rcode() == dns.rcode.REFUSED
        assert (await query(resolver, "9.2.0.192.in-addr.arpa", "PTR")).rcode() == dns.rcode.NXDOMAIN
        assert len(server.queries) == 1


async def test_name_in_our_domain_is_not_sent_upstream() -> None:
    async with name_server(lambda asked: [answer(asked)]) as server:
        assert (await query(new_resolver([server], "h1.node.coord"))).answer[1][0].address == "10.0.0.1"
        assert len((await query(new_resolver([server], "absent.node.consul"))).answer) == 1
        assert not server.queries


async def test_recursors_replace_the_name_servers() -> None:
    async with name_server(lambda _: []) as system, name_server(lambda asked: [answer(asked)]) as recursor:
        resolver = new_resolver([system])
        resolver.reconfigure(DnsSettings(recursors=(recursor.address,), recursor_timeout_ms=60_000), resolver._here)
        assert ADDRESS in strings((await query(resolver)).answer)
        assert not system.queries


async def test_name_server_that_appears_later_is_used(clock: list[float]) -> None:
    resolver = new_resolver(servers := [])
    assert strings((await query(resolver)).answer) == [CNAME]
    async with name_server(lambda asked: [answer(asked)]) as server:
        servers.append(server)
        clock[0] += 60
        assert ADDRESS in strings((await query(resolver)).answer)


async def test_timeout_leaves_the_cname_and_the_lookup_continues() -> None:
    async with name_server(lambda _: []) as silent, name_server(lambda asked: [answer(asked)]) as working:
        # The repetitions allow for a machine so busy that the working server times out.
        resolver = new_resolver([*[silent] * 4, *[working] * 100], settings=DnsSettings(recursor_timeout_ms=50))
        reply = await query(resolver)
        assert (reply.rcode(), strings(reply.answer), reply.authority) == (dns.rcode.NOERROR, [CNAME], [])
        async with asyncio.timeout(TIMEOUT_S):
            while ADDRESS not in strings((await query(resolver)).answer):  # noqa: ASYNC110  polls
                await asyncio.sleep(0.01)
        assert len(silent.queries) == 4


async def test_queries_stop_waiting_for_an_overdue_lookup() -> None:
    async with name_server(lambda _: []) as silent:
        resolver = new_resolver([silent] * 1000, settings=DnsSettings(recursor_timeout_ms=50))
        assert strings((await query(resolver)).answer) == [CNAME]
        assert isinstance(resolver.reply(question(DB).to_wire(), Transport.TCP, HOST), bytes)


async def test_retries_of_failed_lookups_do_not_delay_other_hosts(clock: list[float]) -> None:
    async with name_server(lambda asked: [answer(asked, 0, dns.rcode.SERVFAIL)]) as server:
        resolver = new_resolver([server], *map("db{}.example".format, range(100)))
        await query(resolver, qtype="SRV")
        clock[0] += 6
        server._reply = lambda asked: [answer(asked)] if str(asked.question[0].name) == "db.example." else []
        retrying = asyncio.create_task(query(resolver, qtype="SRV"))
        async with asyncio.timeout(TIMEOUT_S):
            assert ADDRESS in strings((await asyncio.create_task(query(resolver, "named.node.coord"))).answer)
        retrying.cancel()


async def test_query_does_not_wait_for_the_timeout_of_a_retry(clock: list[float]) -> None:
    async with name_server(lambda asked: [answer(asked, 0, dns.rcode.SERVFAIL)]) as server:
        resolver = new_resolver([server], settings=DnsSettings(recursor_timeout_ms=2_000))
        await query(resolver)
        clock[0] += 6
        server._reply = lambda _: []
        server.queries.clear()
        assert strings((await query(resolver)).answer) == [CNAME]
        assert len(server.queries) == 1  # a timeout would have caused a second attempt


async def test_lost_packet_is_sent_again_to_the_only_name_server() -> None:
    async with name_server(lambda asked: [answer(asked)] if len(server.queries) > 1 else []) as server:
        resolver = new_resolver([server], settings=DnsSettings(recursor_timeout_ms=1_000))
        assert ADDRESS in strings((await query(resolver)).answer)


async def test_reload_during_a_lookup_does_not_lose_the_address() -> None:
    def reload_and_answer(asked: dns.message.Message) -> list[bytes]:
        if len(server.queries) == 1:
            resolver.reconfigure(NO_TIMEOUT, resolver._here)
        return [answer(asked)]

    async with name_server(reload_and_answer) as server:
        resolver = new_resolver([server])
        assert ADDRESS in strings((await query(resolver)).answer)


@pytest.mark.parametrize("name", ["db.example", DB])
async def test_stub_that_sends_queries_back_causes_no_loop(name: str) -> None:
    """The stub forwards the query itself, or follows a CNAME into our domain, and responds afterwards."""
    relays: list[asyncio.Task[None]] = []

    async def relay(asked: dns.message.Message) -> None:
        rcode = (await query(resolver, name)).rcode()
        stub._transport.sendto(answer(asked, 0, rcode), (HOST, stub.queries[-1][1]))

    def respond_later(asked: dns.message.Message) -> list[bytes]:
        relays.append(asyncio.create_task(relay(asked)))
        return []

    async with name_server(respond_later) as stub:
        resolver = new_resolver([stub], settings=DnsSettings(recursor_timeout_ms=200))
        assert strings((await query(resolver)).answer) == [CNAME]
        await asyncio.gather(*relays)
        assert len(stub.queries) <= 2


@pytest.mark.parametrize("host", [HOST, "0.0.0.0", "[::]"])
@pytest.mark.parametrize("setting", ["address", "more_addresses"])
async def test_agent_does_not_query_itself(host: str, setting: str) -> None:
    async with name_server(lambda _: []) as own, name_server(lambda asked: [answer(asked)]) as other:
        address = own.address.replace(HOST, host)
        listeners = {setting: address if setting == "address" else (address,)}
        settings = DnsSettings(recursor_timeout_ms=60_000, **listeners)
        assert strings((await query(new_resolver([own], settings=settings))).answer) == [CNAME]
        assert ADDRESS in strings((await query(new_resolver([own, other], settings=settings))).answer)
        assert not own.queries


@pytest.mark.needs("mounts", "ip")
def test_wildcard_address_covers_only_the_addresses_of_this_host() -> None:
    code = """
from coordd_agent.dns.recursors import _is_agent
from coordd_agent.settings import DnsSettings
for host in ("10.0.0.1", "fe80::1%eth0", "10.0.0.2", "fe80::2%eth0", "192.0.2.1"):
    print(_is_agent((host, 53), DnsSettings(address="[::]:53")))
"""
    printed = run_in_network(code, ["eth0"], "address add 10.0.0.1/24 dev eth0; address add fe80::1/64 dev eth0 nodad")
    assert printed.split() == ["True", "True", "False", "False", "False"]


async def test_lookups_of_a_large_service_share_a_few_sockets() -> None:
    async with name_server(lambda _: []) as silent:
        resolver = new_resolver([silent], *map("db{}.example".format, range(300)))
        waiting = asyncio.create_task(query(resolver, qtype="SRV"))
        async with asyncio.timeout(TIMEOUT_S):
            while len(silent.queries) < 64:  # noqa: ASYNC110  the fake has no event
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.1)
            assert len(silent.queries) == 64
            silent._reply = lambda asked: [answer(asked)]
            for asked, port in silent.queries:
                silent._transport.sendto(answer(asked), (HOST, port))
            assert len((await waiting).additional) == 300


@pytest.mark.parametrize("addresses", [1, 3])
async def test_frequent_answer_is_cached_briefly(
    addresses: int, clock: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver_module, "_HOST_ANSWERS_S", 0.05)
    async with name_server(lambda asked: [answer(asked, addresses)]) as server, asyncio.timeout(TIMEOUT_S):
        resolver = new_resolver([server])
        # A query that needs no lookup does not yield, so no period ends during these queries.
        firsts = {(await query(resolver)).answer[1][0].address for _ in range(1000)}
        assert (len(firsts), resolver.counters.packed > 0) == (addresses, True)
        clock[0] += 100
        while {(await query(resolver)).answer[1].ttl for _ in range(50)} != {200}:  # noqa: ASYNC110  polls
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("others", [(), ("fd00::1",)])
@pytest.mark.parametrize("zone", [{}, {"db.example.": ["192.0.2.1"]}])
async def test_trace_names_a_host_that_does_not_resolve(zone: dict[str, list[str]], others: tuple[str, ...]) -> None:
    async with name_server(lambda asked: [zone_response(zone, asked, False)]) as server:
        trace = await new_resolver([server], "db.example", *others).trace(question(DB).to_wire())
    (instance,) = (instance for instance in trace.instances if instance.id == "db0")
    assert (instance.answered, "db.example has no A record" in instance.reason) == (bool(zone), not zone)


def test_agents_of_tests_have_no_name_servers() -> None:
    assert Deps().name_servers() == []


def test_resolv_conf_is_read_each_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RESOLV_CONF")
    monkeypatch.setattr(recursors, "RESOLV_CONF", file := tmp_path / "resolv.conf")
    assert Deps().name_servers() == []
    file.write_text("nameserver 192.0.2.53\n")
    assert Deps().name_servers() == [("192.0.2.53", 53)]
