"""Several watches on one stream: fragments and progress requests."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.client.protocol.routing import INDEXES
from coordd.errors import CompactedError, NoLeaderError
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KvEvents, ListKvEvents
from coordd_agent.etcd import watch, watch_delivery
from coordd_agent.etcd.connection import wire
from tests.support.waiting import eventually
from tests.unit.agent.etcd.grpc_client import GrpcClient, framed
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import WatchStream, before_reads, put, require_stale
from tests.unit.agent.support.cluster import SETTLE_S
from tests.unit.agent.support.proxy import Forward

ALL_WATCHES = -1


async def create(stream: WatchStream, key: bytes, **fields: Any) -> int:
    response = await stream.create(key=key, **fields)
    assert (response.created, response.canceled) == (True, False)
    return int(response.watch_id)


async def read_until_progress(stream: WatchStream) -> tuple[list[int], int]:
    """Return the revisions of the events before the next progress response, and its revision."""
    revisions: list[int] = []
    while (response := await stream.next()).watch_id != ALL_WATCHES:
        revisions += [event.kv.mod_revision for event in response.events]
    return revisions, response.header.revision


def is_progress_check(read: Read, key: str) -> bool:
    """Return whether this read checks that an idle watch of `key` misses nothing."""
    query = read.query
    return (
        isinstance(query, ListKvEvents)
        and query.key == key
        and query.revision != AFTER_ALL_REVISIONS
        and not read.wait_ms
    )


async def test_no_response_gets_between_fragments(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_delivery, "FRAGMENT_BYTES", 100)
    for number in range(12):
        await put(etcd, b"big/%d" % number, bytes(100))
    async with WatchStream(etcd) as stream:
        big = await create(stream, b"big/", range_end=b"big0", fragment=True, prev_kv=True)
        small = await create(stream, b"small")
        await etcd.call("DeleteRange", key=b"big/", range_end=b"big0")
        await asyncio.sleep(SETTLE_S)
        await put(etcd, b"small")
        await asyncio.sleep(SETTLE_S)
        responses = [await stream.next() for _ in range(13)]
    expected = [(big, True)] * 11 + [(big, False), (small, False)]
    assert [(response.watch_id, response.fragment) for response in responses] == expected


async def test_cancel_does_not_interrupt_fragments(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_delivery, "FRAGMENT_BYTES", 100)
    for number in range(12):
        await put(etcd, b"big/%d" % number, bytes(100))
    async with WatchStream(etcd) as stream:
        big = await create(stream, b"big/", range_end=b"big0", fragment=True, prev_kv=True)
        await etcd.call("DeleteRange", key=b"big/", range_end=b"big0")
        await asyncio.sleep(SETTLE_S)
        stream.send(cancel_request={"watch_id": big})
        await asyncio.sleep(SETTLE_S)
        fragments = []
        while not (response := await stream.next()).canceled:
            fragments.append(response.fragment)
    assert fragments == [True] * 11 + [False]


async def test_progress_separates_earlier_from_later_events(etcd: EtcdApi) -> None:
    """While the agent checks the quiet watch for progress, the test writes the busy watch's key, which races with the
    progress notification."""
    written: list[int] = []

    async def write_after_check(read: Read, forward: Forward) -> ReplyBody:
        reply = await forward(read)
        if is_progress_check(read, "quiet"):
            written.extend([await put(etcd, b"other"), await put(etcd, b"busy")][1:])
            await asyncio.sleep(SETTLE_S)
        return reply

    async with WatchStream(etcd) as stream:
        await create(stream, b"busy")
        await create(stream, b"quiet")
        requested_at = await put(etcd, b"other")
        etcd.proxy.intercept(Read, write_after_check)
        stream.send(progress_request={})
        before, progress = await read_until_progress(stream)
        assert before
        assert progress >= requested_at
        assert before == [revision for revision in written if revision <= progress]
        assert [event.kv.mod_revision for event in (await stream.next()).events] == written[len(before) :]


async def test_progress_waits_for_a_watch_that_catches_up(etcd: EtcdApi) -> None:
    written = [await put(etcd, b"key", bytes(1_000_000)) for _ in range(8)]
    async with WatchStream(etcd) as stream:
        await create(stream, b"key", start_revision=written[0])
        stream.send(progress_request={})
        assert await read_until_progress(stream) == (written, written[-1])


async def test_each_progress_request_is_answered(etcd: EtcdApi) -> None:
    revision = await put(etcd, b"other")
    async with WatchStream(etcd) as stream:
        stream.send(progress_request={})
        assert await read_until_progress(stream) == ([], revision)
        await create(stream, b"key")
        for _ in range(3):
            stream.send(progress_request={})
        assert [await read_until_progress(stream) for _ in range(3)] == [([], revision)] * 3


async def test_stream_survives_a_progress_request_while_no_server_answers(etcd: EtcdApi) -> None:
    async with WatchStream(etcd) as stream:
        await create(stream, b"key")
        unwanted = await create(stream, b"unwanted")
        await asyncio.sleep(SETTLE_S)
        etcd.proxy.error, sent = NoLeaderError("no leader"), len(etcd.proxy.bodies)
        stream.send(progress_request={})
        await eventually(lambda: len(etcd.proxy.bodies) > sent)
        stream.send(cancel_request={"watch_id": unwanted})
        assert (await stream.next()).canceled
        etcd.proxy.error = None
        revision = await put(etcd, b"key")
        before, progress = await read_until_progress(stream)
        assert before == [revision][: progress >= revision]
        assert before or (await stream.next()).events[0].kv.mod_revision == revision


@pytest.mark.parametrize("watches", [0, 1])
async def test_progress_request_is_answered_without_a_leader(etcd: EtcdApi, watches: int) -> None:

    async with WatchStream(etcd) as stream:
        for _ in range(watches):
            await create(stream, b"key")
        revision = await put(etcd, b"other")
        before_reads(etcd, require_stale)
        stream.send(progress_request={})
        assert await read_until_progress(stream) == ([], revision)


async def test_compacted_watch_is_closed_before_progress_and_alone(etcd: EtcdApi) -> None:
    checked = asyncio.Event()

    async def compacted(read: Read, forward: Forward) -> ReplyBody:
        if (
            isinstance(read.query, ListKvEvents)
            and read.query.key == "old"
            and read.query.revision != AFTER_ALL_REVISIONS
        ):
            if not read.wait_ms:
                checked.set()
            await checked.wait()
            await asyncio.sleep(0.05 if read.wait_ms else 0)
            raise CompactedError("compacted", "5")
        return await forward(read)

    etcd.proxy.intercept(Read, compacted)
    async with WatchStream(etcd) as stream:
        old = await create(stream, b"old")
        await create(stream, b"key")
        revision = await put(etcd, b"other")
        stream.send(progress_request={})
        response = await stream.next()
        assert (response.watch_id, response.compact_revision) == (old, 5)
        assert await read_until_progress(stream) == ([], revision)


async def test_watch_from_a_future_revision_gets_no_progress(etcd: EtcdApi) -> None:
    """A client that resumed after the progress revision would get events from before its start."""
    etcd.backend.progress_s = 0.001
    revision = await put(etcd, b"other")
    async with WatchStream(etcd) as stream:
        await create(stream, b"later", start_revision=revision + 100, progress_notify=True)
        present = await create(stream, b"key")
        sent = len(etcd.proxy.bodies)
        await eventually(lambda: len(etcd.proxy.bodies) > sent + 5)
        stream.send(progress_request={})
        response = await stream.next()
        assert (response.watch_id, response.header.revision) == (present, revision)


async def test_watches_of_different_groups_get_their_own_progress(etcd: EtcdApi) -> None:
    async def from_group(read: Read, forward: Forward) -> ReplyBody:
        if not isinstance(read.query, ListKvEvents) or read.query.key != "grouped":
            return await forward(read)
        if read.wait_ms:
            await asyncio.Event().wait()
        return ReadResult(INDEXES + 2, KvEvents((), 2, cluster="group"))

    etcd.proxy.intercept(Read, from_group)
    revision = await put(etcd, b"other")
    async with WatchStream(etcd) as stream:
        expected = {await create(stream, b"key"): revision, await create(stream, b"grouped"): 2}
        stream.send(progress_request={})
        responses = [await stream.next(), await stream.next()]
    assert {response.watch_id: response.header.revision for response in responses} == expected


async def test_progress_does_not_wait_for_an_idle_watch_with_a_long_history(etcd: EtcdApi) -> None:
    """A server searches only a part of the history for each page, so a page may be empty."""

    async def one_revision_per_page(read: Read, forward: Forward) -> ReplyBody:
        reply = await forward(read)
        assert isinstance(reply, ReadResult)
        if is_progress_check(read, "key") and isinstance(read.query, ListKvEvents):
            assert isinstance(reply.value, KvEvents)
            if (end := read.query.revision + 1) < reply.value.revision:
                return replace(reply, value=replace(reply.value, revision=end, place=1, more=True))
        return reply

    async with WatchStream(etcd) as stream:
        await create(stream, b"key")
        await asyncio.sleep(SETTLE_S)
        revision = [await put(etcd, b"other") for _ in range(5)][-1]
        etcd.proxy.intercept(Read, one_revision_per_page)
        stream.send(progress_request={})
        assert await read_until_progress(stream) == ([], revision)


async def test_watch_above_the_limit_is_refused_and_counted(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded: list[str] = []
    monkeypatch.setattr(watch, "MAX_WATCHES", 1)
    monkeypatch.setattr(watch, "record_refusal", lambda limit, reason: recorded.append(limit))
    async with WatchStream(etcd) as stream:
        await create(stream, b"key")
        stream.send(create_request={"key": b"key"})
        assert "more than 1 watches" in (await stream.next()).cancel_reason
    assert recorded == ["watches_per_stream"]


async def test_stream_without_memory_for_a_response_ends_with_a_retryable_code() -> None:
    client = GrpcClient()
    number = client.begin("count")
    client.send(number, framed(wire.PutRequest(lease=1)), end=False)
    await client.wait(lambda: client.data(number))
    client.send(number, framed(wire.PutRequest(lease=1, value=bytes(100_000))), end=False)
    client.backend.memory.maximum = 100_000
    assert await client.grpc_status(number) == "14"
