"""Many watches that wake at once must leave room on the event loop for other clients."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from coordd.messages.command import KvPut
from coordd_agent.etcd import event_buffers, watch
from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.event_buffers import EventReader
from coordd_agent.runtime import pacer
from coordd_agent.views import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import WatchStream
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster

WATCHES, SLICE = 60, 4
MAX_PER_ITERATION = 2 * SLICE
"""The slices of two callbacks may fall into one iteration."""


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacer, "SLICE", SLICE)


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


@pytest.fixture
async def stream(etcd: EtcdWithFeeds) -> AsyncIterator[WatchStream]:
    """A stream whose watches have different ranges that all contain the key `z`."""
    async with WatchStream(etcd) as stream:
        for number in range(WATCHES):
            await stream.create(key=b"%03d" % number, range_end=b"zz")
        await asyncio.sleep(SETTLE_S)
        yield stream


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Counter[float]:
    """Count a function's calls in each loop iteration. The simulated clock advances between iterations."""
    calls: Counter[float] = Counter()
    function: Callable[..., Any] = getattr(owner, name)
    loop = asyncio.get_running_loop()

    def counted(*args: Any, **options: Any) -> Any:
        calls[loop.time()] += 1
        return function(*args, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


def assert_sliced(calls: Counter[float]) -> None:
    assert calls.total() >= WATCHES
    assert max(calls.values()) <= MAX_PER_ITERATION


async def values_until_progress(stream: WatchStream) -> list[list[bytes]]:
    """Request progress, and return the values that each watch gets before the response."""
    stream.send(progress_request={})
    values: list[list[bytes]] = [[] for _ in range(WATCHES)]
    while (response := await stream.next()).watch_id >= 0:
        values[response.watch_id] += [event.kv.value for event in response.events]
    return values


async def test_pushed_event_wakes_watches_in_slices(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = count_calls(monkeypatch, Backend, "encoded_header")
    for value in (b"1", b"2"):
        await etcd.apply(KvPut("z", value))
    assert await values_until_progress(stream) == [[b"1", b"2"]] * WATCHES
    assert_sliced(headers)


async def test_event_is_encoded_once_for_all_ranges(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    encodings = count_calls(monkeypatch, event_buffers, "encode_event")
    await etcd.apply(KvPut("z", b"1"))
    assert await stream.values(WATCHES) == [b"1"] * WATCHES
    assert encodings.total() == 1


async def test_closed_feed_wakes_watches_in_slices(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    reopened = count_calls(monkeypatch, EventReader, "_reopen")
    reads = count_calls(monkeypatch, EventReader, "peek")
    etcd.state.machine._rows.key_log.invalidate()
    await etcd.apply(KvPut("z", b"1"))
    assert await stream.values(WATCHES) == [b"1"] * WATCHES
    assert_sliced(reopened)
    assert max(reads.values()) <= 2 * MAX_PER_ITERATION  # a watch also reads after each response


async def test_history_page_wakes_watches_in_slices(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = EtcdApi(cluster)
    async with WatchStream(etcd) as stream:
        for _ in range(WATCHES):
            await stream.create(key=b"z")
        await asyncio.sleep(SETTLE_S)
        headers = count_calls(monkeypatch, Backend, "encoded_header")
        etcd.state.run(KvPut("z", b"1"))
        assert await stream.values(WATCHES) == [b"1"] * WATCHES
        assert_sliced(headers)


async def test_queued_responses_are_sent_in_slices(etcd: EtcdWithFeeds, stream: WatchStream) -> None:
    await etcd.apply(KvPut("z", b"1"))
    await asyncio.sleep(SETTLE_S)
    sent: Counter[float] = Counter()
    for _ in range(WATCHES):
        await anext(stream._responses)
        sent[asyncio.get_running_loop().time()] += 1
    assert_sliced(sent)


async def test_progress_request_advances_idle_watches_in_slices(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_IDLE_SLICE", SLICE)
    revision = (await etcd.apply(KvPut("zzz", b""))).index
    reads = count_calls(monkeypatch, EventReader, "peek")
    assert (await stream.progress()).header.revision == revision
    assert_sliced(reads)


async def test_closed_stream_cancels_watches_in_slices(stream: WatchStream, monkeypatch: pytest.MonkeyPatch) -> None:
    closed = count_calls(monkeypatch, EventReader, "close")
    await stream.__aexit__()
    await eventually(lambda: closed.total() == WATCHES)
    assert_sliced(closed)


async def test_delta_with_too_many_copies_is_read_from_the_history(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_COPIES", SLICE)
    copies = count_calls(monkeypatch, event_buffers.EventBuffer, "changed")
    for value in (b"1", b"2"):
        await etcd.apply(KvPut("z", value))
    assert await values_until_progress(stream) == [[b"1", b"2"]] * WATCHES
    assert max(copies.values(), default=0) <= MAX_PER_ITERATION


async def test_watches_behind_a_barrier_resume_in_slices(
    etcd: EtcdWithFeeds, stream: WatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    (timeline,) = stream._responses.ag_frame.f_locals["self"]._timelines
    with timeline.barrier_at(etcd.state.index):
        revision = (await etcd.apply(KvPut("z", b"1"))).index
        await asyncio.sleep(SETTLE_S)
        headers = count_calls(monkeypatch, Backend, "encoded_header")
    with timeline.barrier_at(revision):  # the next barrier, which waits for these events
        assert await stream.values(WATCHES) == [b"1"] * WATCHES
    assert_sliced(headers)
