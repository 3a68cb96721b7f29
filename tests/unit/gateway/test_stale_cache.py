"""What the gateway keeps of the answers of other datacenters: shared, with an age, bounded, and over a restart."""

import asyncio
import gc
from pathlib import Path

import msgspec
import pytest

from coordd.errors import DeniedError, NoPathError
from coordd.gateway import stale_cache as module
from coordd.gateway.stale_cache import StaleCache
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import KvGet, KvPairs, ServiceHealth
from tests.unit.gateway.fake_link import READ, There, read, view
from tests.unit.state.harness import StateHarness


def value(found: ReadResult) -> bytes:
    return msgspec.msgpack.decode(found.value, type=KvPairs).pairs[0].value


async def test_many_callers_share_one_subscription_and_none_sees_that_of_another_token() -> None:
    answers, there = StaleCache(None), There()
    first = asyncio.gather(*(read(answers, there) for _ in range(10)))
    await there.say(view(5))
    assert {(found.index, found.age_ms, value(found)) for found in await first} == {(5, 0, b"1")}
    assert there.asked == [(READ.query, "t")]
    other = asyncio.ensure_future(read(answers, there, token="other"))
    await asyncio.sleep(0)
    await there.say(DeniedError("no"), 1)
    with pytest.raises(DeniedError):
        await other
    assert value(await read(answers, there)) == b"1"


async def test_only_what_a_prepared_query_chooses_is_passed_on() -> None:
    harness, answers, there = StateHarness(), StaleCache(None), There()
    services = tuple(ServiceDefinition(tag, "web", (tag,)) for tag in ("blue", "green"))
    harness.done(Register("n1", "10.2.0.1", services=services))
    query = ServiceHealth("web")
    asked = asyncio.ensure_future(answers.read(there, Read(query), "t", 10, PreparedQuery("web", tags=("blue",))))
    await there.say(View(1, 5, 0, harness.value(query)))
    found = (await asked).value
    assert [entry.service.service.id for entry in found.entries] == ["blue"]
    harness.close()


async def test_answer_reports_its_age_during_a_partition() -> None:
    answers, there = StaleCache(None), There()
    asked = asyncio.ensure_future(read(answers, there))
    await there.say(view(5))
    await asked
    there.cut(42)
    found = await read(answers, there)
    assert (found.age_ms, found.known_leader) == (42_000, False)
    with pytest.raises(NoPathError):
        await read(answers, there, Read(KvGet("other"), "stale"))


async def test_blocking_read_reports_a_change_or_none() -> None:
    answers, there = StaleCache(None), There()
    waiting = asyncio.ensure_future(read(answers, there, Read(KvGet("a"), "stale", index=5, wait_ms=9_000)))
    await there.say(view(5))
    assert not waiting.done()
    await there.say(view(6, b"2"))
    assert value(await waiting) == b"2"
    assert (await read(answers, there, Read(KvGet("a"), "stale", index=6, wait_ms=10))).index == 6


async def test_answers_serve_after_a_restart_until_there_is_news(tmp_path: Path) -> None:
    path, there = tmp_path / "answers", There()
    answers = StaleCache(path)
    asked = asyncio.ensure_future(read(answers, there))
    await there.say(view(5))
    await asked
    there.cut(100)
    answers.save()
    assert path.stat().st_mode & 0o777 == 0o600
    for _ in range(2):  # also after a second one in which nobody has asked
        answers, there = StaleCache(path), There()
        answers._is_dirty = True
        answers.save()
    gc.collect()
    there.cut(1)
    found = await read(answers, there)
    assert value(found) == b"1"
    assert 100_000 <= found.age_ms < 200_000
    with pytest.raises(NoPathError):
        await read(answers, there, token="another")
    there.up = True
    await there.say(view(7, b"new"), 0)
    found = await read(answers, there)
    assert (value(found), found.age_ms // 1000) == (b"new", 1)  # as the line of the test says
    path.write_bytes(b"\xc1 damaged")
    assert StaleCache(path)._loaded == {}


async def test_a_token_that_was_deleted_sees_nothing_from_before_a_restart(tmp_path: Path) -> None:
    answers, there = StaleCache(tmp_path / "answers"), There()
    await told(answers, there, "a", "t")
    answers.save()
    answers = StaleCache(tmp_path / "answers")
    asked = asyncio.ensure_future(read(answers, there))
    await there.say(DeniedError("no such token"))
    with pytest.raises(DeniedError):
        await asked
    there.cut(1)
    with pytest.raises(NoPathError):  # nor later
        await read(answers, there)


async def told(answers: StaleCache, there: There, key: str, token: str, size: int = 1) -> None:
    """Ask for a key. Size 0: there is none."""
    asked = asyncio.ensure_future(read(answers, there, Read(KvGet(key), "stale"), token))
    await there.say(view(5, bytes(size)) if size else View(1, 5, 0, KvPairs(())))
    await asked


@pytest.mark.parametrize(("token", "size"), [("", 0), ("", 100), ("t", 0)], ids=str)
async def test_made_up_names_push_out_no_answer_of_others(
    monkeypatch: pytest.MonkeyPatch, token: str, size: int
) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    answers, there = StaleCache(None), There()
    await told(answers, there, "known", "t")
    for number in range(100):
        await told(answers, there, f"made up {number}", token, size)
    assert len(answers._entries) < 25
    there.cut(7)
    assert (await read(answers, there, Read(KvGet("known"), "stale"))).age_ms == 7_000
    for number in range(100):  # what was never answered leaves nothing behind
        with pytest.raises(NoPathError):
            await read(answers, there, Read(KvGet(f"other {number}"), "stale"), token)
    assert value(await read(answers, there, Read(KvGet("known"), "stale"))) == bytes(1)


async def test_waiters_for_many_missing_services_are_each_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    answers, there = StaleCache(None), There()
    waits = [Read(KvGet(str(number)), "stale", index=5, wait_ms=60_000) for number in range(100)]
    asked = [asyncio.ensure_future(read(answers, there, one)) for one in waits]
    for number in range(100):
        await there.say(View(1, 5, 0, KvPairs(())), number)
    for number in range(100):
        await there.say(view(6), number)
    assert {one.index for one in await asyncio.gather(*asked)} == {6}
    assert len(answers._entries) < 25


async def test_answers_are_bounded_and_expire_when_unused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 64 * 10_000)
    answers, there = StaleCache(None), There()
    for number in range(200):
        await told(answers, there, f"key {number}", f"token {number % 9}")
    assert 70 < len(answers._entries) < 80
    await there.say(view(6, bytes(10**6)))  # the last one grows
    assert answers._quota.taken <= module.MAX_BYTES
    monkeypatch.setattr(module, "_UNUSED_SECONDS", -1.0)
    there.up = False
    answers.tick()
    assert answers._entries  # they could not be fetched again
    there.up = True
    answers.tick()
    assert (len(answers._entries), answers._quota.taken) == (0, 0)
