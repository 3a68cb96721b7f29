"""Tests the gateway's cache of remote results: sharing, age, bounds and persistence."""

import asyncio
import gc
from pathlib import Path

import msgspec
import pytest

from coordd.client import settings
from coordd.client.protocol.routing import INDEXES
from coordd.errors import ConflictError, DeniedError, InvalidError, NoLeaderError, NoPathError
from coordd.gateway import stale_cache as module
from coordd.gateway.stale_cache import StaleCache
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.codec import MAX_FRAME_BYTES
from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import (
    KvGet,
    KvList,
    KvPairs,
    ListChecks,
    ListNodes,
    ListServices,
    ListSessions,
    ListTokens,
    NodeCatalog,
    Query,
    ServiceHealth,
)
from tests.support.state.harness import StateHarness
from tests.unit.gateway.fake_link import READ, FakeLink, read, view


def value(result: ReadResult) -> bytes:
    return msgspec.msgpack.decode(result.value, type=KvPairs).pairs[0].value


async def test_callers_with_one_token_share_a_subscription() -> None:
    cache, link = StaleCache(None), FakeLink()
    first = asyncio.gather(*(read(cache, link) for _ in range(10)))
    await link.send(view(5))
    assert {(result.index, result.age_ms, value(result)) for result in await first} == {(5, 0, b"1")}
    assert link.requests == [(READ.query, "t")]
    other = asyncio.ensure_future(read(cache, link, token="other"))
    await asyncio.sleep(0)
    await link.send(DeniedError("no"), 1)
    with pytest.raises(DeniedError):
        await other
    assert value(await read(cache, link)) == b"1"


async def test_prepared_query_filters_the_cached_result() -> None:
    harness, cache, link = StateHarness(), StaleCache(None), FakeLink()
    services = tuple(ServiceDefinition(tag, "web", (tag,)) for tag in ("blue", "green"))
    harness.done(Register("n1", "10.2.0.1", services=services))
    query = ServiceHealth("web")
    reading = asyncio.ensure_future(cache.read(link, Read(query), "t", 10, PreparedQuery("web", tags=("blue",))))
    await link.send(View(1, 5, 0, harness.value(query)))
    result = (await reading).value
    assert [entry.service.service.id for entry in result.entries] == ["blue"]
    harness.close()


async def test_answer_reports_its_age_during_a_partition() -> None:
    cache, link = StaleCache(None), FakeLink()
    reading = asyncio.ensure_future(read(cache, link))
    await link.send(view(5))
    await reading
    link.partition(42)
    result = await read(cache, link)
    assert (result.age_ms, result.known_leader) == (42_000, False)
    with pytest.raises(NoPathError):
        await read(cache, link, Read(KvGet("other"), "stale"))


@pytest.mark.parametrize("with_expiry", [False, True])
async def test_reads_of_a_key_with_and_without_its_expiry_share_a_result(with_expiry: bool) -> None:
    cache, link = StaleCache(None), FakeLink()
    reading = asyncio.ensure_future(read(cache, link, Read(KvGet("a", with_expiry), "stale")))
    await link.send(view(5))
    await reading
    link.partition(1)
    assert value(await read(cache, link, Read(KvGet("a", not with_expiry), "stale"))) == b"1"


async def test_result_older_than_max_stale_is_refused() -> None:
    cache, link = StaleCache(None), FakeLink()
    bounded = Read(READ.query, "stale", max_stale_ms=30_000)
    reading = asyncio.ensure_future(read(cache, link, bounded))
    await link.send(view(5))
    await reading
    link.partition(29)
    assert value(await read(cache, link, bounded)) == b"1"
    link.partition(31)
    with pytest.raises(NoPathError):
        await read(cache, link, bounded)
    link.up = True
    with pytest.raises(NoLeaderError):
        await read(cache, link, bounded)
    assert value(await read(cache, link)) == b"1"


async def test_stalled_subscription_ages_although_the_link_is_up() -> None:
    cache, link = StaleCache(None), FakeLink()
    reading = asyncio.ensure_future(read(cache, link))
    await link.send(view(5))
    await reading
    link.freshness.confirm(settings.clock() - 42, 3)
    result = await read(cache, link)
    assert (result.age_ms >= 42_000, result.known_leader) == (True, False)
    link.freshness.confirm(settings.clock(), 3600)
    result = await read(cache, link)
    assert (result.age_ms, result.known_leader) == (0, True)


async def test_result_does_not_expire_while_a_read_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_UNUSED_S", -1.0)
    cache, link = StaleCache(None), FakeLink()
    waiting = asyncio.ensure_future(read(cache, link, Read(KvGet("a"), "stale", index=5, wait_ms=9_000)))
    await link.send(view(5))
    cache.tick()
    await link.send(view(6, b"2"))
    assert value(await waiting) == b"2"


async def test_blocking_read_reports_a_change_or_none() -> None:
    cache, link = StaleCache(None), FakeLink()
    waiting = asyncio.ensure_future(read(cache, link, Read(KvGet("a"), "stale", index=5, wait_ms=9_000)))
    await link.send(view(5))
    assert not waiting.done()
    await link.send(view(6, b"2"))
    assert value(await waiting) == b"2"
    assert (await read(cache, link, Read(KvGet("a"), "stale", index=6, wait_ms=10))).index == 6


async def test_blocking_read_returns_when_its_key_moves_to_the_root_cluster() -> None:
    cache, link = StaleCache(None), FakeLink()
    waiting = asyncio.ensure_future(read(cache, link, Read(KvGet("a"), "stale", index=INDEXES + 5, wait_ms=9_000)))
    await link.send(view(INDEXES + 5))
    assert not waiting.done()
    await link.send(view(70, b"2"))
    assert waiting.done()
    assert value(await waiting) == b"2"


async def test_saved_results_are_served_after_a_restart_until_refreshed(tmp_path: Path) -> None:
    path, link = tmp_path / "answers", FakeLink()
    cache = StaleCache(path)
    reading = asyncio.ensure_future(read(cache, link))
    await link.send(view(5))
    await reading
    link.partition(100)
    cache.save()
    assert path.stat().st_mode & 0o777 == 0o600
    for _ in range(2):  # they survive a second restart without a read
        cache, link = StaleCache(path), FakeLink()
        cache._is_dirty = True
        cache.save()
    gc.collect()
    link.partition(1)
    result = await read(cache, link)
    assert value(result) == b"1"
    assert 100_000 <= result.age_ms < 200_000
    with pytest.raises(NoPathError):
        await read(cache, link, token="another")
    link.up = True
    await link.send(view(7, b"new"), 0)
    result = await read(cache, link)
    assert (value(result), result.age_ms // 1000) == (b"new", 1)  # the fake link's silence
    path.write_bytes(b"\xc1 damaged")
    assert StaleCache(path)._loaded == {}


async def test_deleted_token_gets_no_saved_result(tmp_path: Path) -> None:
    cache, link = StaleCache(tmp_path / "answers"), FakeLink()
    await fill(cache, link, "a", "t")
    cache.save()
    cache = StaleCache(tmp_path / "answers")
    reading = asyncio.ensure_future(read(cache, link))
    await link.send(DeniedError("no such token"))
    with pytest.raises(DeniedError):
        await reading
    link.partition(1)
    with pytest.raises(NoPathError):  # not even during a partition
        await read(cache, link)


async def fill(cache: StaleCache, link: FakeLink, key: str, token: str, size: int = 1) -> None:
    """Cache a key with a value of this size, or a missing key if the size is 0."""
    reading = asyncio.ensure_future(read(cache, link, Read(KvGet(key), "stale"), token))
    await link.send(view(5, bytes(size)) if size else View(1, 5, 0, KvPairs(())))
    await reading


@pytest.mark.parametrize(("token", "size"), [("", 0), ("", 100), ("t", 0)], ids=str)
async def test_invented_names_do_not_evict_other_callers_results(
    monkeypatch: pytest.MonkeyPatch, token: str, size: int
) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    cache, link = StaleCache(None), FakeLink()
    await fill(cache, link, "known", "t")
    for number in range(100):
        await fill(cache, link, f"made up {number}", token, size)
    assert len(cache._entries) < 25
    link.partition(7)
    assert (await read(cache, link, Read(KvGet("known"), "stale"))).age_ms == 7_000
    for number in range(100):  # failed reads leave no entry
        with pytest.raises(NoPathError):
            await read(cache, link, Read(KvGet(f"other {number}"), "stale"), token)
    assert value(await read(cache, link, Read(KvGet("known"), "stale"))) == bytes(1)


async def test_waiters_for_many_missing_services_are_each_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    cache, link = StaleCache(None), FakeLink()
    waits = [Read(KvGet(str(number)), "stale", index=5, wait_ms=60_000) for number in range(100)]
    reading = [asyncio.ensure_future(read(cache, link, item)) for item in waits]
    for number in range(100):
        await link.send(View(1, 5, 0, KvPairs(())), number)
    for number in range(100):
        await link.send(view(6), number)
    assert {item.index for item in await asyncio.gather(*reading)} == {6}
    assert len(cache._entries) < 25


async def test_answers_are_bounded_and_expire_when_unused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    cache, link = StaleCache(None), FakeLink()
    for number in range(200):
        await fill(cache, link, f"key {number}", f"token {number % 9}")
    assert 70 < len(cache._entries) < 80
    await link.send(view(6, bytes(10**6)))  # the last one grows
    assert cache._quota.taken <= module.MAX_BYTES
    monkeypatch.setattr(module, "_UNUSED_S", -1.0)
    link.up = False
    cache.tick()
    assert cache._entries  # they could not be fetched again
    link.up = True
    cache.tick()
    assert (len(cache._entries), cache._quota.taken) == (0, 0)


@pytest.mark.parametrize(
    ("query", "digest"),
    [
        (KvList("a/", after=""), "7e06f942b3afa861"),
        (NodeCatalog("n1"), "9643dabb8cd42bae"),
        (ListNodes(), "0790c33a8840978e"),
        (ListServices(), "968867064691617a"),
        (ListChecks(), "676f774fafb8db5d"),
        (ServiceHealth("web"), "893401e9c8412ad4"),
        (KvGet("a"), "fe6cb2afd4d13da5"),
    ],
)
def test_keys_in_the_file_are_those_of_earlier_releases(query: Query, digest: str) -> None:
    assert module._key(FakeLink(), query, "t").hex().startswith(digest)


def test_new_field_that_is_set_changes_the_key() -> None:
    assert module._key(FakeLink(), NodeCatalog("n1"), "t") != module._key(FakeLink(), NodeCatalog("n1", ""), "t")


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (ListNodes(), ListNodes(after="")),
        (ListSessions(), ListSessions(after="")),
        (ListTokens(), ListTokens(after="")),
        (ListChecks(after=""), ListChecks(after="", without_services=True)),
    ],
)
async def test_saved_list_serves_clients_of_0_9_and_later(
    tmp_path: Path, old: Query, new: Query, is_rollback: bool
) -> None:
    saved, requested = (new, old) if is_rollback else (old, new)
    cache, link = StaleCache(tmp_path / "answers"), FakeLink()
    reading = asyncio.ensure_future(read(cache, link, Read(saved, "stale")))
    await link.send(view(5))
    await reading
    assert link.requests == [(old, "t")]
    cache.save()
    link.partition(1)
    assert value(await read(StaleCache(tmp_path / "answers"), link, Read(requested, "stale"))) == b"1"


@pytest.mark.parametrize("is_refused", [False, True])
async def test_list_that_exceeds_a_response_is_read_in_pages(is_refused: bool) -> None:
    cache, link = StaleCache(None), FakeLink()
    reading = asyncio.ensure_future(read(cache, link, Read(ListNodes(after=""), "stale")))
    await link.send(InvalidError("too large") if is_refused else view(5, bytes(MAX_FRAME_BYTES)))
    await link.send(view(5, b"page"))
    assert value(await reading) == b"page"
    assert link.requests[-1] == (ListNodes(after=""), "t")


async def test_changes_of_a_list_get_no_subscription() -> None:
    link = FakeLink()
    link.partition(1)
    with pytest.raises(ConflictError):
        await read(StaleCache(None), link, Read(KvList("a/", after="", since=5), "stale"))
