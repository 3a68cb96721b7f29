"""Watches over gRPC, where a response goes straight to the connection if the client's window allows."""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
from h2.events import DataReceived

from coordd.messages.command import KvPut, Step
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put
from coordd_agent.etcd import event_buffers, watch, watch_delivery
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.stream import HIGH_WATER_BYTES
from coordd_agent.etcd.protocol import value_of
from coordd_agent.runtime import pacer
from tests.unit.agent.etcd.grpc_client import GrpcClient, framed
from tests.unit.agent.etcd.watch_client import WATCH, WatchStream, put
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster

RANGE = {"key": b"a", "range_end": b"z"}
PUT, DELETE = value_of("EventType", "PUT"), value_of("EventType", "DELETE")
Change = tuple[int, int, bytes]
"""The revision, the type and the key of an event."""


class GrpcWatchStream:
    """A watch stream on a connection of its own."""

    def __init__(self, etcd: EtcdWithFeeds) -> None:
        self.client = GrpcClient(more=[WATCH], backend=etcd.backend)
        self.id = self.client.begin("Watch")
        self._unacknowledged_from = 0

    def send(self, **fields: Any) -> None:
        self.client.send(self.id, framed(wire.WatchRequest(**fields)), end=False)

    def stall(self) -> None:
        if self.client.reads:
            self.client.reads, self._unacknowledged_from = False, len(self.client.events)

    def resume(self) -> None:
        if not self.client.reads:
            self.client.reads = True
            for event in self.client.events[self._unacknowledged_from :]:
                if isinstance(event, DataReceived):
                    self.client.client.acknowledge_received_data(event.flow_controlled_length, self.id)

    def responses(self) -> list[Any]:
        data, start, responses = self.client.data(self.id), 0, []
        while (end := start + 5 + int.from_bytes(data[start + 1 : start + 5])) <= len(data):
            responses.append(wire.WatchResponse.FromString(data[start + 5 : end]))
            start = end
        return responses

    def progress_count(self) -> int:
        return sum(response.watch_id == -1 for response in self.responses())

    def progress_revision(self) -> int:
        return max((response.header.revision for response in self.responses() if response.watch_id == -1), default=0)

    async def catch_up(self) -> None:
        """Read until the answer to a new progress request."""
        self.resume()
        count = self.progress_count()
        self.send(progress_request={})
        await self.client.wait(lambda: self.progress_count() > count)


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


@pytest.fixture
async def stream(etcd: EtcdWithFeeds) -> AsyncIterator[GrpcWatchStream]:
    stream = GrpcWatchStream(etcd)
    yield stream
    stream.client.server.connection_lost(None)
    await asyncio.sleep(SETTLE_S)
    assert not etcd.backend.events._buffers


def changes_of(response: Any) -> list[Change]:
    return [(event.kv.mod_revision, event.type, event.kv.key) for event in response.events]


async def write(etcd: EtcdWithFeeds, number: int, size: int) -> list[Change]:
    """Put two keys and delete one of the previous write, in one revision."""
    operations = Put(f"a{number}", bytes(size)), Put(f"b{number}", b""), DeleteRange(f"b{number - 1}")
    revision = (await etcd.apply(KvChange(Choice((), operations)))).index
    deleted = [(revision, DELETE, b"b%d" % (number - 1))] if number else []
    return [(revision, PUT, b"a%d" % number), (revision, PUT, b"b%d" % number), *deleted]


async def test_current_watches_share_a_page_and_need_no_task_or_queue(
    etcd: EtcdWithFeeds, stream: GrpcWatchStream
) -> None:
    for fields in ({}, {"filters": [DELETE]}, {"progress_notify": True}, {"fragment": True}):
        stream.send(create_request=RANGE | fields)
    await stream.catch_up()
    await write(etcd, 0, 10)
    await asyncio.sleep(SETTLE_S)
    with (
        mock.patch.object(watch.WatchStream, "enqueue") as enqueue,
        mock.patch.object(watch_delivery.Watch, "_start") as start_task,
        mock.patch.object(event_buffers, "Page", wraps=event_buffers.Page) as page,
    ):
        written = await write(etcd, 1, 10)
        await asyncio.sleep(SETTLE_S)
    assert (enqueue.call_count, start_task.call_count, page.call_count) == (0, 0, 1)
    assert list(map(changes_of, stream.responses()[-4:])) == [written, written[:2], written, written]


async def test_stalled_reader_holds_one_response_and_misses_nothing(
    etcd: EtcdWithFeeds, stream: GrpcWatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_buffers, "MAX_BYTES", 50_000)
    stream.send(create_request=RANGE)
    await stream.catch_up()
    stream.stall()
    written = [change for number in range(60) for change in await write(etcd, number, 10_000)]
    await asyncio.sleep(SETTLE_S)
    assert 0 < len(stream.client.server._streams[stream.id]._unsent) < HIGH_WATER_BYTES + 11_000
    await stream.catch_up()
    assert [change for response in stream.responses() for change in changes_of(response)] == written
    assert etcd.history_reads()


async def test_small_response_does_not_overtake_queued_ones(etcd: EtcdWithFeeds, stream: GrpcWatchStream) -> None:
    stream.send(create_request={"key": b"a0"})
    stream.send(create_request={"key": b"b0"})
    await stream.catch_up()
    written = await write(etcd, 0, 20_000)
    await asyncio.sleep(SETTLE_S)
    assert list(map(changes_of, stream.responses()[-2:])) == [written[:1], written[1:]]


async def test_small_response_does_not_get_between_fragments(
    etcd: EtcdWithFeeds, stream: GrpcWatchStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_delivery, "FRAGMENT_BYTES", 20_000)
    monkeypatch.setattr(pacer, "SLICE", 1)  # the stream yields to the loop between the fragments
    stream.send(create_request=RANGE | {"fragment": True})
    stream.send(create_request={"key": b"b0", "filters": [PUT]})  # delays the next watch by one iteration
    stream.send(create_request={"key": b"b0"})
    await stream.catch_up()
    await write(etcd, 0, 20_000)
    await asyncio.sleep(SETTLE_S)
    responses = [(response.watch_id, response.fragment) for response in stream.responses()[-3:]]
    assert responses == [(0, True), (0, False), (2, False)]


@pytest.mark.parametrize("seed", range(4))
async def test_random_watches_get_each_event_once_and_in_order(
    etcd: EtcdWithFeeds, stream: GrpcWatchStream, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(event_buffers, "MAX_BYTES", 100_000)
    monkeypatch.setattr(watch_delivery, "FRAGMENT_BYTES", 20_000)
    etcd.backend.progress_s = 0.01
    rng, written = random.Random(seed), await write(etcd, 0, 0)
    requests: dict[int, dict[str, Any]] = {}
    for number in range(1, 60):
        action = rng.choice(["create", "create", "cancel", "progress", "stall", "resume", "resume", "none"])
        if action == "create" or not requests:
            requests[number] = RANGE | {
                "watch_id": number,
                "start_revision": rng.choice([0, rng.choice(written)[0], written[-1][0] + 3]),
                "filters": rng.choice([[], [], [PUT], [DELETE]]),
                "fragment": rng.random() < 0.5,
                "progress_notify": rng.random() < 0.5,
            }
            stream.send(create_request=requests[number])
        elif action == "cancel":
            stream.send(cancel_request={"watch_id": rng.choice(list(requests))})
        elif action == "progress":
            stream.send(progress_request={})
        elif action != "none":
            stream.stall() if action == "stall" else stream.resume()
        written += await write(etcd, number, rng.choice([10, 10, 10, 8000, 30_000]))
        await asyncio.sleep(rng.choice([0, 0.001, 0.02]))
        stream.client.flush()
    for number in range(60, 63):  # the future watches start
        written += await write(etcd, number, 0)
    stream.resume()
    stream.send(progress_request={})
    await stream.client.wait(lambda: stream.progress_revision() >= written[-1][0])
    assert not any(missing_changes(stream.responses(), requests, written).values())


def missing_changes(
    responses: list[Any], requests: dict[int, dict[str, Any]], written: list[Change]
) -> dict[int, list[Change]]:
    """Check each response, and return the changes that each running watch has not received."""
    missing: dict[int, list[Change]] = {}
    newest, fragmented = 0, None
    for response in responses:
        watch_id, revision, changes = response.watch_id, response.header.revision, changes_of(response)
        assert fragmented in (None, watch_id)
        fragmented = watch_id if response.fragment else None
        if response.created:
            request = requests[watch_id]
            start = request["start_revision"] or revision + 1
            missing[watch_id] = [each for each in written if each[0] >= start and each[1] not in request["filters"]]
        elif response.canceled:
            assert (response.cancel_reason, response.compact_revision) == ("", 0)
            del missing[watch_id]
        elif watch_id == -1:
            assert revision >= newest
            assert all(left[0][0] > revision for left in missing.values() if left)
        else:
            left = missing[watch_id]
            assert changes == left[: len(changes)]
            del left[: len(changes)]
            assert response.fragment or not left or left[0][0] > revision
            newest = max([newest, *(change[0] for change in changes)])
    return missing


async def test_atomic_deletion_and_later_events_fit_into_a_default_grpc_message(
    cluster: UnitCluster, etcd: EtcdWithFeeds
) -> None:
    for prefix, count, value in (("b/", 700, bytes(2400)), ("c/", 600, b"")):  # b/ has almost 3 MiB
        steps = [Step(change=KvPut(f"{prefix}{number:0998}", value)) for number in range(count)]
        for first in range(0, count, 100):
            await cluster.agent_client.transact(tuple(steps[first : first + 100]))
    revision = await put(etcd, b"a")
    for prefix in ("b/", "c/"):
        await cluster.agent_client.kv_delete_prefix(prefix)
    async with WatchStream(etcd) as stream:
        await stream.create(**RANGE, start_revision=revision + 1, prev_kv=True)
        received = 0
        while received < 1300:
            response = await stream.next()
            size = response.ByteSize()
            assert size <= 4 << 20
            received += len(response.events)
