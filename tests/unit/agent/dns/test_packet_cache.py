"""The cache of encoded DNS responses: hits, invalidation and limits."""

import random

import dns.message

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import Query, ServiceHealth
from coordd_agent.dns.packet_cache import MISS, PacketCache
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.rotation import Rotation
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, large, node
from tests.unit.agent.dns.client import DnsClient


def check_invariants(packed: PacketCache) -> None:
    entries = packed._entries
    assert all(responses is entries[key].responses for key, responses in packed.ready.items())
    assert packed.bytes == sum(len(key) + entry.size for key, entry in entries.items())
    for entry in entries.values():
        if entry.recent is not None:
            complete = list(entry.recent.messages)
        else:
            complete = [] if entry.responses is MISS else [next(entry.responses) for _ in range(entry.period)]
        held = sum(map(len, {*complete, *entry.encoded.values()})) + (entry.rotation.size if entry.rotation else 0)
        assert held <= entry.size
    named = {(query, key) for query, keys in packed._keys_by_query.items() for key in keys}
    assert named == {(query, key) for key, entry in entries.items() for query in entry.queries}


def test_changed_view_invalidates_only_its_responses() -> None:
    catalog = HandmadeCatalog()
    for name in ("one", "other"):
        catalog.add(node("h1", "10.0.0.1"), ServiceDefinition(name, name), "passing")
    client = DnsClient(catalog)
    for name in ("one", "other", "ONE"):
        client.query(f"{name}.service.coord")
        client.query(f"{name}.service.coord", tcp=True)
    assert [*map(len, client.resolver.packed.values())] == [3, 0, 3]
    catalog.remove("one")
    client.resolver.view_changed(ServiceHealth("one"))
    assert [*map(len, client.resolver.packed.values())] == [1, 0, 1]
    assert client.query("one.service.coord").rcode() == dns.rcode.NXDOMAIN
    check_invariants(client.resolver.packed[Transport.LOOPBACK])


def test_cache_hit_counts_as_a_use_of_its_views() -> None:
    catalog = large(30)
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("other", "other"), "passing")
    client = DnsClient(catalog)
    for _ in range(20):
        client.query("big.service.coord")
        client.query("other.service.coord")
    assert client.resolver.used_queries() == {ServiceHealth("big"), ServiceHealth("other")}
    assert client.resolver.used_queries() == set()
    built = client.resolver.counters.built
    client.query("other.service.coord")
    assert client.resolver.counters.built == built, "the response was cached"
    assert client.resolver.used_queries() == {ServiceHealth("other")}


def test_cache_key_includes_size_and_case_but_not_id_or_options() -> None:
    client = DnsClient(large(1))
    built = client.resolver.counters
    for cookie in range(20):
        client.query(
            "big.service.coord",
            size=1232,
            options=(dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes([cookie] * 8)),),
        )
    assert built.built == 1
    client.query("big.service.coord", size=4096)
    client.query("Big.service.coord", size=4096)
    assert built.built == 3


def test_entries_and_bytes_are_bounded_under_random_use() -> None:
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    packed = PacketCache(max_entries=20, max_bytes=3_000, random=rng.random)
    queries: list[Query] = [ServiceHealth(str(number)) for number in range(10)]
    for _ in range(3_000):
        key, used = b"%d" % rng.randrange(30), rng.sample(queries, rng.randrange(3))
        size, period, action = rng.randrange(300), rng.choice([1, 1, 3, 20]), rng.random()
        if action < 0.03:
            packed.invalidate(rng.choice(queries))
        elif action < 0.3:
            packed.put(key, bytes(size), used, rng.randrange(100), period)
        elif action < 0.4:
            rotation = Rotation(lambda turn: bytes(turn + 1), period, period, size)
            packed.put_rotation(key, rotation, rng.choice([10, 1000]), used)
        else:
            packed.take(key)
        assert len(packed) <= 20, f"seed {seed}"
        assert packed.bytes <= 3_000, f"seed {seed}"
        check_invariants(packed)


def test_full_cache_admits_a_name_only_on_its_second_query() -> None:
    client = DnsClient(HandmadeCatalog(), DnsSettings(packet_cache_entries=20))
    kept = client.resolver.packed[Transport.LOOPBACK]
    client.query("x.service.coord")
    for number in range(200):
        client.query(f"x{number}.service.coord")
    assert len(kept) == 0, "each name was queried once"
    for number in range(200):
        for _ in range(2):
            client.query(f"x{number}.service.coord")
    assert len(kept) == 20
    assert len(kept._seen_once) <= 20
