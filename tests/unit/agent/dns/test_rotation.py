"""Every healthy instance gets an even share of the first position and of the records, whatever the pattern of queries."""

import asyncio
import math
import socket
from itertools import chain

import dns.flags
import dns.message
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.coordinate import Coordinate
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import ServiceHealth
from coordd_agent.catalog.locality import Location
from coordd_agent.dns import recent
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery
from coordd_agent.settings import DnsSettings
from tests.support.costs import measured
from tests.support.dns_catalog import HandmadeCatalog, large, node, server
from tests.support.seeds import further
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.dns.sockets import HOST, answer, name_server, serving
from tests.unit.agent.dns.turns import TCP, UDP, WARM_UP, answers, new_resolver, packet, replies, shares, with_addresses


@pytest.fixture(autouse=True)
def unlimited_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each query its own turn, however fast the test sends them. `test_recent.py` tests the limit."""
    monkeypatch.setattr(recent, "MAX_TIME_FRACTION", math.inf)


@pytest.mark.slow
@pytest.mark.parametrize("instances", [2, 6, 9, 50])
@pytest.mark.parametrize(("qtype", "prefix"), [("A", "10.0"), ("AAAA", "fd00"), ("SRV", "10.0"), ("ANY", "10.0")])
@pytest.mark.parametrize(("transport", "size"), [(UDP, 0), (Transport.UDP, 1232), (UDP, 4096), (TCP, 0)])
@pytest.mark.parametrize("name", ["big.service.coord", "q.query.coord"])
def test_instances_take_turns(
    instances: int, qtype: str, prefix: str, transport: Transport, size: int, name: str
) -> None:
    catalog = large(instances, prefix, {"rack": "r1"})
    catalog.prepared["q"] = PreparedQuery("big")
    resolver = new_resolver(catalog)
    sent = replies(resolver, packet(name, qtype, size), 3 * instances, transport)
    assert shares(answers(reply)[0] for reply in sent) == [3] * instances
    included = shares(chain.from_iterable(map(answers, sent)))
    # The names h9 and h10 differ in length, so some responses have room for one more SRV record.
    assert included[-1] - included[0] <= (3 if qtype == "SRV" else 0)
    assert all(len(set(answers(reply))) == len(answers(reply)) for reply in sent)
    assert dns.message.from_wire(sent[-1]).answer
    assert resolver.counters.built == WARM_UP


@pytest.mark.slow
@pytest.mark.parametrize(
    ("qtype", "transport", "size"),
    [("A", UDP, 0), ("A", UDP, 4096), ("A", TCP, 0), ("SRV", UDP, 0), ("SRV", UDP, 4096)],
)
def test_thousand_instances_take_turns_in_a_small_cache(qtype: str, transport: Transport, size: int) -> None:
    resolver = new_resolver(large(1000), DnsSettings(packet_cache_bytes=2 << 20))
    sent = replies(resolver, packet("big.service.coord", qtype, size), 2000, transport)
    assert shares(answers(reply, 1)[0] for reply in sent) == [2] * 1000
    assert len(set(shares(chain.from_iterable(map(answers, sent[:1000]))))) == 1
    assert resolver.counters.built == WARM_UP
    assert resolver.packed[transport].bytes < 1 << 20


@pytest.mark.slow
def test_instances_beyond_the_srv_limit_of_tcp_get_their_turn() -> None:
    sent = replies(new_resolver(large(1500)), packet("big.service.coord", "SRV"), 30, TCP)
    assert len(set(chain.from_iterable(map(answers, sent)))) > min(len(answers(reply)) for reply in sent) + 25


@pytest.mark.slow
@pytest.mark.parametrize("qtype", [*further("A"), "SRV"])
def test_rotations_stay_within_the_cache_size(qtype: str) -> None:
    resolver = new_resolver(large(100), DnsSettings(packet_cache_bytes=1 << 19))
    replies(resolver, packet("big.service.coord", qtype), 1)
    queries = [packet("big.service.coord", qtype, size) for size in range(600, 640)]
    with measured() as cost:
        for query in queries:
            replies(resolver, query, 100 if qtype == "A" else 3)
    assert cost.retained < 1.2 * (1 << 19)


@pytest.mark.parametrize("limit", [1, 4])
@pytest.mark.parametrize("setting", ["a_record_limit", "udp_answer_limit"])
def test_limited_answers_take_turns(setting: str, limit: int) -> None:
    sent = replies(new_resolver(large(9), DnsSettings(**{setting: limit})), packet("big.service.coord"), 18)
    included = 2 * min(limit, 3 if setting == "a_record_limit" else limit)
    assert shares(chain.from_iterable(map(answers, sent))) == [included] * 9


@pytest.mark.parametrize("qtype", ["A", "SRV"])
def test_every_turn_of_a_partial_answer_has_tc(qtype: str) -> None:
    resolver = new_resolver(large(100), DnsSettings(enable_truncate=True))
    for size in (0, 1232) if qtype == "A" else (0, 4096):
        sent = replies(resolver, packet("big.service.coord", qtype, size), 3)
        assert all(dns.message.from_wire(reply).flags & dns.flags.TC for reply in sent)


async def test_questions_in_turn_do_not_affect_each_other() -> None:
    catalog = HandmadeCatalog()
    for name in ("one", "two"):
        for number in range(6):
            both = {"lan_ipv4": (f"10.0.0.{number}", 0), "lan_ipv6": (f"fd00::{number}", 0)}
            service = ServiceDefinition(f"{name}{number}", name, tagged_addresses=both)
            catalog.add(node(f"h{number}", "10.9.9.9"), service, "passing")
    queries = [packet(f"{name}.service.coord", qtype) for name in ("one", "two") for qtype in ("A", "AAAA")]
    loop, firsts = asyncio.get_running_loop(), []
    async with serving(catalog, DnsSettings()) as (_, port), asyncio.timeout(TIMEOUT_S):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect((HOST, port))
            for _ in range(WARM_UP + 60):
                for query in queries:
                    client.send(query)
                received = [await loop.sock_recv(client, 512) for _ in queries]
                firsts += [(reply[12:16], answers(reply)[0]) for reply in received]
    assert shares(firsts[WARM_UP * len(queries) :]) == [10] * 24


@pytest.mark.parametrize("clients", [2, 3, 6, 12])
def test_clients_in_turn_each_get_every_instance(clients: int) -> None:
    sent = replies(new_resolver(large(6)), packet("big.service.coord"), 600 * clients)
    for client in range(clients):
        counts = shares(answers(reply, 1)[0] for reply in sent[client::clients])
        assert len(counts) == 6
        assert 65 < counts[0] <= counts[-1] < 135


@pytest.mark.parametrize("queries", [1, 2, 3])
@pytest.mark.parametrize("address", ["10.1.0.{}", "db{}.example.com"])
def test_rebuilt_answer_starts_at_any_instance(address: str, queries: int) -> None:
    resolver, query, firsts = (
        new_resolver(with_addresses(*map(address.format, range(4)))),
        packet("web.service.coord"),
        [],
    )
    for _ in range(200):
        resolver.view_changed(ServiceHealth("web"))
        firsts += [answers(resolver.reply(query, UDP, HOST))[0] for _ in range(queries)][-1:]
    assert len(shares(firsts)) == 4
    assert shares(firsts)[0] > 30


def test_instances_with_one_address_each_have_a_turn() -> None:
    catalog = with_addresses("10.1.0.1", "10.1.0.1", "10.1.0.1", "10.1.0.2", "10.1.0.3", "10.1.0.4")
    sent = replies(new_resolver(catalog), packet("web.service.coord"), 12)
    assert shares(answers(reply)[0] for reply in sent) == [2, 2, 2, 6]
    assert {len(set(answers(reply))) for reply in sent} == {3}


@pytest.mark.parametrize("address", ["db{}.example.com", "h{}.node.coord"])
def test_host_names_take_turns_from_the_cache(address: str) -> None:
    resolver = new_resolver(with_addresses(*map(address.format, range(9))))
    sent = [resolver.reply(packet("web.service.coord"), UDP, HOST) for _ in range(1 + 45)][1:]
    assert set(shares(answers(reply)[0] for reply in sent)) <= {4, 5, 6}
    assert resolver.counters.built == 9


async def test_host_names_take_turns_with_recursors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.dns.resolver._HOST_ANSWERS_S", 3600)  # its end restarts the rotation
    catalog, firsts = with_addresses(*map("db{}.example.com".format, range(9))), []
    async with name_server(lambda query: [answer(query)]) as recursor:
        resolver = new_resolver(catalog, DnsSettings(recursors=(recursor.address,), recursor_timeout_ms=60_000))
        for _ in range(1 + 27):
            reply = resolver.reply(packet("web.service.coord"), UDP, HOST)
            firsts.append(answers(await resolver.complete(reply) if isinstance(reply, PendingQuery) else reply)[0])
    assert shares(firsts[1:]) == [3] * 9


@pytest.mark.parametrize("name", ["web.service.coord", "alias.node.coord"])
def test_instances_behind_a_cname_take_turns(name: str) -> None:
    catalog = large(9)
    catalog.add(node("alias", "big.service.coord"), ServiceDefinition("web", "web"), "passing")
    assert shares(answers(reply)[1] for reply in replies(new_resolver(catalog), packet(name), 18)) == [2] * 9


def test_instances_behind_several_cnames_or_an_srv_target_all_get_traffic() -> None:
    catalog = large(9)
    for number, address in enumerate(("big.service.coord", "big.service.consul")):
        catalog.add(node("h1", "10.0.0.2"), ServiceDefinition(f"web{number}", "web", address=address), "passing")
    resolver = new_resolver(catalog)
    assert len({tuple(answers(reply, 2)) for reply in replies(resolver, packet("web.service.coord"), 200)}) == 18
    glue = (
        dns.message.from_wire(reply).additional for reply in replies(resolver, packet("web.service.coord", "SRV"), 80)
    )
    assert len({rrsets[0][0] for rrsets in glue}) == 9


@pytest.mark.parametrize(("name", "qtype"), [("consul.service.coord", "A"), ("coord", "NS")])
def test_servers_take_turns(name: str, qtype: str) -> None:
    catalog = HandmadeCatalog()
    catalog.server_list = tuple(server(f"s{number}", f"10.7.0.{number}") for number in range(5))
    sent = replies(new_resolver(catalog), packet(name, qtype), 50)
    firsts = shares(dns.message.from_wire(reply).answer[0][0] for reply in sent)
    assert len(firsts) == 5
    assert firsts[-1] - firsts[0] <= 2


@pytest.mark.parametrize("by", ["zone", "near"])
def test_each_tier_rotates_in_its_place(by: str) -> None:
    catalog, near = HandmadeCatalog(), {1, 2}
    catalog.prepared["q"] = PreparedQuery("web", near="h1" if by == "near" else "")
    catalog.coordinates = {"h1": Coordinate((0.0,) * 8)}
    for number in range(1, 8):
        host = node("h1" if number in near else f"h{number}", "10.9.9.9", {"zone": "a" if number in near else "b"})
        catalog.add(host, ServiceDefinition(f"web{number}", "web", address=f"10.0.0.{number}"), "passing")
    resolver = new_resolver(catalog, here=Location(zone="a" if by == "zone" else ""))
    orders = [[data[-1] for data in answers(reply)] for reply in replies(resolver, packet("q.query.coord"), 20)]
    assert all(set(order[:2]) == near for order in orders)
    assert shares(order[0] for order in orders) == [10] * 2
    assert shares(order[2] for order in orders) == [4] * 5
