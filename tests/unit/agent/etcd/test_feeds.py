"""Feeds cover only the keys that their listeners use, and replace a silent subscription."""

import asyncio

import pytest

from coordd.messages.command import KvPut
from coordd_agent.keys import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.watch_client import WatchStream
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


async def is_subscribed(etcd: EtcdWithFeeds, key: str) -> bool:
    await asyncio.sleep(SETTLE_S)
    ranges = (feeds.KeyRange(query.key, query.end) for query in etcd.subscriptions)
    return any(keys.to_bytes().has(key.encode()) for keys in ranges)


async def write_metrics(etcd: EtcdWithFeeds) -> None:
    for number in range(10):
        await etcd.apply(KvPut(f"/metrics/{number}", bytes(20_000)))


async def test_widened_feed_is_dropped_if_its_writes_are_discarded(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        for number in range(feeds.WIDEN_FROM):
            await stream.create(key=b"/config/flag%d" % number)
        await stream.create(key=b"/leader")
        await write_metrics(etcd)
        await etcd.apply(KvPut("/leader", b"1"))
        assert await stream.values(1) == [b"1"]
        await stream.create(key=b"/other")
        assert not await is_subscribed(etcd, "/metrics/0")
        await stream.create(key=b"/", range_end=b"0")
        await write_metrics(etcd)
        assert await is_subscribed(etcd, "/metrics/0")


async def test_wide_feed_is_dropped_after_its_wide_watch_is_cancelled(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        wide = await stream.create(key=b"/", range_end=b"0")
        await stream.create(key=b"/leader")
        stream.send(cancel_request={"watch_id": wide.watch_id})
        assert (await stream.next()).canceled
        await eventually(lambda: len(etcd.backend.events._buffers) == 1)
        await write_metrics(etcd)
        await etcd.apply(KvPut("/leader", b"1"))
        assert await stream.values(1) == [b"1"]
        assert not await is_subscribed(etcd, "/metrics/0")


async def test_feed_without_listeners_gives_way_at_the_limit(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_FEEDS", 1)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
    await eventually(lambda: not etcd.backend.events._buffers)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"b")
        assert (await is_subscribed(etcd, "a"), await is_subscribed(etcd, "b")) == (False, True)


@pytest.mark.parametrize("is_pushing", [False, True])
async def test_watchdog_replaces_only_a_silent_subscription(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch, is_pushing: bool
) -> None:
    monkeypatch.setattr(feeds, "IDLE_SYNC_S", 0.01)
    monkeypatch.setattr(feeds, "WATCHDOG_S", 0.01)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        etcd.is_pushing = is_pushing
        await etcd.apply(KvPut("a", b"1"))
        assert await stream.values(1) == [b"1"]
        sent = len(etcd.proxy.bodies)
        await eventually(lambda: len(etcd.proxy.bodies) > sent + 3)
        assert (etcd.replicas.feeds.watchdog_restarts, len(etcd.subscriptions)) == (not is_pushing, 1)
