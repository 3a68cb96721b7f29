"""Watches that are fed from the change stream: shared feeds, lost pushes, and the fallback to the history."""

import asyncio
import json

import pytest

from coordd.errors import CoorddError, NoLeaderError, TimedOutError
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.client import Read, ReplyBody
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvDelete, KvPut
from coordd.messages.keyspace import KeyDelta, SetHistory
from coordd.messages.stream import Delta
from coordd_agent.etcd import event_buffers
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.pages import Page
from coordd_agent.views import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.watch_client import WatchStream
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds, refuse_feeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash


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


async def test_unused_feed_is_evicted_at_the_limit(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_write_during_feed_startup_is_delivered(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    """The subscription's empty first delta arrives before the reply to an earlier sync request."""
    monkeypatch.setattr(feeds, "IDLE_SYNC_S", 3600.0)
    on_reply = feeds.Feed._on_reply
    start = etcd.state.index + 1

    def write_first(feed: feeds.Feed, position: int, reply: ReplyBody | CoorddError) -> None:
        if feed.state is None:
            etcd.is_pushing = False
            index = etcd.state.run(KvPut("a", b"1")).index
            feed._on_push(
                Delta(
                    1,
                    1,
                    index,
                    0,
                    KeyDelta((), index, index, index, cluster=etcd.cluster.server.cluster_id),
                    snapshot=True,
                )
            )
        on_reply(feed, position, reply)

    monkeypatch.setattr(feeds.Feed, "_on_reply", write_first)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        await eventually(lambda: bool(etcd.backend.events._order))
        assert await stream.values(1) == [b"1"]


async def test_watch_without_events_is_compacted_in_a_recovered_cluster(etcd: EtcdWithFeeds) -> None:
    """A recovered cluster reuses the revisions that it has lost, so the watch would skip events."""
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        index = etcd.state.index
        etcd.proxy.pause()
        await etcd.cluster.bootstrap()
        etcd.state.done(SetHistory(first_use=True))
        while etcd.state.index <= index:
            etcd.state.done(KvPut("a", b"1"))
        etcd.proxy.resume()
        response = await stream.next()
        assert (response.canceled, response.compact_revision > 0) == (True, True)


async def test_failed_read_does_not_hide_a_new_cluster_with_lower_revisions(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_page, errors = Caller.next_page, list[CoorddError]()

    async def fail_once(caller: Caller, read: Read) -> Page:
        if errors:
            raise errors.pop()
        return await next_page(caller, read)

    monkeypatch.setattr(Caller, "next_page", fail_once)
    for number in range(30):
        await etcd.apply(KvPut("a", b"%d" % number))
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        errors.append(TimedOutError())
        etcd.proxy.pause()
        await etcd.cluster.bootstrap()
        etcd.state.done(SetHistory(first_use=True))
        etcd.state.done(KvPut("a", b"new"))
        etcd.proxy.resume()
        response = await stream.next()
        assert (response.canceled, response.compact_revision > 0) == (True, True)


async def test_pushed_events_need_no_history_read(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "LINGER_S", 0)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", prev_kv=True)
        for command in (KvPut("a", b"1"), KvPut("a", b"1"), KvPut("b", b""), KvDelete("a")):
            etcd.state.run(command)
        await asyncio.sleep(SETTLE_S)
        events = (await stream.next()).events
        assert [(event.type, event.kv.value, event.prev_kv.version) for event in events] == [(0, b"1", 0), (1, b"", 2)]
        assert etcd.history_reads() == 0
    await eventually(lambda: not etcd.subscriptions)


async def test_watch_from_the_past_continues_with_pushed_events(etcd: EtcdWithFeeds) -> None:
    start = (await etcd.apply(KvPut("a", b"1"))).index
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        assert await stream.values(1) == [b"1"]
        await etcd.apply(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_lost_push_is_repaired(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        for etcd.is_pushing, value in ((False, b"1"), (True, b"2")):
            await etcd.apply(KvPut("a", value))
        assert (await stream.values(2), etcd.history_reads()) == ([b"1", b"2"], 0)


async def test_gap_at_a_new_leader_is_read_from_the_history(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        etcd.state.machine._rows.key_log.invalidate()
        await etcd.apply(KvPut("a", b"1"))
        assert await stream.values(1) == [b"1"]
        await etcd.apply(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_slow_client_falls_back_to_the_history(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_buffers, "MAX_BYTES", 1000)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        values = [b"%d" % number for number in range(50)]
        for value in values:
            await etcd.apply(KvPut("a", value))
            await asyncio.sleep(0)
        assert etcd.backend.events._bytes <= 1000
        assert await stream.values(50) == values
        assert etcd.history_reads() > 0


async def test_many_watches_share_a_few_feeds_and_progress_needs_no_read_for_each(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        for number in range(300):
            await stream.create(key=b"w/%d" % number)
        assert len(etcd.subscriptions) <= feeds.WIDEN_FROM + 2
        await etcd.apply(KvPut("w/299", b"1"))
        assert (await stream.next()).watch_id == 299
        etcd.is_pushing = False
        revision = (await etcd.apply(KvPut("other", b""))).index
        etcd.proxy.requests.clear()
        assert (await stream.progress()).header.revision == revision
        assert len(etcd.proxy.bodies) <= len(etcd.subscriptions) + 3
        assert etcd.history_reads() == 0


async def test_progress_notification_has_the_current_revision(etcd: EtcdWithFeeds) -> None:
    etcd.backend.progress_s = 0.01
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", progress_notify=True)
        etcd.is_pushing = False
        revision = (await etcd.apply(KvPut("other", b""))).index
        while (response := await stream.next()).header.revision < revision:
            assert not response.events
        assert etcd.history_reads() == 0


async def test_progress_notification_waits_until_the_leader_confirms_the_feed(etcd: EtcdWithFeeds) -> None:
    etcd.backend.progress_s = 2.0
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", progress_notify=True)
        etcd.proxy.error = NoLeaderError("no leader")
        notification = asyncio.ensure_future(stream.next())
        await asyncio.sleep(6)
        assert not notification.done()
        etcd.proxy.error = None
        revision = (await etcd.apply(KvPut("other", b""))).index
        await notification
        assert (await stream.next()).header.revision == revision


async def test_token_with_single_keys_gets_exact_feeds_until_it_is_revoked(etcd: EtcdWithFeeds) -> None:
    await etcd.call("Range", key=b"a")
    keys = [f"w/{number}" for number in range(feeds.WIDEN_FROM + 3)]
    await etcd.apply(AclBootstrap("root", secret_hash("root")))
    await etcd.apply(AclPutPolicy("p", json.dumps({"key": dict.fromkeys(keys, "read")})))
    await etcd.apply(AclPutToken("t", secret_hash("t"), ("p",)))
    async with WatchStream(etcd, "t") as stream:
        for key in keys:
            assert not (await stream.create(key=key.encode())).canceled
        assert {query.key for query in etcd.subscriptions} == set(keys)
        await etcd.apply(AclPutToken("other", secret_hash("other"), ()))
        async with WatchStream(etcd, "other") as other:
            assert "permission denied" in (await other.create(key=keys[0].encode())).cancel_reason
        await etcd.apply(AclPutPolicy("p", "{}"))
        await etcd.apply(KvPut(keys[0], b"secret"))
        for _ in keys:
            response = await stream.next()
            assert (response.canceled, list(response.events)) == (True, [])
            assert "permission denied" in response.cancel_reason


async def test_restore_cancels_the_watch_as_compacted(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        await etcd.apply(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
        restored = (await etcd.apply(FinishRestore("r", 0))).index
        assert (await stream.next()).compact_revision == restored + 1


async def test_event_precedes_the_response_to_its_write(etcd: EtcdWithFeeds) -> None:
    order = list[str]()
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")

        async def read() -> None:
            await anext(stream._responses)
            order.append("event")

        reader = asyncio.ensure_future(read())
        await asyncio.sleep(0)
        await etcd.call("Put", key=b"a")
        order.append("response")
        await reader
    assert order == ["event", "response"]


async def test_watch_uses_blocking_reads_if_the_feed_is_refused(etcd: EtcdWithFeeds) -> None:
    etcd.proxy.on_request = refuse_feeds
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        await etcd.apply(KvPut("a", b"1"))
        assert (await stream.values(1), etcd.subscriptions) == ([b"1"], [])
