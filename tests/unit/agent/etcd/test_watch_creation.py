"""Watches are created from the agent's state where possible, and concurrently otherwise."""

import asyncio

import pytest

from coordd.client.cluster_connection import ClusterConnection
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.client import Read
from coordd.messages.command import KvPut
from coordd.messages.keyspace import ListKvEvents
from coordd_agent.etcd import watch
from coordd_agent.views import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import WatchStream, before_reads, put, require_stale
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import UnitCluster

PREFIX = {"key": b"w/", "range_end": b"w0"}


@pytest.fixture(autouse=True)
def _feeds_stay_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.etcd.watch_start.MAX_FEED_AGE_S", 3600.0)
    monkeypatch.setattr(feeds, "LINGER_S", 3600.0)


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


async def never(read: Read) -> None:
    await asyncio.Event().wait()


async def test_watch_on_a_feed_needs_no_server_and_starts_at_the_reported_revision(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(**PREFIX)
        etcd.is_pushing = False
        reported = await put(etcd, b"w/1", b"before")
        before_reads(etcd, never)
        assert (await stream.create(key=b"w/1")).header.revision == reported


async def test_watch_gets_no_event_of_a_write_that_was_acknowledged_before(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as other, WatchStream(etcd) as stream:
        await other.create(**PREFIX)
        etcd.is_pushing = False
        await put(etcd, b"w/1", b"before")
        await stream.create(key=b"w/1")
        etcd.is_pushing = True
        await put(etcd, b"w/1", b"after")
        assert await stream.values(1) == [b"after"]


async def test_raft_group_revision_skips_no_watch_events(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    async with WatchStream(etcd) as other, WatchStream(etcd) as stream:
        await other.create(**PREFIX)
        monkeypatch.setattr(ClusterConnection, "has_used_groups", True)
        etcd.backend.observe_revision(1_000_000)
        await stream.create(key=b"w/1")
        await put(etcd, b"w/1", b"1")
        assert await stream.values(1) == [b"1"]


async def test_short_watches_on_new_keys_come_to_share_a_feed(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        for number in range(200):
            if number == 2 * feeds.WIDEN_FROM:
                before_reads(etcd, never)
            stream.send(cancel_request={"watch_id": (await stream.create(key=b"w/%d" % number)).watch_id})
            assert (await stream.next()).canceled


async def test_watch_is_created_and_replays_the_history_without_a_quorum(etcd: EtcdWithFeeds) -> None:
    revision = await put(etcd, b"a", b"1")
    before_reads(etcd, require_stale)
    async with WatchStream(etcd) as stream:
        assert (await stream.create(key=b"a", start_revision=revision)).header.revision == revision
        assert await stream.values(1) == [b"1"]


async def test_lagging_revision_does_not_cancel_a_watch_in_a_restored_cluster(etcd: EtcdWithFeeds) -> None:
    """The client has its start revision from another agent."""
    await etcd.apply(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    await etcd.apply(FinishRestore("r", 0))
    async with WatchStream(etcd) as other, WatchStream(etcd) as stream:
        await other.create(**PREFIX)
        etcd.is_pushing = False
        revision = [(await etcd.apply(KvPut("other", b"%d" % number))).index for number in range(3)][-1]
        await stream.create(key=b"w/1", start_revision=revision + 1)
        etcd.is_pushing = True
        await put(etcd, b"w/1", b"1")
        assert await stream.values(1) == [b"1"]


async def test_buffered_events_do_not_hide_a_compaction(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as other, WatchStream(etcd) as stream:
        await other.create(key=b"a")
        first, last = await put(etcd, b"a"), await put(etcd, b"a")
        await etcd.call("Compact", revision=last)
        await stream.create(key=b"a", start_revision=first)
        assert (await stream.next()).compact_revision == last


async def test_creations_run_concurrently_and_are_answered_in_order(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = EtcdApi(cluster)
    monkeypatch.setattr(watch, "MAX_PENDING_REQUESTS", 4)
    monkeypatch.setattr("coordd_agent.etcd.watch_start.LEADER_WAIT_S", 3600.0)
    held: list[asyncio.Event] = []

    async def hold(read: Read) -> None:
        if isinstance(read.query, ListKvEvents) and read.query.key.startswith("held") and len(held) < 3:
            held.append(asyncio.Event())
            await held[-1].wait()

    before_reads(etcd, hold)
    async with WatchStream(etcd) as stream:
        running = (await stream.create(key=b"a")).watch_id
        for number in range(3):
            stream.send(create_request={"key": b"held%d" % number, "watch_id": 10 + number})
        await eventually(lambda: len(held) == 3)
        stream.send(cancel_request={"watch_id": running})
        assert (await stream.next()).watch_id == running
        stream.send(cancel_request={"watch_id": 11})
        stream.send(create_request={"key": b"b", "watch_id": 10})
        stream.send(progress_request={})
        for release in reversed(held):
            release.set()
        responses = [await stream.next() for _ in range(6)]
    assert [(response.watch_id, response.created, response.canceled) for response in responses] == [
        (10, True, False),
        (11, True, False),
        (12, True, False),
        (11, False, True),
        (-1, True, True),
        (-1, False, False),
    ]


async def test_progress_request_without_watches_does_not_delay_a_creation(cluster: UnitCluster) -> None:
    etcd = EtcdApi(cluster)

    async def hold_others(read: Read) -> None:
        if not isinstance(read.query, ListKvEvents):
            await never(read)

    await etcd.backend.refresh()
    before_reads(etcd, hold_others)
    async with WatchStream(etcd) as stream:
        stream.send(progress_request={})
        assert (await stream.create(key=b"a")).created


async def test_closed_stream_releases_the_buffers_of_pending_creations(etcd: EtcdWithFeeds) -> None:
    await etcd.backend.refresh()
    before_reads(etcd, never)
    async with WatchStream(etcd) as stream:
        stream.send(create_request={"key": b"a"})
        response = asyncio.ensure_future(stream.next())
        await eventually(lambda: bool(etcd.backend.events._buffers))
        response.cancel()
        await asyncio.wait([response])
    assert not etcd.backend.events._buffers
