"""The memory of kept lists, and the reuse of their items' JSON."""

import asyncio
import gc
import tracemalloc
from collections.abc import Sequence

import msgspec
import pytest

from coordd.messages.command import CheckDefinition, ServiceDefinition
from coordd.messages.query import CheckInfo, HealthEntry, NodeInfo, ServiceInfo
from coordd_agent.views.list_cache import IDLE_S, ListCache, memory_of
from tests.support.seeds import seeded_rng


def check(output: str = "HTTP GET http://10.0.0.1/health: 200 OK") -> CheckInfo:
    return CheckInfo(
        "node-1", CheckDefinition("service:web", "web", "passing", "web", output), "web", ("v1",), 900, 900
    )


def node(meta: dict[str, str]) -> NodeInfo:
    return NodeInfo("node-1", "10.0.0.1", "", meta, {}, 900, 900)


def instance(tags: int, checks: int) -> HealthEntry:
    service = ServiceDefinition("web", "web", tuple(f"t{number}" for number in range(tags)), port=8000)
    return HealthEntry(node({"rack": "r1"}), ServiceInfo("node-1", service, 900, 900), (check(),) * checks)


def checks(count: int) -> list[CheckInfo]:
    return [check(f"output {number:05}") for number in range(count)]


class Encoder:
    def __init__(self) -> None:
        self.count = 0

    async def __call__(self, items: Sequence[object]) -> list[bytes]:
        self.count += len(items)
        await asyncio.sleep(0)
        return [bytes(bytearray(msgspec.json.encode(item))) for item in items]


SHAPES = {
    "check": check(),
    "long output": check("x" * 4000),
    "wide character": check("x" * 4000 + "\N{ROCKET}"),
    "JSON in the output": check('{"a":"b","c":["d","e"]},' * 150),
    "node": node({}),
    "long metadata": node({f"key{number}": "v" * 500 for number in range(64)}),
    "short metadata": node({f"key{number}": "vv" for number in range(64)}),
    "instance": instance(1, 2),
    "no checks": instance(0, 0),
    "many tags": instance(200, 0),
    "many checks": instance(1, 30),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_size_is_close_to_the_allocated_memory(shape: str) -> None:
    item, cache = SHAPES[shape], ListCache()
    data, decoder = msgspec.msgpack.encode(item), msgspec.msgpack.Decoder(type(item))
    gc.collect()  # so that no object comes from a free list
    tracemalloc.start()
    try:
        items = tuple(decoder.decode(data) for _ in range(200))
        cache.put("list", "", items, None)
        for url in ("a", "b"):
            await cache.encoded(url, "", items, Encoder())
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.85 < cache.size / allocated < 1.5


async def test_size_and_bytes_follow_random_changes() -> None:
    rng, cache, pool = seeded_rng(), ListCache(), [*checks(20), *SHAPES.values()]
    lists: dict[str, list[object]] = {"a": [], "b": []}
    for _ in range(300):
        key, encoder = rng.choice("ab"), Encoder()
        old, start = lists[key], rng.randint(0, len(lists[key]))
        lists[key] = new = [*old[:start], *rng.choices(pool, k=rng.randint(0, 3)), *old[start + rng.randint(0, 3) :]]
        assert await cache.encoded(key, "", new, encoder) == list(map(msgspec.json.encode, new))
        assert encoder.count <= 3
        held = {id(item): item for items in lists.values() for item in items}
        own = sum(entry.size for key in lists if (entry := cache.get(key)))
        assert cache.size == own + memory_of(list(held.values()))


@pytest.mark.parametrize("step", [-1, 2, 7, 100])
async def test_reordered_or_remaining_items_are_not_encoded_again(step: int) -> None:
    cache, items, encoder = ListCache(), checks(600), Encoder()
    encoded = await cache.encoded("a", "", items, encoder)
    assert await cache.encoded("a", "", items[::step], encoder) == encoded[::step]
    assert encoder.count == 600
    assert await cache.encoded("a", "", items, encoder) == encoded
    cache.pop("a")
    assert cache.size == 0


async def test_concurrent_and_cancelled_calls_leave_a_consistent_entry() -> None:
    cache, items = ListCache(), checks(9)
    versions = items[:5], items[2:], items[::2]
    calls = [asyncio.create_task(cache.encoded("a", "", version, Encoder())) for version in versions]
    await asyncio.sleep(0)
    calls[2].cancel()
    for call, version in zip(calls[:2], versions, strict=False):
        assert await call == list(map(msgspec.json.encode, version))
    assert await cache.encoded("a", "", items, Encoder()) == list(map(msgspec.json.encode, items))
    cache.pop("a")
    assert cache.size == 0


@pytest.mark.usefixtures("virtual_time")
async def test_idle_entries_are_dropped_without_a_further_read() -> None:
    cache = ListCache()
    for key in "abc":
        cache.put(key, "", checks(3), None)
    await asyncio.sleep(IDLE_S - 60)
    cache.put("a", "", checks(3), None)
    await asyncio.sleep(120)
    assert [key for key in "abc" if cache.get(key)] == ["a"]
    await asyncio.sleep(IDLE_S)
    assert cache.size == 0


async def test_list_that_exceeds_the_cache_evicts_no_other() -> None:
    cache = ListCache(100_000)
    cache.put("small", "", checks(10), None)
    size = cache.size
    cache.put("large", "", checks(50), None)
    cache.put("large", "", checks(200), None)
    assert (cache.get("large"), cache.size) == (None, size)


@pytest.mark.parametrize("count", [0, 10])
async def test_token_with_many_urls_evicts_its_own_entries(count: int) -> None:
    cache = ListCache(200_000)
    cache.put("list", "quiet", checks(20), None)
    for url in range(500):
        cache.put(url, "noisy", checks(count), None)
        assert cache.size <= 200_000
    assert [key for key in ("list", 0, 499) if cache.get(key)] == ["list", 499]


async def test_many_tokens_evict_the_least_recently_used() -> None:
    cache = ListCache(200_000)
    for token in map(str, range(100)):
        cache.put(token, token, checks(10), None)
    kept = [number for number in range(100) if cache.get(str(number))]
    assert 10 < len(kept) < 30
    assert kept == list(range(100 - len(kept), 100))
