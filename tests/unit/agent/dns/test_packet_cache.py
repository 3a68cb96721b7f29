"""The cache of encoded DNS responses: hits, shuffled variants, invalidation and limits."""

import math
import random
from collections import Counter

import dns.message
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import Query, ServiceHealth
from coordd_agent.dns.packet_cache import VARIANTS, PacketCache
from coordd_agent.dns.packets import Transport
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, large, node
from tests.unit.agent.dns.client import DnsClient


def check_invariants(packed: PacketCache) -> None:
    entries = packed._entries
    assert all(variants is entries[key].variants for key, variants in packed.ready.items())
    assert packed.bytes == sum(len(key) + sum(map(len, set(entry.variants))) for key, entry in entries.items())
    named = {(query, key) for query, keys in packed._keys_by_query.items() for key in keys}
    assert named == {(query, key) for key, entry in entries.items() for query in entry.queries}


@pytest.mark.slow
def test_variants_cover_every_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.dns.resolver.HITS_PER_VARIANT", 16)
    monkeypatch.setattr("coordd_agent.dns.resolver.MAX_VARIANT_TIME_FRACTION", math.inf)
    client = DnsClient(large(30))
    seen: Counter[str] = Counter()
    for _ in range(1_500):
        reply = client.query("big.service.coord")
        assert len(reply.answer[0]) == 3
        seen.update(record.address for record in reply.answer[0])
    assert len(seen) == 30
    assert client.resolver.counters.built == 2, "the cached response is served while variants are added"
    # Each address is expected 150 times. A variant is used about 16 * 8 times, so the variance is high.
    assert min(seen.values()) > 25


@pytest.mark.slow
def test_variant_generation_is_limited_by_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.dns.resolver.HITS_PER_VARIANT", 1)
    monkeypatch.setattr("coordd_agent.dns.resolver.MAX_VARIANT_TIME_FRACTION", 1e-9)
    client = DnsClient(large(30))
    seen = {client.query("big.service.coord").to_text().partition("ANSWER")[2] for _ in range(1_000)}
    assert 2 < len(seen) <= VARIANTS + 1


def test_equal_variants_are_kept_once() -> None:
    packed = PacketCache(max_entries=1, max_bytes=100)
    for _ in range(2):
        packed.put(b"key", bytes(10), [], lambda: bytes(10))
    assert packed.take(b"key") == (bytes(10),) * VARIANTS
    assert packed.bytes == 13
    check_invariants(packed)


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
    packed = PacketCache(max_entries=20, max_bytes=3_000)
    queries: list[Query] = [ServiceHealth(str(number)) for number in range(10)]
    for _ in range(3_000):
        if rng.random() < 0.1:
            packed.invalidate(rng.choice(queries))
        else:
            message = bytes(rng.randrange(1, 300))
            used = rng.sample(queries, rng.randrange(3))
            packed.put(
                b"%d" % rng.randrange(60), message, used, rng.choice([None, lambda: bytes(rng.randrange(1, 300))])
            )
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
